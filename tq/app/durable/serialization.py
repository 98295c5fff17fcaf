"""Values whose type nobody has declared, as a task remembers them: with the name of their class, and errors with what
makes them again.

A class is looked for among the modules that are imported, and never imported for it: what a broker keeps must not
decide which code runs. So an error whose module nobody has imported yet comes back as a ``RemoteError``.
"""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Any, Final

from tq._compat import current_path, stored_path
from tq.app.serialization.codecs import Codec
from tq.errors import InvalidRequest, RemoteError
from tq.model.step_record import StepRecord
from tq.worker.attempts.outcomes import error_message

_TYPE_MARKER: Final = "; type="
_VALUE, _ERROR, _ERRORS = range(3)
PackedValue = list[Any]


def encode(codec: Codec, value: Any, hint: Any = Any) -> tuple[str, bytes]:
    """(content type, bytes). Raises what the codec does."""
    try:
        return codec.encode(value, hint)
    except InvalidRequest:
        kind = type(value)
        name = _class_path(kind)
        if hint is not Any or find_class(name) is not kind:
            raise
        content_type, data = codec.encode(value, kind)
        return f"{content_type}{_TYPE_MARKER}{name}", data


def decode(codec: Codec, content_type: str, data: bytes, hint: Any = Any) -> Any:
    """Raises InvalidRequest."""
    content_type, _type, name = content_type.partition(_TYPE_MARKER)
    if name and hint is Any:
        hint = find_class(name)
        if hint is None:
            raise InvalidRequest(
                f"cannot deserialize a stored step result: its class {name} no longer exists, or its module has not "
                "been imported"
            )
    return codec.decode(data, content_type, hint)


def find_class(name: str) -> Any:
    """None: nobody has imported one of this name."""
    module, _colon, path = name.partition(":")
    try:
        found = attrgetter(path)(sys.modules[current_path(module)])
    except (KeyError, AttributeError):
        return None
    return found if isinstance(found, type) else None


def _class_path(kind: type) -> str:
    return f"{stored_path(kind.__module__)}:{kind.__qualname__}"


# ---- errors ----------------------------------------------------------------------------------------------


def pack_error(codec: Codec, error: BaseException) -> list[Any]:
    """``[class, arguments, attributes]``, as its base class among Python's own would be made again."""
    args, attributes = _args_and_attributes(error)
    return [
        _class_path(type(error)),
        [_pack_value(codec, value) for value in args],
        {error_message(name): _pack_value(codec, value) for name, value in attributes.items()},
    ]


def restore_error(codec: Codec, step: StepRecord) -> BaseException:
    """What the step raised, with what it was then as its cause."""
    remote = RemoteError(*(step.error or ("Exception", "", "")))
    try:
        error = _unpack_error(codec, step.raises)
    except Exception:  # noqa: BLE001 - users' classes, which may have changed
        error = None
    if error is None:
        return remote
    error.__cause__ = remote
    return error


def _unpack_error(codec: Codec, raises: list[Any]) -> BaseException | None:
    """Without its own ``__init__``, whose arguments may be others than those that it kept."""
    name, values, attributes = raises
    kind = find_class(name)
    if kind is None or not issubclass(kind, BaseException):
        return None
    args = [_unpack_value(codec, value) for value in values]
    error: BaseException = kind.__new__(kind, *args)
    _builtin_base(kind).__init__(error, *args)
    for attribute, value in attributes.items():
        setattr(error, attribute, _unpack_value(codec, value))
    return error


def _args_and_attributes(error: BaseException) -> tuple[tuple[Any, ...], dict[str, Any]]:
    reduced: Any = _builtin_base(type(error)).__reduce__(error)
    _kind, args, *more = reduced
    return args, dict(more[0]) if more and isinstance(more[0], dict) else {}


def _builtin_base(kind: type[BaseException]) -> type[BaseException]:
    """The first class above it that is Python's own."""
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


def _pack_value(codec: Codec, value: Any) -> PackedValue:
    """What cannot be carried is there as a text."""
    if isinstance(value, BaseException):
        return [_ERROR, pack_error(codec, value)]
    if isinstance(value, (list, tuple)) and value and all(isinstance(item, BaseException) for item in value):
        return [_ERRORS, *(pack_error(codec, item) for item in value)]
    try:
        return [_VALUE, *encode(codec, value)]
    except Exception:  # noqa: BLE001 - users' codecs and values
        return [_VALUE, *codec.encode(error_message(value), Any)]


def _unpack_value(codec: Codec, value: PackedValue) -> Any:
    kind, *rest = value
    if kind == _VALUE:
        return decode(codec, *rest)
    errors = [_unpack_error(codec, raises) or RemoteError(raises[0].replace(":", "."), "", "") for raises in rest]
    return errors if kind == _ERRORS else errors[0]
