"""Gives each try of a step its own copy of the arguments, and detects a step that has changed them.

A replay skips the step, and so could not repeat such a change. Only the step can reach its copy, so a change by another
branch is never attributed to it.

Only plain data is copied. An argument that contains anything else, such as a client, is passed as it is. So are
``self``, the task's resources, and the objects of tq and Pydantic AI, which are meant to be shared.
"""

import copy
import enum
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import tzinfo
from inspect import GEN_CREATED, getattr_static, getgeneratorstate, unwrap
from itertools import chain, islice
from operator import is_, length_hint
from types import GeneratorType
from typing import Any, Final

from tq.durable.operations.keys import digest
from tq.durable.operations.pauses import pause_at_changed_value
from tq.durable.replay.call_sites import CallSite
from tq.serialization.pydantic_models import is_model
from tq.serialization.roundtrip import field_names
from tq.verdicts import Fatal
lazy from tq.durable.replay.step_log import StepLog

SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
PATH_CHARS_MAX: Final = 200
RESOURCE_PARTS_MAX: Final = 100  # The attributes or items of each resource that count as resources too.
_MAPPINGS: Final = (dict, defaultdict, OrderedDict, Counter)
_SHARED_PACKAGES: Final = ("tq", "pydantic_ai")
_UNSET = sentinel("_UNSET")


class _NotData(Exception):
    """A value contains an object that tq cannot serialize."""


class _Copies(dict[int, Any]):
    """The copies that have been made so far, by the ID of their original.

    ``tables`` has the IDs of the originals that are sequences of dicts of scalars, such as a query's rows. A copy that
    only tq can reach stays such a table, so copying it again needs no checks.
    """

    def __init__(self, shared: dict[int, Any], tables: Iterable[int] = ()) -> None:
        super().__init__(shared)
        self.tables = set(tables)


class StepArguments:
    """The arguments of one step call, as they were when the call was made."""

    def __init__(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        names: list[str],
        resources: Iterable[object],
        *,
        is_strict: bool,
    ) -> None:
        """``names`` are the positional parameters. Unless ``is_strict``, the first try gets the caller's objects."""
        self._args, self._kwargs, self._names = args, kwargs, names
        self._is_strict = is_strict
        self._shared = {id(part): part for resource in resources for part in _resource_parts(resource)}
        self._has_tried = False
        self._originals: dict[int | str, Any] = {}  # The mutable arguments, by position or keyword.
        self._latest: dict[int | str, Any] = {}  # The copies that the latest try has received.
        copies = _Copies(self._shared)
        slots: list[tuple[int | str, Any]] = [*enumerate(args), *kwargs.items()]
        uncopied = []
        for slot, value in slots:
            if slot == 0 and names[:1] in (["self"], ["cls"]):
                continue
            try:
                if (original := _copy(value, copies)) is not value:
                    self._originals[slot] = original
            except Exception:  # noqa: BLE001  # The value may contain itself, or its class may refuse a copy.
                uncopied.append(value)
        self._streams = Streams(uncopied)
        self._tables = [copies[key] for key in copies.tables]

    def call(self, function: Callable[..., Any]) -> Any:
        """Make one try."""
        is_first_try, self._has_tried = not self._has_tried, True
        if not is_first_try:
            self._streams.rewind()
        if is_first_try and not self._is_strict:
            return function(*self._args, **self._kwargs)
        copies = _Copies(self._shared, map(id, self._tables))
        self._latest = latest = {slot: _copy(value, copies) for slot, value in self._originals.items()}
        args = [latest.get(index, value) for index, value in enumerate(self._args)]
        return function(*args, **{name: latest.get(name, value) for name, value in self._kwargs.items()})

    def find_changed(self, *, shows_keys: bool) -> str | None:
        """Return the part of an argument that the latest try has changed, if the history enforces that.

        A dict's keys can be confidential, so the path contains them only with ``shows_keys``.
        """
        for slot, value in self._latest.items() if self._is_strict else ():
            path: str | None = ""
            with suppress(RuntimeError, KeyError):  # A try that has timed out may still be changing the value.
                path = _find_change(self._originals[slot], value, shows_keys)
            if path is not None:
                name = slot if isinstance(slot, str) else self._names[slot] if slot < len(self._names) else "*args"
                return (name + path)[:PATH_CHARS_MAX]
        return None


def _resource_parts(resource: object) -> Iterator[object]:
    yield resource
    parts = resource if type(resource) is dict else getattr(resource, "__dict__", {})
    yield from list(islice(parts.values(), RESOURCE_PARTS_MAX))


def _copy(value: Any, copies: _Copies) -> Any:
    """Return a deep copy of plain data, or the value itself if it is immutable. ``copies`` has those made so far."""
    if type(value) in SCALARS:
        return value
    if id(value) not in copies:
        copies[id(value)] = _copy_object(value, copies)
    return copies[id(value)]


