"""The objects and classes that replace those parts of a step's error that cannot be rebuilt."""

import copy
import re
from abc import ABCMeta
from functools import lru_cache
from types import prepare_class
from typing import Any, Final, NoReturn

from tq.errors import RemoteError
from tq.serialization.nested_values import COLLECTIONS
from tq.serialization.roundtrip import ErrorStandIn

CLASSES_MAX: Final = 1_024
_MESSAGE: Final = "_tq_message"
_SHOWN: Final = "_tq_shown"


TRUTH_VALUE: Final = "_is_true"  # The stored attribute of a placeholder that has the result of `bool(original)`.


class NotStored:
    """Replaces an attribute of a replayed error whose value could not be serialized. It can be printed."""

    def __init__(
        self, label: str, text: str, shown: str | None = None, attributes: dict[str, Any] | None = None
    ) -> None:
        """``label`` names the attribute, such as ``HTTPError.response``, and ``text`` is its value's stored text.

        ``shown`` is the value's ``repr`` if that differs, and ``attributes`` are its stored attributes.
        """
        vars(self).update(attributes or {})
        self._is_partial = bool(attributes)
        self._shown = text if shown is None else shown
        self._label = label
        self._text = text

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return self._shown

    def _reject(self, *_args: object) -> NoReturn:
        """Raise ``NotStoredError``. This also implements operations such as indexing and iterating the placeholder."""
        self._reject_part("")

    def _reject_part(self, suffix: str) -> NoReturn:
        raise NotStoredError(
            f"`{self._label}{suffix}` was not stored with the step's error, "
            "because its value cannot be serialized. Read it inside the step, "
            "and return the data or raise an error with serializable attributes."
        )

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Libraries test for optional private attributes, and need only the plain error.
            raise AttributeError(name)
        self._reject_part(f".{name}" if self._is_partial else "")

    def __bool__(self) -> bool:
        return bool(vars(self)[TRUTH_VALUE]) if TRUTH_VALUE in vars(self) else self._reject()

    __call__ = __contains__ = __getitem__ = __iter__ = __len__ = _reject


class NotStoredError(AttributeError):
    """The function used an attribute of a step's error that could not be stored."""

    __module__ = "tq.app.durable.serialization"  # Task errors and step records store this path.


class NotStoredItem(NotStored):
    """A placeholder inside a container. Comparing it raises, because the original may have been equal."""

    def __eq__(self, other: object) -> bool:
        return other is self or self._reject()

    __hash__ = NotStored.__hash__


