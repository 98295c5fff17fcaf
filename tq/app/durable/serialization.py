"""Serialization of step results and errors whose types are not declared.

Such a value is stored with the path of its class. An error is stored with the arguments and attributes that are needed
to rebuild it.

A class is looked up only in modules that are already imported, because data stored in a broker must never decide which
code runs. An error whose module is not imported is therefore restored as a ``RemoteError``.
"""

from __future__ import annotations

import sys
from operator import attrgetter
from types import MemberDescriptorType
from typing import Any, Final, NoReturn

from tq._compat import current_path, stored_path
from tq.app.durable.validation_errors import dump_validation_error, is_validation_error, load_validation_error
from tq.app.serialization.codecs import Codec
from tq.app.serialization.custom_codecs import ResultDecoder, guarded
from tq.errors import InvalidRequest, RemoteError
from tq.limits import STEP_LOG_ROW_BYTES_MAX
from tq.model.step_record import StepRecord
from tq.worker.attempts.outcomes import error_message

_TYPE_MARKER: Final = "; type="
_NOT_STORED: Final = "_tq_not_stored"  # A stored attribute that lists the attributes which were stored only as text.
_ERROR_BYTES_MAX: Final = STEP_LOG_ROW_BYTES_MAX - 256 * 1024  # The record also holds a message and a traceback.
_SHORTENED_VALUE_BYTES_MAX: Final = 16 * 1024  # The limit for each value of an error that exceeds `_ERROR_BYTES_MAX`.
_NESTED_ERRORS_MAX: Final = 16
_VALUE, _ERROR, _ERRORS = range(3)
PackedValue = list[Any]
"""A tag (``_VALUE``, ``_ERROR`` or ``_ERRORS``) followed by the serialized data."""


def encode(codec: Codec, value: Any, hint: Any = Any) -> tuple[str, bytes]:
    """Serialize a value, and return ``(content type, data)``.

    If the value has no type hint and is not plain JSON, its own class serves as the hint, and the class path is
    appended to the content type. The codec's errors propagate.
    """
    codec = guarded(codec)
    try:
        return codec.encode(value, hint)
    except InvalidRequest:
        cls = type(value)
        class_path = _class_path(cls)
        # The class can serve as the hint only if a replay will be able to find it again by its path.
        if hint is not Any or find_class(class_path) is not cls:
            raise
        content_type, data = codec.encode(value, cls)
        return f"{content_type}{_TYPE_MARKER}{class_path}", data


def decode(codec: Codec | ResultDecoder, content_type: str, data: bytes, hint: Any = Any) -> Any:
    """Deserialize a value that ``encode`` serialized. Raises ``InvalidRequest`` if its class cannot be found."""
    content_type, _marker, class_path = content_type.partition(_TYPE_MARKER)
    if class_path and hint is Any:
        hint = find_class(class_path)
        if hint is None:
            raise InvalidRequest(
                f"cannot deserialize a stored step result: its class {class_path} no longer exists, or its module has not "
                "been imported"
            )
    return (codec if isinstance(codec, ResultDecoder) else guarded(codec)).decode(data, content_type, hint)


def find_class(class_path: str) -> Any:
    """Return the class at ``module:qualname``, or None if it does not exist or its module is not imported."""
    module, _colon, qualname = class_path.partition(":")
    try:
        # ``current_path`` translates the names of tq's modules that have moved since the path was stored.
        candidate = attrgetter(qualname)(sys.modules[current_path(module)])
    except (KeyError, AttributeError):
        return None
    return candidate if isinstance(candidate, type) else None


def _class_path(cls: type) -> str:
    """Return ``module:qualname`` in the form that step records store.

    Some of tq's own modules are stored under their names from release 0.3.0, so that old workers can import them.
    """
    return f"{stored_path(cls.__module__)}:{cls.__qualname__}"


# ---- Errors ------------------------------------------------------------------------------------------


