"""Finds the IDs of tasks, groups and promises in the arguments that a run passes to ``continue_as_new``."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType
from typing import Final
from uuid import UUID

from tq import limits
from tq.app.handle import TaskHandle
from tq.client.ids import to_bytes
from tq.model.handover_record import IDS_MAX

_ID_PATTERN: Final = re.compile(r"\b[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}\b", re.IGNORECASE)
_VALUES_MAX: Final = 2_000_000  # A pickled object can refer to far more than is serialized.


def find_ids(arguments: object) -> set[bytes]:
    """Return up to IDS_MAX values that may be IDs, from the arguments and from their items and attributes."""
    ids: set[bytes] = set()
    values, visited = [arguments], set()  # The list keeps the visited objects alive, so their identities are unique.
    for value in values:  # The list grows while it is traversed.
        if isinstance(value, str):
            ids.update(bytes.fromhex(text.replace("-", "")) for text in _ID_PATTERN.findall(value))
        elif isinstance(value, UUID) or (isinstance(value, bytes) and len(value) == limits.ID_BYTES):
            ids.add(to_bytes("id", value))
        elif isinstance(value, TaskHandle):
            ids.add(to_bytes("id", value.id))
        elif not isinstance(value, (int, float)) and id(value) not in visited and len(values) < _VALUES_MAX:
            visited.add(id(value))
            values.extend(_parts_of(value))
    return ids if len(ids) <= IDS_MAX else set(sorted(ids)[:IDS_MAX])


def _parts_of(value: object) -> Iterator[object]:
    if isinstance(value, Mapping):
        yield from value.keys()
        yield from value.values()
    elif isinstance(value, (list, tuple, set, frozenset, deque)):
        yield from value
    elif not callable(value) and not isinstance(value, ModuleType):
        yield from getattr(value, "__dict__", {}).values()
        for cls in type(value).__mro__:
            slots: Iterable[str] = vars(cls).get("__slots__", ())
            yield from (getattr(value, name, None) for name in ([slots] if isinstance(slots, str) else slots))
