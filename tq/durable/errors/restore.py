"""Rebuilds a step's error from its record. ``describe.py`` lists the nodes of the details."""

import json
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

from tq.durable.errors.describe import PACKED, PLAIN_TASK_ERROR
from tq.durable.errors.libraries import WORDING, has_earlier_wording, load_validation_error
from tq.durable.errors.packed import create_error, find_error_class, unpack_error, unpack_member
from tq.durable.errors.stand_ins import (
    Fields,
    Headers,
    MessageHeaders,
    NotStored,
    NotStoredItem,
    SomeHeaders,
    class_name,
    override,
    remote_class,
    with_text,
)
from tq.errors import InvalidRequest, RemoteError
from tq.model.step_record import StepRecord
from tq.serialization.class_paths import decode, find_class
from tq.serialization.codecs import Codec
from tq.serialization.nested_values import COLLECTIONS

_COLLECTIONS_BY_NAME: Final = {cls.__name__: cls for cls in COLLECTIONS}


class MissingClass(NamedTuple):
    """The class of an error that ``step`` has raised, of which only the ``bases`` are loaded."""

    step: str
    bases: tuple[type, ...]
    is_nested: bool


type MissingClasses = dict[str, MissingClass]
"""By class path."""


def restore_error(codec: Codec, record: StepRecord, missing: MissingClasses | None = None) -> BaseException:
    """Rebuild the exception that a step raised, with a ``RemoteError`` for the original traceback as its cause.

    If the exception cannot be rebuilt, return just the ``RemoteError``. The classes that are not loaded are added
    to ``missing``.
    """
    remote = RemoteError(*(record.error or ("Exception", "", "")))
    readers: list[Callable[[], BaseException | None]] = [partial(unpack_error, codec, record.raises)]
    if record.details:
        readers.insert(0, partial(_Builder(codec, record, {} if missing is None else missing).build, remote))
    for read in readers:
        try:
            error = read()
        except Exception:  # noqa: BLE001  # The user's class may have changed, or may forbid subclasses.
            error = None
        if error is not None and error is not remote:
            object.__setattr__(error, "__cause__", remote)  # The class may be frozen.
            return error
    return remote


class _Builder:
    """Converts the nodes of one record to values."""

    def __init__(self, codec: Codec, record: StepRecord, missing: MissingClasses) -> None:
        self._codec = codec
        self._record = record
        self._missing = missing
        self._enclosing: list[BaseException | None] = []
        self._messages: list[tuple[BaseException, str]] = []  # Inner errors come before those that contain them.

    def build(self, remote: RemoteError) -> BaseException:
        tag, paths, _message, args, attributes = json.loads(decode(self._codec, *self._record.details))
        error = self._build_error(paths, remote, args, attributes)
        for each, message in self._messages:
            shown = _try_print(repr, each)
            if shown is None or _try_print(str, each) is None:
                # A durable task has always received a `repr` with the message, and its steps' keys may depend on it.
                override(each, {}, message, shown if tag == PLAIN_TASK_ERROR else None)
            elif has_earlier_wording(each, message):  # The keys of the task's later steps may depend on the text.
                override(each, {}, message, shown)
        return error

    def _build_error(
        self, paths: list[str], remote: RemoteError, args: list[Any], attributes: dict[str, Any]
    ) -> BaseException:
        own_class = find_error_class(paths[0])
        cls, label = own_class or self._replace_class(paths), class_name(paths[0])
        self._enclosing.append(None)
        values = [self._build_member(index, node, f"{label}.args[{index}]") for index, node in enumerate(args)]
        if cls is None:
            error: BaseException = remote
        elif (wording := attributes.pop(WORDING, None)) is not None:
            error = _create_validation_error(values, *self._build(wording, label))
        else:
            error = _create(cls, values)
        self._enclosing[-1] = error
        members = {name: self._build_member(name, node, f"{label}.{name}") for name, node in attributes.items()}
        self._enclosing.pop()
        _set_attributes(error, members if own_class else members | vars(remote))
        self._messages.append((error, remote.message))
        return error

    def _replace_class(self, paths: list[str]) -> Any:
        """Return the replacement for a missing class, or None if ``RemoteError`` already has all its loaded bases."""
        bases: tuple[Any, ...] = tuple(
            cls for cls in map(find_error_class, paths[1:]) if cls and not issubclass(RemoteError, cls)
        )
        self._missing.setdefault(paths[0], MissingClass(self._record.name, bases, is_nested=bool(self._enclosing)))
        return remote_class(paths[0], bases) if bases else None

    def _build_member(self, name: int | str, node: Any, label: str) -> Any:
        if node != PACKED:
            return self._build(node, label)
        try:
            return unpack_member(self._codec, self._record.raises, name)
        except InvalidRequest:
            return _unreadable(label)

    def _build(self, node: Any, label: str) -> Any:
        """Return the value of a node. ``label`` names it in the error that a placeholder raises."""
        match node:
            case ["error", paths, message, args, attributes]:
                return self._build_error(paths, RemoteError(paths[0].replace(":", "."), message, ""), args, attributes)
            case ["enclosing", depth]:
                return self._enclosing[depth]
            case ["value", content_type, data]:
                try:
                    return decode(self._codec, content_type, b64decode(data))
                except InvalidRequest:
                    return _unreadable(label)
            case ["datetime", text]:
                return datetime.fromisoformat(text)
            case ["named", path, items]:
                cls, values = find_class(path), self._build(["tuple", items], label)
                return tuple.__new__(cls, values) if len(getattr(cls, "_fields", ())) == len(values) > 0 else values
            case ["dict", pairs]:
                return dict(self._build(["tuple", pair], label) for pair in pairs)
            case ["fields", text, shown, fields]:
                return Fields(text, shown, self._build(fields, label))
            case ["str", path, text, attributes]:
                if (cls := find_class(path)) is not None:
                    text = str.__new__(cls, text)
                    vars(text).update(self._build(attributes, label))
                return text
            case ["headers", entries, is_mapping]:
                return (Headers if is_mapping else MessageHeaders)(self._build(entries, label))
            case ["some headers", entries]:
                return SomeHeaders(label, entries)
            case ["printed", text, container]:
                return with_text(self._build(container, label), text)
            case ["text", text, shown, attributes]:
                stored = {name: self._build(item, f"{label}.{name}") for name, item in attributes.items()}
                return (NotStored if shown is None else NotStoredItem)(label, text, shown, stored)
            case [tag, items]:
                return _COLLECTIONS_BY_NAME[tag]([self._build(item, f"{label}[...]") for item in items])
            case list():
                return _unreadable(label)
        return node


