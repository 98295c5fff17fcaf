"""The packed form of an error, ``[class path, arguments, attributes]``, which workers of every release can read."""

from collections.abc import Mapping
from functools import partial
from operator import is_
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple

from tq.attempt.outcomes import error_message
from tq.durable.errors.libraries import dump_validation_error, is_validation_error, load_validation_error
from tq.durable.errors.stand_ins import NotStored, class_name
from tq.errors import RemoteError
from tq.limits import CBOR_DEPTH_MAX, STEP_LOG_ROW_BYTES_MAX
from tq.serialization.class_paths import class_path_of, decode, encode, find_class
from tq.serialization.codecs import Codec
from tq.serialization.custom_codecs import guarded
from tq.serialization.library_values import coerce_collection
from tq.serialization.nested_values import replace_children
from tq.serialization.roundtrip import ErrorStandIn
from tq.util.credentials import MASK, is_credential_header, is_ordinary_data, mask_headers

_NOT_STORED: Final = "_tq_not_stored"  # A stored attribute that lists the attributes which were stored only as text.
ERROR_BYTES_MAX: Final = STEP_LOG_ROW_BYTES_MAX - 256 * 1024  # The record also holds a message and a traceback.
_SHORTENED_VALUE_BYTES_MAX: Final = 16 * 1024  # The limit for each value of an error that exceeds `ERROR_BYTES_MAX`.
_NESTED_ERRORS_MAX: Final = (CBOR_DEPTH_MAX - 1) // 3  # The record is one level deep, and each error adds three.
_VALUE, _ERROR, _ERRORS = range(3)
PackedValue = list[Any]
"""A tag (``_VALUE``, ``_ERROR`` or ``_ERRORS``) followed by the serialized data."""


class PackedError(NamedTuple):
    """The result of ``pack_error``.

    Attributes:
        form: The record's field ``raises``.
        size: The bytes of its values.
        encoded_members: The argument indexes and attribute names whose values the codec has accepted.
    """

    form: list[Any]
    size: int
    encoded_members: set[int | str]


def stored_text(value: Any) -> str:
    """Return the shortened and masked text that is stored instead of a value."""
    text = error_message(value)[:_SHORTENED_VALUE_BYTES_MAX]
    return mask_headers(text, is_headers=True) if may_be_headers(value) else text


def pack_error(codec: Codec, error: BaseException) -> PackedError:
    """Serialize an exception as ``[class path, arguments, attributes]``.

    A value that cannot be serialized is stored as text. Such attributes are listed under ``_NOT_STORED``, so that a
    replay does not mistake the text for the real value. If the error is too large for a step record, its large values
    are stored as shortened text too.
    """
    packer = _ErrorPacker(codec, ERROR_BYTES_MAX)
    packed = packer.pack(error)
    if packer.total_bytes >= ERROR_BYTES_MAX:
        packer = _ErrorPacker(codec, _SHORTENED_VALUE_BYTES_MAX)
        packed = packer.pack(error)
    return PackedError(packed, packer.total_bytes, packer.encoded_members)


class _ErrorPacker:
    """Serializes an exception and the exceptions that it contains, and counts the bytes of their values."""

    def __init__(self, codec: Codec, value_bytes_max: int) -> None:
        self.total_bytes = 0
        self.encoded_members: set[int | str] = set()
        self._codec = codec
        self._value_bytes_max = value_bytes_max
        self._enclosing_ids: list[int] = []  # The exceptions that are being packed, outermost first.

    def pack(self, error: BaseException) -> list[Any]:
        args, attributes = args_and_attributes(error)
        self._enclosing_ids.append(id(error))
        packed_args = [self._pack_value(index, value) or self._pack_text(value) for index, value in enumerate(args)]
        packed, text_only_names = {}, []
        for name, value in attributes.items():
            packed_value = self._pack_value(name, value)
            stored_name = error_message(name)  # This makes any name valid UTF-8 text.
            packed[stored_name] = packed_value or self._pack_text(value)
            if packed_value is None:
                text_only_names.append(stored_name)
        self._enclosing_ids.pop()
        if text_only_names:
            packed[_NOT_STORED] = self._pack_text(" ".join(text_only_names))
        return [class_path_of(type(error)), packed_args, packed]

    def _pack_value(self, name: int | str, value: Any) -> PackedValue | None:
        """Serialize one argument or attribute of an exception, or return None if that is not possible."""
        if isinstance(value, BaseException):
            return [_ERROR, self.pack(value)] if self._can_nest(value) else None
        if isinstance(value, (list, tuple)) and value and all(isinstance(item, BaseException) for item in value):
            return [_ERRORS, *map(self.pack, value)] if all(map(self._can_nest, value)) else None
        try:
            content_type, data = encode(self._codec, mask_value(value, name))
        except Exception:  # noqa: BLE001  # Custom codecs and values can raise anything.
            return None
        if len(data) > self._value_bytes_max:
            return None
        self.total_bytes += len(data)
        if len(self._enclosing_ids) == 1:
            self.encoded_members.add(name)
        return [_VALUE, content_type, data]

    def _can_nest(self, error: BaseException) -> bool:
        """Return whether the exception is neither part of a reference cycle nor nested too deeply."""
        return id(error) not in self._enclosing_ids and len(self._enclosing_ids) < _NESTED_ERRORS_MAX

    def _pack_text(self, value: Any) -> PackedValue:
        content_type, data = guarded(self._codec).encode(stored_text(value), Any)
        self.total_bytes += len(data)
        return [_VALUE, content_type, data]


