"""Pauses a task if a deploy has changed one of its stored results or arguments by changing a default.

A model's JSON omits its unset fields, so a replay gives them the current default. The first record that relies on a
default therefore stores it in an extra field, which older workers ignore.

A changed default of the task's own parameter is only reported, because it is part of the function's code.
"""

import enum
import sys
from collections import OrderedDict, deque
from collections.abc import Container, Iterable, Iterator, Mapping
from datetime import tzinfo
from itertools import islice
from typing import Any, Final, NamedTuple

from tq import limits
from tq.calls.definition import Definition
from tq.calls.identity import identify_value, to_bytes
from tq.durable.operations.keys import digest
from tq.durable.operations.pauses import pause_at_changed_value
from tq.errors import InvalidRequest
from tq.model.step_record import StepRecord
from tq.serialization.codecs import Codec, JsonCodec
from tq.serialization.enum_names import check_members, list_checksums
from tq.serialization.json_values import ConversionError, dump_canonical_json
from tq.serialization.layouts import LAYOUTS, LEAVES
from tq.serialization.model_defaults import iter_omitted_defaults
from tq.serialization.nested_values import children_of
from tq.serialization.pydantic_models import is_model
from tq.serialization.roundtrip import field_names
from tq.serialization.set_order import SetOrder, order_sets, ordering_sets
from tq.util.credentials import has_credential
from tq.util.running_task import unrecorded_clock
from tq.util.warn_once import OnceLogger
lazy from tq.durable.replay.step_log import StepLog

FIELDS_MAX: Final = 200  # Per record.
TEXT_CHARS_MAX: Final = 60
ARGUMENT_PARTS_MAX: Final = 200  # Per default.
_RESULT_BYTES_MAX: Final = limits.STEP_LOG_ROW_BYTES_MAX - limits.MIB  # The defaults must not overfill a record.
_ENUMS_LABEL: Final = "enum members"
_HASH_PREFIX: Final = "a value with the hash "
_BUILTIN_ITERATORS: Final = [cls.__iter__ for cls in (list, tuple, set, frozenset, deque, dict, OrderedDict)]
_CHANGES: Final = OnceLogger()


class _Default(NamedTuple):
    """A default on which a value relies. ``label`` is ``Class.field``, or a parameter's name if there is no model."""

    label: str
    value: Any
    model: Any = None
    is_generated: bool = False


def to_extras(
    step_log: StepLog, codec: Codec, value: Any, data: bytes | None, *, is_signal: bool = False
) -> dict[str, Any]:
    """Return the extras for the record of a decoded value, whose serialized form is ``data``.

    A signal keeps its sender's bytes, so the extras also hold the checksums of its enum members (``enum_names.py``).
    """
    is_leaf = type(value) in LEAVES and not isinstance(value, enum.Enum)
    if is_leaf or not _is_checked(codec) or data is None or len(data) > _RESULT_BYTES_MAX:
        return {}
    defaults = _describe_new(_iter_first_uses(value), step_log.recorded_defaults)
    step_log.recorded_defaults.update(defaults)
    if is_signal and (checksums := list_checksums(value)):
        defaults[_ENUMS_LABEL] = " ".join(map(str, checksums[:FIELDS_MAX]))
    return {"defaults": defaults, "has_sorted_defaults": True} if defaults else {}


def check(step_log: StepLog, name: str, value: Any, record: StepRecord) -> None:
    """Pause at a default that differs in the replayed outcome of the call ``name``."""
    stored = record.defaults or {}
    try:
        check_members(value, set(map(int, stored.get(_ENUMS_LABEL, "").split())))
    except ConversionError as error:
        problem = f"the value of `{name}` {error.problem.reason}"
        pause_at_changed_value(step_log, digest(problem.encode(errors="replace")), name, problem)
    for default in _iter_first_uses(value):
        if (old := stored.get(default.label)) is None or (new := _describe(default)) is None:
            continue
        if new == old:
            step_log.recorded_defaults.add(default.label)
        elif record.has_sorted_defaults or not _may_differ_only_in_order(default, old, new):
            _report(step_log, default, old, new, f"The stored result of `{name}` omits that field")


def check_arguments(step_log: StepLog, definition: Definition, bound: Mapping[str, Any]) -> None:
    """Pause at a default that differs in a task's decoded arguments, and have the next record store new ones."""
    if not _is_checked(definition.codec):
        return
    omitted = [_Default(name, value) for name, value in definition.parameters.defaults.items() if name not in bound]
    defaults = [default for default in (*omitted, *_iter_first_uses(bound)) if _is_simple(default.value)]
    stored = step_log.history.argument_defaults
    for default in defaults:
        if (old := stored.get(default.label)) and (new := _describe(default)) and new != old:
            _report(step_log, default, old, new, "The task's stored arguments omit it")
    step_log.unrecorded_argument_defaults = _describe_new(defaults, stored)


