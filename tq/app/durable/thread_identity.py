"""Tells apart the threads of a durable task, so that each receives its own readings of ``now()`` in a replay.

Threads start in any order, so a thread is identified like a step: by its functions and their arguments. An identity
that differs in a replay only delays that replay, which then falls back on the order of the readings.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from datetime import date
from decimal import Decimal
from itertools import islice
from pathlib import PurePath
from types import FrameType
from typing import Any, Final
from uuid import UUID

from tq.app.durable.step_keys import digest
from tq.app.serialization.roundtrip import field_names
from tq.runtime.frames import frames_from, inputs_of, module_of
from tq.worker.durable.call_sites import is_application_module

PARTS_MAX: Final = 20  # Per argument.
_VALUE_TYPES: Final = (str, int, float, bytes, enum.Enum, UUID, Decimal, date, PurePath, range)


def identify_thread(caller: FrameType) -> bytes:
    """Return a hash of the application's calls that have led to the frame ``caller``."""
    parts: list[object] = []
    for frame in frames_from(caller):
        if is_application_module(module_of(frame)):
            parts += [frame.f_code.co_name, *[list(_iter_values(value)) for value in inputs_of(frame)]]
    return digest(repr(parts).encode(errors="replace"))


def _iter_values(argument: Any) -> Iterator[object]:
    """Yield the immutable values that describe an argument. A list is left out, because threads often share one."""
    cls = type(argument)
    if issubclass(cls, _VALUE_TYPES):
        yield argument
    elif issubclass(cls, tuple):
        for item in argument[:PARTS_MAX]:
            yield from _iter_values(item)
    else:
        fields = _read_fields(argument)
        values = [fields["id"]] if "id" in fields else [v for k, v in fields.items() if not str(k).startswith("_")]
        yield from islice((value for value in values if issubclass(type(value), _VALUE_TYPES)), PARTS_MAX)


def _read_fields(argument: Any) -> Mapping[Any, Any]:
    if type(argument) is dict:
        return argument.copy()
    cls: Any = type(argument)
    if (names := field_names(cls)) is not None:
        return {name: getattr(argument, name, None) for name in names}
    return dict(getattr(argument, "__dict__", {}))
