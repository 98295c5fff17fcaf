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
from tq.model.step_record import Step
from tq.worker.attempts.outcomes import shown

_TYPE: Final = "; type="
_VALUE, _ERROR, _ERRORS = range(3)
Value = list[Any]


def encode(codec: Codec, value: Any, hint: Any = Any) -> tuple[str, bytes]:
    """(content type, bytes). Raises what the codec does."""
    try:
        return codec.encode(value, hint)
    except InvalidRequest:
        kind = type(value)
        name = _name_of(kind)
        if hint is not Any or class_of(name) is not kind:
            raise
        content_type, data = codec.encode(value, kind)
        return f"{content_type}{_TYPE}{name}", data


def decode(codec: Codec, content_type: str, data: bytes, hint: Any = Any) -> Any:
    """Raises InvalidRequest."""
    content_type, _type, name = content_type.partition(_TYPE)
    if name and hint is Any:
        hint = class_of(name)
        if hint is None:
            raise InvalidRequest(
                f"cannot deserialize a stored step result: its class {name} no longer exists, or its module has not "
                "been imported"
            )
    return codec.decode(data, content_type, hint)


def class_of(name: str) -> Any:
    """None: nobody has imported one of this name."""
    module, _colon, path = name.partition(":")
    try:
        found = attrgetter(path)(sys.modules[current_path(module)])
    except (KeyError, AttributeError):
        return None
    return found if isinstance(found, type) else None


def _name_of(kind: type) -> str:
    return f"{stored_path(kind.__module__)}:{kind.__qualname__}"


# ---- errors ----------------------------------------------------------------------------------------------


def packed(codec: Codec, error: BaseException) -> list[Any]:
    """``[class, arguments, attributes]``, as its base class among Python's own would be made again."""
    args, attributes = _parts(error)
    return [
        _name_of(type(error)),
        [_value(codec, value) for value in args],
        {shown(name): _value(codec, value) for name, value in attributes.items()},
    ]


def again(codec: Codec, step: Step) -> BaseException:
    """What the step raised, with what it was then as its cause."""
    remote = RemoteError(*(step.error or ("Exception", "", "")))
    try:
        error = _made(codec, step.raises)
    except Exception:  # noqa: BLE001 - users' classes, which may have changed
        error = None
    if error is None:
        return remote
    error.__cause__ = remote
    return error


def _made(codec: Codec, raises: list[Any]) -> BaseException | None:
    """Without its own ``__init__``, whose arguments may be others than those that it kept."""
    name, values, attributes = raises
    kind = class_of(name)
    if kind is None or not issubclass(kind, BaseException):
        return None
    args = [_again(codec, value) for value in values]
    error: BaseException = kind.__new__(kind, *args)
    _own(kind).__init__(error, *args)
    for attribute, value in attributes.items():
        setattr(error, attribute, _again(codec, value))
    return error


def _parts(error: BaseException) -> tuple[tuple[Any, ...], dict[str, Any]]:
    reduced: Any = _own(type(error)).__reduce__(error)
    _kind, args, *more = reduced
    return args, dict(more[0]) if more and isinstance(more[0], dict) else {}


def _own(kind: type[BaseException]) -> type[BaseException]:
    """The first class above it that is Python's own."""
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


def _value(codec: Codec, value: Any) -> Value:
    """What cannot be carried is there as a text."""
    if isinstance(value, BaseException):
        return [_ERROR, packed(codec, value)]
    if isinstance(value, (list, tuple)) and value and all(isinstance(item, BaseException) for item in value):
        return [_ERRORS, *(packed(codec, item) for item in value)]
    try:
        return [_VALUE, *encode(codec, value)]
    except Exception:  # noqa: BLE001 - users' codecs and values
        return [_VALUE, *codec.encode(shown(value), Any)]


def _again(codec: Codec, value: Value) -> Any:
    kind, *rest = value
    if kind == _VALUE:
        return decode(codec, *rest)
    errors = [_made(codec, raises) or RemoteError(raises[0].replace(":", "."), "", "") for raises in rest]
    return errors if kind == _ERRORS else errors[0]