def _copy_object(value: Any, copies: _Copies) -> Any:
    cls: Any = type(value)  # `isinstance` would evaluate a lazy proxy.
    if cls in (list, deque, set, bytearray):
        items = value.copy()
        if cls in (list, deque) and not SCALARS.issuperset(map(type, items)):
            members = _copy_items(id(value), list(items), copies)
            items.clear()
            items.extend(members)
        return items
    if cls in _MAPPINGS:
        mapping = value.copy()
        for key, item in list(mapping.items()):
            if type(item) not in SCALARS:
                mapping[key] = _copy(item, copies)
        return mapping
    if issubclass(cls, tuple) and (cls is tuple or hasattr(cls, "_fields")):
        members = [_copy(item, copies) for item in value]
        return value if all(a is b for a, b in zip(members, value, strict=True)) else tuple.__new__(cls, members)
    if issubclass(cls, (enum.Enum, tzinfo)) or cls.__module__.partition(".")[0] in _SHARED_PACKAGES:
        return value
    if (fields := _read_fields(value)) is not None:
        return _copy_fields(value, fields, copies)
    if cls.__hash__ in (None, object.__hash__):  # By convention, only immutable objects are hashed by value.
        raise _NotData
    return value


def _copy_items(key: int, items: list[Any], copies: _Copies) -> list[Any]:
    """Copy the items of the sequence with the ID ``key``. A table is copied by loops that run in C."""
    if (is_table := key in copies.tables) or _are_dicts(items):
        rows = list(map(dict.copy, items))
        if is_table or SCALARS.issuperset(map(type, _chain_values(rows))):
            copies.tables.add(key)
            return list(map(copies.setdefault, map(id, items), rows, strict=True))
    return [_copy(item, copies) for item in items]


def _are_dicts(items: Iterable[Any]) -> bool:
    return set(map(type, items)) == {dict}


def _chain_values(rows: Iterable[dict[Any, Any]]) -> Iterator[Any]:
    return chain.from_iterable(map(dict.values, rows))


def _copy_fields(value: Any, fields: Mapping[str, Any], copies: _Copies) -> Any:
    cls: Any = type(value)
    # A copy cannot stand in for an object that is compared by identity, or for a row that belongs to a session.
    if cls.__eq__ is object.__eq__ or "_sa_instance_state" in getattr(value, "__dict__", ()):
        raise _NotData
    members = {name: _copy(item, copies) for name, item in fields.items() if item is not _UNSET}
    attributes = {}
    for name, item in _read_other_attributes(value, fields).items():
        with suppress(_NotData, RecursionError):  # A client, or a reference to the object itself, stays shared.
            if (copied_item := _copy(item, copies)) is not item:
                attributes[name] = copied_item
    if cls.__hash__ is not None and not attributes and all(item is fields[name] for name, item in members.items()):
        return value  # It is frozen.
    copied = copy.copy(value)
    extra = copied.__pydantic_extra__ if is_model(cls) else None
    for name, item in members.items():
        if extra and name in extra:
            extra[name] = item
        elif item is not fields[name]:
            object.__setattr__(copied, name, item)
    for name, item in attributes.items():
        (vars(copied) if name in vars(copied) else copied.__pydantic_private__)[name] = item
    return copied


def _read_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass, attrs class or Pydantic model, or None for any other object."""
    cls: Any = type(value)
    if is_model(cls):
        return {name: vars(value).get(name, _UNSET) for name in cls.model_fields} | (value.__pydantic_extra__ or {})
    names = field_names(cls)
    return None if names is None else {name: getattr(value, name, _UNSET) for name in names}


def _read_other_attributes(value: Any, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return an object's attributes that are neither fields nor the values of a ``cached_property``."""
    attributes = {**getattr(value, "__dict__", {}), **(getattr(value, "__pydantic_private__", None) or {})}
    return {name: item for name, item in attributes.items() if name not in fields and not _is_cached(value, name)}


def _is_cached(value: Any, name: str) -> bool:
    # Django and Werkzeug have their own classes with this name.
    return any(cls.__name__ == "cached_property" for cls in type(getattr_static(type(value), name, None)).__mro__)