class NotStored:
    """Replaces an attribute of a replayed error whose value could not be serialized. It can only be printed."""

    def __init__(self, label: str, text: str) -> None:
        """``label`` names the attribute, such as ``HTTPError.response``, and ``text`` is its value's stored text."""
        self._label = label
        self._text = text

    def __str__(self) -> str:
        return self._text

    __repr__ = __str__

    def _reject(self, *_args: object) -> NoReturn:
        """Raise ``NotStoredError``. This also implements operations such as indexing and iterating the placeholder."""
        raise NotStoredError(
            f"`{self._label}` was not stored with the step's error, because its value cannot be serialized. Read it "
            "inside the step, and return the data or raise an error with serializable attributes."
        )

    def __getattr__(self, name: str) -> NoReturn:
        """Raise ``NotStoredError``, which explains that the original value was not stored and so has no attributes."""
        if name.startswith("_"):  # Libraries test for optional private attributes, and need only the plain error.
            raise AttributeError(name)
        self._reject()

    __bool__ = __call__ = __contains__ = __getitem__ = __iter__ = __len__ = _reject


class NotStoredError(AttributeError):
    """The function used an attribute of a step's error that could not be stored."""


def pack_error(codec: Codec, error: BaseException) -> list[Any]:
    """Serialize an exception as ``[class path, arguments, attributes]``.

    A value that cannot be serialized is stored as text. Such attributes are listed under ``_NOT_STORED``. If the error
    is too large for a step record, its large values are stored as shortened text too.
    """
    packer = _ErrorPacker(codec, _ERROR_BYTES_MAX)
    packed = packer.pack(error)
    if packer.total_bytes < _ERROR_BYTES_MAX:
        return packed
    return _ErrorPacker(codec, _SHORTENED_VALUE_BYTES_MAX).pack(error)


class _ErrorPacker:
    """Serializes an exception and the exceptions that it contains, and counts the bytes of their values."""

    def __init__(self, codec: Codec, value_bytes_max: int) -> None:
        self.total_bytes = 0
        self._codec = codec
        self._value_bytes_max = value_bytes_max
        self._enclosing_ids: list[int] = []  # The exceptions that are being packed, outermost first.

    def pack(self, error: BaseException) -> list[Any]:
        """Serialize an exception as ``[class path, arguments, attributes]``.

        A value that cannot be serialized is stored as its text instead. The names of such attributes are listed in the
        extra attribute ``_NOT_STORED``, so that a replay does not mistake the text for the real value.
        """
        args, attributes = _args_and_attributes(error)
        self._enclosing_ids.append(id(error))
        packed_args = [self._pack_value(value) or self._pack_text(value) for value in args]
        packed, text_only_names = {}, []
        for name, value in attributes.items():
            packed_value = self._pack_value(value)
            stored_name = error_message(name)  # This makes any name valid UTF-8 text.
            packed[stored_name] = packed_value or self._pack_text(value)
            if packed_value is None:
                text_only_names.append(stored_name)
        self._enclosing_ids.pop()
        if text_only_names:
            packed[_NOT_STORED] = self._pack_text(" ".join(text_only_names))
        return [_class_path(type(error)), packed_args, packed]

    def _pack_value(self, value: Any) -> PackedValue | None:
        """Serialize one argument or attribute of an exception, or return None if that is not possible."""
        if isinstance(value, BaseException):
            return [_ERROR, self.pack(value)] if self._can_nest(value) else None
        if isinstance(value, (list, tuple)) and value and all(isinstance(item, BaseException) for item in value):
            return [_ERRORS, *map(self.pack, value)] if all(map(self._can_nest, value)) else None
        try:
            content_type, data = encode(self._codec, value)
        except Exception:  # noqa: BLE001  # Custom codecs and values can raise anything.
            return None
        if len(data) > self._value_bytes_max:
            return None
        self.total_bytes += len(data)
        return [_VALUE, content_type, data]

    def _can_nest(self, error: BaseException) -> bool:
        """Return whether the exception is neither part of a reference cycle nor nested too deeply."""
        return id(error) not in self._enclosing_ids and len(self._enclosing_ids) < _NESTED_ERRORS_MAX

    def _pack_text(self, value: Any) -> PackedValue:
        """Serialize the shortened text of a value, as a substitute for a value that cannot be stored itself."""
        content_type, data = guarded(self._codec).encode(error_message(value)[:_SHORTENED_VALUE_BYTES_MAX], Any)
        self.total_bytes += len(data)
        # The tag ``_VALUE`` marks an ordinary value, as opposed to a nested exception.
        return [_VALUE, content_type, data]