def unpack_error(codec: Codec, packed: list[Any]) -> BaseException | None:
    """Rebuild an exception from its stored class path, arguments and attributes, or return None without its class.

    Attributes that were stored only as text become ``NotStored`` placeholders.
    """
    class_path, values, attributes = packed
    cls = find_error_class(class_path)
    if cls is None:
        return None
    args = [_unpack_value(codec, value) for value in values]
    error = create_error(cls, args)
    restored = {name: _unpack_value(codec, value) for name, value in attributes.items()}
    # The extra attribute ``_NOT_STORED`` lists the names of the text-only attributes, separated by spaces.
    for name in restored.pop(_NOT_STORED, "").split():
        restored[name] = NotStored(f"{cls.__name__}.{name}", restored.get(name, ""))
    for name, value in restored.items():
        object.__setattr__(error, name, value)  # The class may be frozen.
    return error


def unpack_member(codec: Codec, packed: list[Any], name: int | str) -> Any:
    """Return one attribute of a packed error, or one argument if ``name`` is an index."""
    class_path, args, attributes = packed
    if isinstance(name, int):
        return _unpack_value(codec, args[name])
    value = _unpack_value(codec, attributes[name])
    may_be_text = isinstance(value, str) and _NOT_STORED in attributes
    is_text = may_be_text and name in _unpack_value(codec, attributes[_NOT_STORED]).split()
    return NotStored(f"{class_name(class_path)}.{name}", value) if is_text else value


def find_error_class(class_path: str) -> type[BaseException] | None:
    """Return the loaded exception class with this path, or None."""
    cls = _find_local_error_class(class_path) if "<locals>" in class_path else find_class(class_path)
    return cls if cls is not None and issubclass(cls, BaseException) else None


def create_error(cls: type[BaseException], args: list[Any]) -> BaseException:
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
        if class_path_of(cls) == class_path and not issubclass(cls, ErrorStandIn):
            found = cls
    return found


def args_and_attributes(error: BaseException) -> tuple[tuple[Any, ...], dict[str, Any]]:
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
    return next(base for base in cls.__mro__ if base.__module__ == "builtins" and ErrorStandIn not in base.__mro__)


def _unpack_value(codec: Codec, packed: PackedValue) -> Any:
    """Deserialize one argument or attribute of a stored exception.

    A nested exception whose class cannot be found becomes a ``RemoteError``.
    """
    tag, *fields = packed
    if tag == _VALUE:
        return decode(codec, *fields)
    errors = [
        unpack_error(codec, packed_error) or RemoteError(packed_error[0].replace(":", "."), "", "")
        for packed_error in fields
    ]
    return errors if tag == _ERRORS else errors[0]


# ---- Masking credential headers ----------------------------------------------------------------------


def mask_value(value: Any, name: object = None) -> Any:
    """Return a copy without credentials, or ``value`` itself if it has none. Nested errors are left as they are.

    ``name`` is the value's attribute name or key. Raises ``RecursionError`` if the value contains itself.
    """
    if value is None or isinstance(value, (int, float, BaseException)):
        return value
    if isinstance(value, str):
        text = mask_headers(value)
        return value if text == value else text
    if isinstance(value, bytes):
        data = mask_headers(value.decode("latin-1")).encode("latin-1")
        return value if data == value else data
    if isinstance(value, Mapping):
        entries = dict(value.items())
        is_headers = may_be_headers(value, name)
        masked = {key: _mask_entry(key, item, is_headers=is_headers) for key, item in entries.items()}
        return value if all(map(is_, entries.values(), masked.values(), strict=False)) else masked
    return replace_children(value, partial(_mask_item, is_headers=_names_headers(name)))


def may_be_headers(value: Any, name: object = None) -> bool:
    """Return whether a mapping's name or special class suggests that its entries are headers."""
    return isinstance(value, Mapping) and (_names_headers(name) or not isinstance(value, dict))


def _names_headers(name: object) -> bool:
    return isinstance(name, str) and name.lower().endswith("headers")


def _mask_item(item: Any, *, is_headers: bool) -> Any:
    if type(item) not in (list, tuple) or len(item) != 2 or not is_credential_header(item[0]):
        return mask_value(item)
    if not is_headers and is_ordinary_data(*item, is_pair=True):
        return item
    return coerce_collection(item, (item[0], _mask_entry(*item, is_headers=True)))


def _mask_entry(name: Any, value: Any, *, is_headers: bool) -> Any:
    if type(value) not in (str, bytes, list, tuple) or not value or not is_credential_header(name):
        return mask_value(value, name)
    if isinstance(value, (list, tuple)):  # A header can have several values.
        return coerce_collection(value, (_mask_entry(name, item, is_headers=is_headers) for item in value))
    if not is_headers and is_ordinary_data(name, value):
        return mask_value(value)
    return MASK if isinstance(value, str) else MASK.encode()
