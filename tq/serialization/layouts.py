"""What the functions that visit every part of a value need to know about its class, decided once per class."""

from collections import deque
from collections.abc import Mapping
from typing import Any, Final

import attrs

from tq.serialization.pydantic_models import is_model, tag_fields
from tq.serialization.roundtrip import field_names

CLASSES_MAX: Final = 2_048  # An application can create classes at run time.
COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


@attrs.frozen(kw_only=True)
class Layout:
    """The structure of a class's instances.

    Attributes:
        is_model: Whether the class is a Pydantic model.
        fields: The fields of a model, dataclass or attrs class, unless it is also a collection.
        stores_fields: Whether a model's fields are certain to be the items of its ``__dict__``.
        generated: The serialized fields of a model that have a ``default_factory``.
        tags: The value of each serialized field of a model whose type is a ``Literal`` with one value.
    """

    is_model: bool = False
    fields: tuple[str, ...] = ()
    stores_fields: bool = False
    generated: tuple[str, ...] = ()
    tags: Mapping[str, Any] = attrs.field(factory=dict)


class _Layouts(dict[type, Layout]):
    def __missing__(self, cls: type) -> Layout:
        if len(self) >= CLASSES_MAX:
            self.clear()
            LEAVES.clear()
        layout = self[cls] = _find_layout(cls)
        if not layout.fields and not layout.is_model and not issubclass(cls, (*COLLECTIONS, Mapping)):
            LEAVES.add(cls)
        return layout


LAYOUTS: Final = _Layouts()
LEAVES: Final[set[type]] = set()
"""The classes in ``LAYOUTS`` whose instances contain no other values."""


def _find_layout(cls: Any) -> Layout:
    is_collection = issubclass(cls, (*COLLECTIONS, Mapping))
    if not is_model(cls):
        return Layout(fields=() if is_collection else tuple(field_names(cls) or ()))
    fields = cls.model_fields
    members = {name for base in cls.__mro__[:-1] for name in vars(base)}
    has_accessors = "__getattribute__" in members or not members.isdisjoint(fields)
    return Layout(
        is_model=True,
        fields=() if is_collection else tuple(fields),
        stores_fields=not (is_collection or has_accessors or field_names(cls) is not None),
        generated=tuple(
            name for name, field in fields.items() if field.default_factory is not None and not field.exclude
        ),
        tags=tag_fields(cls),
    )