def _unreadable(label: str) -> NotStored:
    """Return the placeholder for a value whose class has changed or is not imported."""
    return NotStored(label, f"<{label}>")


def _create(cls: type[BaseException], args: list[Any]) -> BaseException:
    if not issubclass(cls, OSError) or cls is BlockingIOError:
        return create_error(cls, args)
    # `OSError` would take the arguments for `errno` and file names, which they are not in many subclasses.
    error = create_error(cls, [])
    object.__setattr__(error, "args", args)
    return error


def _create_validation_error(args: list[Any], text: str, linked_types: list[str]) -> BaseException:
    title, details, input_type, hides_input = args
    error = load_validation_error(title, details, input_type, hides_input, linked_types)
    if str(error) != text:  # The text shows an input that JSON has changed, such as a date.
        with suppress(TypeError):  # Older versions of Pydantic forbid subclasses.
            override(error, {}, text, text)
    return error


def _set_attributes(error: BaseException, attributes: dict[str, Any]) -> None:
    read_only = {}
    for name, value in attributes.items():
        try:
            object.__setattr__(error, name, value)  # The class may be frozen.
        except AttributeError:
            if getattr(error, name, None) != value:
                read_only[name] = value
    if read_only:
        override(error, read_only)


def _try_print(convert: Callable[[object], str], error: BaseException) -> str | None:
    try:
        return convert(error)
    except Exception:  # noqa: BLE001  # The user's `__str__` or `__repr__` may need a value that was not stored.
        return None


# ---- Codec outages -----------------------------------------------------------------------------------
# Distinguishes an outage of a codec from a value or a stored error that can never be decoded.
#
# An error that cannot be rebuilt becomes a ``RemoteError``. That is correct only if every run gets the same exception,
# so it must not happen because a service that the codec depends on is unavailable.


class CodecOutage(Exception):
    """The codec cannot decode even a trivial value. ``error`` is the exception that it raised."""

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error = error


def restore_error_exactly(codec: Codec, record: StepRecord, missing: MissingClasses) -> BaseException:
    """Rebuild a stored error as a working codec would, or raise ``CodecOutage``."""
    watched = _WatchedCodec(codec)
    error = restore_error(watched, record, missing)
    if not watched.has_failed:
        return error
    _probe(codec)
    # The codec works now, so a second failure is caused by the value.
    return restore_error(codec, record, missing)


def is_malformed(codec: Codec, decode: Callable[[], object], error: Exception) -> bool:
    """Return whether ``decode`` raised ``error`` because of its value, and not because of an outage of ``codec``."""
    if isinstance(error, InvalidRequest):
        return True
    try:
        _probe(codec)
        decode()
    except Exception as failure:  # noqa: BLE001 - a custom codec can raise anything
        return not isinstance(failure, CodecOutage | OSError)
    return False


def _probe(codec: Codec) -> None:
    try:
        content_type, data = codec.encode("", Any)
        codec.decode(data, content_type, Any)
    except Exception as failure:  # A custom codec can raise anything.
        raise CodecOutage(failure) from failure


class _WatchedCodec:
    """A codec that notes whether decoding has failed."""

    def __init__(self, codec: Codec) -> None:
        self.has_failed = False
        self._codec = codec

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return self._codec.encode(value, hint)

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        try:
            return self._codec.decode(data, content_type, hint)
        except Exception:
            self.has_failed = True
            raise