class Fields(dict[str, Any]):
    """The fields of a response's object, which can be read as items or attributes. It prints like that object."""

    def __init__(self, text: str, shown: str, fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self._text = text
        self._shown = shown

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise NotStoredError(
                f"`{name}` is not among the fields that were stored with the step's error. If it is a method, call it "
                "inside the step."
            )
        return self[name]

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return self._shown


class Headers(dict[str, Any]):
    """HTTP headers, whose names are case-insensitive."""

    def __getitem__(self, name: str) -> Any:
        return super().__getitem__(self._spelling_of(name))

    def __setitem__(self, name: str, value: Any) -> None:
        if (previous := self._spelling_of(name)) != name:  # As in requests, the entry takes the new spelling in place.
            entries = [(name if key == previous else key, item) for key, item in self.items()]
            self.clear()
            super().update(entries)
        super().__setitem__(name, value)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(self._spelling_of(name))

    def __contains__(self, name: object) -> bool:
        return super().__contains__(self._spelling_of(name))

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(self._spelling_of(name), default)

    def pop(self, name: str, *default: Any) -> Any:
        return super().pop(self._spelling_of(name), *default)

    def setdefault(self, name: str, default: Any = None) -> Any:
        return super().setdefault(self._spelling_of(name), default)

    def update(self, *args: Any, **kwargs: Any) -> None:
        for name, value in dict(*args, **kwargs).items():
            self[name] = value

    def copy(self) -> Headers:
        return copy.copy(self)

    def _spelling_of(self, name: Any) -> Any:
        return next((key for key in self if key.lower() == str(name).lower()), name)


class MessageHeaders(Headers):
    """The headers of urllib's ``HTTPError``, for which reading or deleting an absent header is no error."""

    def __missing__(self, name: str) -> None:
        return None

    def __delitem__(self, name: str) -> None:
        self.pop(name, None)


class SomeHeaders(NotStored):
    """The stored headers of an HTTP response. Looking up another header raises, because it may have been present."""

    def __init__(self, label: str, values: dict[str, str | None]) -> None:
        super().__init__(label, str({name: value for name, value in values.items() if value is not None}))
        self._values = values

    def get(self, name: str, default: Any = None) -> Any:
        if name.lower() not in self._values:
            self._reject_part(f"[{name!r}]")
        value = self._values[name.lower()]
        return default if value is None else value

    def __contains__(self, name: str) -> bool:  # type: ignore[override]  # The base class's method always raises.
        return self.get(name) is not None

    def __getitem__(self, name: str) -> Any:  # type: ignore[override]  # The base class's method always raises.
        if name not in self:
            raise KeyError(name)
        return self.get(name)


def with_text(container: Any, text: str) -> Any:
    """Return an equal container that prints as ``text``. An instance of the user's class is returned as it is."""
    cls: Any = type(container)
    if cls not in (dict, Headers, *COLLECTIONS):
        return container
    # Copying and pickling give an ordinary container.
    members = {"__repr__": lambda _this: text, "__reduce_ex__": lambda this, _protocol: (cls, (cls(this),))}
    return type(cls.__name__, (cls,), members)(container)


@lru_cache(maxsize=CLASSES_MAX)
def remote_class(class_path: str, bases: tuple[type, ...]) -> Any:
    """Return a subclass of ``RemoteError`` and ``bases`` that is named like the missing class at ``class_path``."""
    module, _colon, qualname = class_path.partition(":")
    members = {
        # The stored message of a group can be that of its only member.
        "__str__": BaseExceptionGroup.__str__ if BaseExceptionGroup in bases else lambda error: error.message,
        "__repr__": BaseException.__repr__,
        # A base class may have read-only properties with the names of `RemoteError`'s attributes.
        **dict.fromkeys(("type", "message", "traceback")),
    }
    # `RemoteError` comes last, so that a built-in base such as `OSError` allocates the instances.
    members |= {name: vars(RemoteError)[name] for name in ("__reduce__", "__eq__", "__hash__")}
    return _create_class(module, qualname, (*bases, RemoteError), members)


def override(error: Any, attributes: dict[str, Any], message: str | None = None, shown: str | None = None) -> None:
    """Move an error to a subclass in which read-only attributes have these values, and ``str`` returns ``message``.

    ``repr`` then returns ``shown``, which defaults to the class name with the message.
    """
    if shown is not None:
        attributes = {**attributes, _SHOWN: shown}
    if message is not None:
        attributes = {**attributes, _MESSAGE: message}
    object.__setattr__(error, "__class__", _overriding_class(error.__class__, tuple(attributes)))
    vars(error).update(attributes)


@lru_cache(maxsize=CLASSES_MAX)
def _overriding_class(cls: Any, names: tuple[str, ...]) -> type:
    """Return a subclass that equals ``cls``, so that a lookup such as ``HANDLERS[type(error)]`` still works."""
    members: dict[str, Any] = dict.fromkeys(names)  # These hide the descriptors of `cls`.
    if _MESSAGE in names:
        # An instance that the user's code creates from this class has no stored message.
        members["__str__"] = lambda error: vars(error)[_MESSAGE] if _MESSAGE in vars(error) else cls.__str__(error)
        members["__repr__"] = lambda error: vars(error).get(_SHOWN) or f"{cls.__name__}({str(error)!r})"
    equality = {"__eq__": lambda this, other: other is this or cls == other, "__hash__": lambda _this: hash(cls)}
    return _create_class(cls.__module__, cls.__qualname__, (cls,), members, **equality)


def _create_class(module: str, qualname: str, bases: tuple[type, ...], members: dict[str, Any], **methods: Any) -> type:
    """Create a class without running the hooks of its bases or their metaclass. ``methods`` extend that metaclass."""
    members |= {"__module__": module, "__qualname__": qualname, "__slots__": ()}
    name = class_name(qualname)
    metaclass: Any = prepare_class(name, bases)[0]
    if methods or metaclass is not type:
        standard = ABCMeta if issubclass(metaclass, ABCMeta) else type
        metaclass = type(
            "StandInType", (metaclass,), {"__new__": standard.__new__, "__init__": type.__init__, **methods}
        )
    if not issubclass(bases[0], ErrorStandIn):  # A stand-in can be replaced in its turn.
        bases = (ErrorStandIn, *bases)
    created: type = metaclass(name, bases, members)
    return created


def class_name(class_path: str) -> str:
    return re.split("[:.]", class_path)[-1]