def _find_change(original: Any, value: Any, shows_keys: bool) -> str | None:
    """Return the path of the first difference, such as ``.lines[0]``. It is empty if the value itself differs."""
    if original is value:
        return None
    cls = type(original)
    if cls is not type(value):
        return ""
    if cls in (list, deque) or issubclass(cls, tuple):
        if len(original) != len(value):
            return ""
        if _are_untouched_rows(original, value):
            return None
        pairs: Iterable[tuple[Any, tuple[Any, Any]]] = enumerate(zip(original, value, strict=False))
        form = "[{}]"
    else:
        form = "[{!r}]" if shows_keys else "[...]"
        if cls not in _MAPPINGS:
            if (fields := _read_fields(original)) is None:
                return None if (original == value) is True else ""
            original, form = fields | _read_other_attributes(original, fields), ".{}"
            value = (_read_fields(value) or {}) | _read_other_attributes(value, fields)
        pairs = ((key, (original.get(key, _UNSET), value.get(key, _UNSET))) for key in {**original, **value})
    for key, (old, new) in pairs:
        if old is not new and (path := _find_change(old, new, shows_keys)) is not None:
            return form.format(key) + path
    return None


def _are_untouched_rows(originals: Iterable[Any], rows: Iterable[Any]) -> bool:
    """Return whether two sequences have only dicts, which still have equal keys and the very same values."""
    return (
        _are_dicts(chain(originals, rows))
        and all(map(is_, _chain_values(originals), _chain_values(rows), strict=False))
        and originals == rows  # This compares the keys. Identical values are not compared again.
    )


# ---- The record of a change --------------------------------------------------------------------------


def pause_at_change(step_log: StepLog, key: bytes, name: str, change: Sequence[str], function: Any) -> None:
    """Pause the task at a step that has changed an argument, until an operator accepts that the change is lost."""
    path, _interpreter, code_hash = change
    # 0.15.0 stored a hash of the step's code, and let the task continue once that code had been edited.
    entries = (entry for attempt in step_log.history.attempts for entry in attempt.required.values())
    if code_hash and any(entry.first_record.after == key for entry in entries):
        return
    code = getattr(unwrap(function), "__code__", None)
    site = "" if code is None else f" at {CallSite(str(function.__module__), code.co_filename, code.co_firstlineno)}"
    problem = (
        f"step `{name}`{site} has changed its argument `{path}`, which a replay cannot repeat. Copy the argument in "
        "the step and return the new value, or use `cached_property` for a cache. No deploy resumes this task. To "
        "continue with the stored outcome and the unchanged argument, resolve with `skip`"
    )
    pause_at_changed_value(step_log, digest(b"changed argument\0", key), name, problem)


# ---- Files and iterators -----------------------------------------------------------------------------
# Keeps a step's later tries from receiving only the rest of a file or iterator, which cannot be copied.


_CSV_MODULES: Final = ("csv", "_csv")
_SEEK_END: Final = 2


class ConsumedIterator(Fatal):
    """A step cannot be tried again, because its failed try may have read from an iterator."""

    __module__ = "tq.app.durable.step_streams"  # Task errors and step records store this path.


class Streams:
    """The readable files and the standard iterators among a call's arguments, with their positions at the call.

    Other iterators are left alone, because a cursor or a counter is meant to be shared.
    """

    def __init__(self, values: Iterable[Any]) -> None:
        self._files: list[tuple[Any, int]] = []
        self._iterators: list[tuple[Any, int | None]] = []
        for value in values:
            cls = type(value)  # `isinstance` would evaluate a lazy proxy.
            if cls.__module__ in ("builtins", *_CSV_MODULES) and issubclass(cls, Iterator):
                self._iterators.append((value, _position(value)))
            elif all(hasattr(cls, name) for name in ("readable", "seekable", "seek", "tell")):
                with suppress(OSError, ValueError):  # It is closed, or the caller is iterating over its lines.
                    if value.readable() is True and value.seekable() is True and _is_input(value):
                        self._files.append((value, value.tell()))

    def rewind(self) -> None:
        """Prepare for another try, or raise ``Fatal`` if it would miss data."""
        if any(start is None or start != _position(iterator) for iterator, start in self._iterators):
            raise ConsumedIterator(
                "cannot try the step again, because the failed try may have read from an iterator among its "
                "arguments. Pass a list, or create the iterator inside the step."
            )
        for file, position in self._files:
            with suppress(ValueError):  # A try has closed it, so the next one fails if it reads.
                file.seek(position)


def _is_input(file: Any) -> bool:
    """Return whether a readable file is meant to be read. Rewinding an output could overwrite another step's data."""
    if not getattr(file, "writable", bool)():
        return True
    position = file.tell()
    if file.seek(0, _SEEK_END) == position:
        return False
    file.seek(position)
    return True


def _position(iterator: Any) -> int | None:
    """Return a number that changes when the iterator is read, or None if it does not show that."""
    if type(iterator) is GeneratorType:
        return 0 if getgeneratorstate(iterator) == GEN_CREATED else None
    if type(iterator).__module__ in _CSV_MODULES:
        return int(iterator.line_num)
    return None if (remaining := length_hint(iterator, -1)) < 0 else remaining