def take_argument_extras(step_log: StepLog, record: bytes) -> dict[str, Any]:
    """Return the extras with which a record stores the defaults of the task's arguments, if it has room for them."""
    if len(record) > _RESULT_BYTES_MAX:
        return {}
    defaults, step_log.unrecorded_argument_defaults = step_log.unrecorded_argument_defaults, {}
    return {"argument_defaults": defaults}


def _is_checked(codec: Codec) -> bool:
    """Return whether to store defaults for a codec. They would bypass the encryption of a custom one."""
    return type(codec) is JsonCodec


def _report(step_log: StepLog, default: _Default, old: str, new: str, cause: str) -> None:
    problem = (
        f"the default of `{default.label}` has changed from {old} to {new}. {cause}, so the task gets the new "
        "value. To keep the old one, restore the default, and pass the new value wherever you "
        + ("submit the task" if default.model is None else "create the model")
    )
    # A task should use a rotated credential.
    if default.model is not None and not has_credential(default.label.rpartition(".")[2], default.value):
        key = digest(f"default {default.label} {old} {new}".encode(errors="replace"))
        pause_at_changed_value(step_log, key, default.label, problem)
    elif step_log.is_dry_run:
        step_log.notes[problem] = None
    else:
        task_type = step_log.context.type
        _CHANGES.warn((task_type, default.label, old, new), "tq: in task %s, %s.", task_type, problem)


def _iter_first_uses(value: Any) -> Iterator[_Default]:
    """Yield one default for each field that the value's models omit."""
    seen = set()
    for model, name, default, is_generated in iter_omitted_defaults(value) if "pydantic" in sys.modules else ():
        if (key := (type(model).__name__, name)) not in seen:
            seen.add(key)
            yield _Default(".".join(key), default, model, is_generated)


def _describe_new(defaults: Iterable[_Default], recorded: Container[str]) -> dict[str, str]:
    texts: dict[str, str] = {}
    for default in defaults:
        if len(texts) == FIELDS_MAX:
            break
        if not default.is_generated and default.label not in recorded and (text := _describe(default)) is not None:
            texts[default.label] = text
    return texts


def _may_differ_only_in_order(default: _Default, old: str, new: str) -> bool:
    """Return whether ``old``, which was stored without sorting sets, may describe the current default."""
    is_random = old.startswith(_HASH_PREFIX) and new != _describe(default, SetOrder.SEEDED_REVERSED)
    return is_random or old == _describe(default, SetOrder.UNCHANGED)


def _describe(default: _Default, order: SetOrder = SetOrder.SORTED) -> str | None:
    """Return a default's JSON or a hash of it, or None if it has no JSON, like a secret.

    A string is hashed, because a default such as ``os.environ["TOKEN"]`` must reach neither the brokers nor the log.
    """
    try:
        if not _is_plain_data(default.value):
            return None
        with ordering_sets(order), unrecorded_clock():
            data = _serialize(default, order)
    except Exception:  # noqa: BLE001  # The default was never serialized before, so any object must stay acceptable.
        return None
    text = data.decode(errors="replace")
    is_shown = len(text) <= TEXT_CHARS_MAX and '"' not in text
    return text if is_shown else _HASH_PREFIX + digest(data)[:4].hex()


def _serialize(default: _Default, order: SetOrder) -> bytes:
    try:
        return to_bytes(identify_value(default.value).full)
    except InvalidRequest:  # Pydantic supports more types, such as URLs.
        if default.model is None:
            raise
    return dump_canonical_json(sys.modules["pydantic_core"].to_jsonable_python(order_sets(default.value, order)))


def _is_simple(root: Any) -> bool:
    """Return whether a value is small, and has no object with fields.

    An argument's default can be a cache or a service. Serializing a service would construct a second one.
    """
    parts = [root]
    for value in parts:
        cls: Any = type(value)
        if len(parts) > ARGUMENT_PARTS_MAX or is_model(cls) or field_names(cls) is not None:
            return False
        if getattr(cls, "__iter__", None) in _BUILTIN_ITERATORS:
            parts += islice(dict.values(value) if issubclass(cls, dict) else value, ARGUMENT_PARTS_MAX)
    return True


def _is_plain_data(value: Any) -> bool:
    """Return whether a value has no secret, and no part that reading could change, such as an iterator or a proxy."""
    cls: Any = type(value)  # `isinstance` would evaluate a lazy proxy.
    if value is None or issubclass(cls, (enum.Enum, tzinfo, bytearray)):
        return True
    if LAYOUTS[cls].is_model:
        return all(map(_is_plain_data, (vars(value), value.__pydantic_extra__, value.__pydantic_private__)))
    if any(hasattr(cls, name) for name in ("get_secret_value", "__next__", "__getattr__")):
        return False
    if LAYOUTS[cls].fields or getattr(cls, "__iter__", None) in _BUILTIN_ITERATORS:
        return all(map(_is_plain_data, children_of(value)))
    return cls.__hash__ not in (None, object.__hash__)  # By convention, only immutable objects are hashed by value.