def restore_error(codec: Codec, record: StepRecord) -> BaseException:
    """Rebuild the exception that a step raised, with a ``RemoteError`` for the original traceback as its cause.

    If the exception cannot be rebuilt, return just the ``RemoteError``.
    """
    # ``record.error`` has the type, message and traceback as text. ``record.raises`` has the serialized exception.
    remote = RemoteError(*(record.error or ("Exception", "", "")))
    try:
        error = _unpack_error(codec, record.raises)
    except Exception:  # noqa: BLE001  # The user's class may have changed.
        error = None
    if error is None:
        return remote
    error.__cause__ = remote
    return error


def _unpack_error(codec: Codec, packed: list[Any]) -> BaseException | None:
    """Rebuild an exception from its stored class path, arguments and attributes, or return None without its class.

    Attributes that were stored only as text become ``NotStored`` placeholders.
    """
    class_path, values, attributes = packed
    cls = _find_local_error_class(class_path) if "<locals>" in class_path else find_class(class_path)
    if cls is None or not issubclass(cls, BaseException):
        return None
    args = [_unpack_value(codec, value) for value in values]
    error = _create_error(cls, args)
    restored = {name: _unpack_value(codec, value) for name, value in attributes.items()}
    # The extra attribute ``_NOT_STORED`` lists the names of the text-only attributes, separated by spaces.
    for name in restored.pop(_NOT_STORED, "").split():
        restored[name] = NotStored(f"{cls.__name__}.{name}", restored.get(name, ""))
    for name, value in restored.items():
        object.__setattr__(error, name, value)  # The class may be frozen.
    return error


def _create_error(cls: type[BaseException], args: list[Any]) -> BaseException:
    """Create an exception with the stored arguments, and without its attributes.

    The class's own constructor is bypassed, because its parameters may differ from the stored arguments.
    """
    if is_validation_error(cls):
        # Pydantic's ``ValidationError`` cannot be created in the ordinary way, so it has its own loader.
        return load_validation_error(*args)
    base = _builtin_base(cls)
    try:
        error = base.__new__(cls, *args)
    except TypeError:  # A class from an extension module must allocate its own instances.
        error = cls.__new__(cls, *args)
    base.__init__(error, *args)
    return error


def _find_local_error_class(class_path: str) -> Any:
    """Return the newest exception class with this path that was defined inside a function, or None.

    Such a class cannot be looked up by name, so all exception classes are searched breadth-first. The list grows during
    the loop. Python lists subclasses in the order of their definition, so the last match is the newest.
    """
    found, classes = None, [BaseException]
    for cls in classes:
        classes += type.__subclasses__(cls)
        if _class_path(cls) == class_path:
            found = cls
    return found


def _args_and_attributes(error: BaseException) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments and the attributes from which an exception can be rebuilt.

    They come from the ``__reduce__`` method of its built-in base class, as in pickling. Attributes that are stored in
    ``__slots__`` are added, because that method omits them.
    """
    reduced: Any = _builtin_base(type(error)).__reduce__(error)
    _cls, args, *state = reduced
    if is_validation_error(type(error)):
        # Pydantic's ``ValidationError`` does not keep its details in ``args``.
        args = dump_validation_error(error)
    elif isinstance(error, BaseExceptionGroup) and not (len(args) == 2 and args[0] is error.message):
        args = error.message, error.exceptions  # A subclass has other parameters than a plain group.
    attributes = dict(state[0]) if state and isinstance(state[0], dict) else {}
    for cls in type(error).__mro__:
        for name, member in vars(cls).items() if "__slots__" in vars(cls) else ():
            if isinstance(member, MemberDescriptorType) and hasattr(error, name):
                attributes[name] = getattr(error, name)
    return args, attributes


def _builtin_base(cls: type[BaseException]) -> type[BaseException]:
    """Return the closest built-in exception class that ``cls`` inherits from."""
    return next(base for base in cls.__mro__ if base.__module__ == "builtins")


def _unpack_value(codec: Codec, packed: PackedValue) -> Any:
    """Deserialize one argument or attribute of a stored exception.

    The first item of ``packed`` tells whether the rest is an ordinary value (``_VALUE``), one nested exception, or a
    list of exceptions (``_ERRORS``). A nested exception whose class cannot be found becomes a ``RemoteError``.
    """
    tag, *fields = packed
    if tag == _VALUE:
        return decode(codec, *fields)
    errors = [
        _unpack_error(codec, packed_error) or RemoteError(packed_error[0].replace(":", "."), "", "")
        for packed_error in fields
    ]
    return errors if tag == _ERRORS else errors[0]
