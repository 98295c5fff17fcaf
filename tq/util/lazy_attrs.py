"""``attrs.frozen`` for large families of classes, of which a process uses only a few.

attrs compiles each class's methods at import, which took a third of the time that a script needs to submit a task.
``lazy_frozen`` postpones that until one of them is first looked up. The class gets no ``__slots__``.
"""

import types
from typing import TYPE_CHECKING, Any, Final

import attrs

_GENERATED: Final = (
    *("__init__", "__repr__", "__eq__", "__hash__", "__setattr__", "__delattr__", "__replace__"),
    *("__match_args__", "__attrs_attrs__"),
)
_FIELD: Final[type] = type(attrs.field())


class _Placeholder:
    """Stands in for one of the attributes that attrs generates.

    attrs works on a copy of the class, and each attribute is then replaced in one step. Two threads, or a thread and a
    signal handler, can therefore do that at the same time without a lock. ``__init_subclass__`` also sees the copies.
    """

    def __init__(self, cls: type, namespace: dict[str, Any], name: str) -> None:
        self._cls, self._namespace, self._name = cls, namespace, name

    def __get__(self, instance: object, owner: type) -> Any:
        cls, namespace = self._cls, self._namespace
        copy = types.new_class(cls.__name__, types.get_original_bases(cls), {}, lambda body: body.update(namespace))
        generated = vars(attrs.frozen(copy, slots=False))
        for name in _GENERATED:
            if name not in namespace:
                setattr(cls, name, generated[name])
        value = generated[self._name]
        return value.__get__(instance, owner) if callable(value) else value


def _lazy_frozen[T](cls: type[T]) -> type[T]:
    namespace = {name: value for name, value in vars(cls).items() if name not in ("__dict__", "__weakref__")}
    namespace["__qualname__"] = cls.__qualname__
    for name, annotation in cls.__annotations__.items():
        # Like a slot, this shows the field to ``dir`` and to mocks with a spec. An older pickle that lacks a field
        # reads the class attribute, which must therefore not be the result of ``attrs.field``.
        if (name not in namespace or type(namespace[name]) is _FIELD) and "ClassVar" not in str(annotation):
            setattr(cls, name, None)
    for name in _GENERATED:
        if name not in namespace:
            setattr(cls, name, _Placeholder(cls, namespace, name))
    return cls


if TYPE_CHECKING:
    from attrs import frozen as lazy_frozen  # Type checkers have special support for it.
else:
    lazy_frozen = _lazy_frozen

__all__ = ["lazy_frozen"]
