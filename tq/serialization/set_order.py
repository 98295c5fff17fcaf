"""Sorts the sets in Pydantic models, so that equal models have equal JSON wherever tq compares or hashes them.

Pydantic writes a set in iteration order, which depends on the order of insertion and on the items' hashes. A set is
*seeded* if those hashes depend on the process's hash seed, as those of strings do.

A model is written from a copy whose sets iterate in sorted order. Sorting the JSON instead would require knowing which
of its parts are sets, and aliases and custom serializers hide that. Step keys depend on the order, so it cannot change.
"""

import datetime
import enum
import ipaddress
import os
import pathlib
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar, Token
from typing import Any, Final, NamedTuple

import attrs

from tq.serialization.layouts import LAYOUTS, LEAVES
from tq.serialization.library_values import coerce_fields
from tq.serialization.nested_values import children_of, replace_children

IS_SEED_FIXED: Final = not sys.flags.ignore_environment and os.environ.get("PYTHONHASHSEED", "") not in ("", "random")
_SEEDED_HASHES: Final[list[object]] = [cls.__hash__ for cls in (str, bytes, enum.Enum, datetime.date, pathlib.PurePath)]
_SEEDED_UNLESS_AWARE: Final[list[object]] = [datetime.time.__hash__, datetime.datetime.__hash__]
_SET_ITERATORS: Final = (set.__iter__, frozenset.__iter__)  # A subclass may have an order of its own.


class SetOrder(enum.Enum):
    """The direction of seeded sets and of other sets, where 0 keeps the iteration order.

    The reversed orders reveal whether a hash depends on such sets.
    """

    UNCHANGED = (0, 0)
    SORTED = (1, 1)
    SEEDED_SORTED = (1, 0)
    SEEDED_REVERSED = (-1, 1)
    REVERSED = (-1, -1)


class _ModelCopy(NamedTuple):
    """A model's copy with ordered sets. ``is_faithful`` means that the unsorted copy is written as ``data`` too."""

    model: Any  # This reference keeps the model's `id` unique.
    data: Any
    copy: Any
    sets: list[_Ordered]
    is_faithful: bool


class ReadBack(NamedTuple):
    """A model's JSON form, which ``dump`` has written and which was verified to read back as ``restored``."""

    model: Any
    dump: Callable[[Any], Any]
    data: Any
    restored: Any
    exclude_unset: bool


@attrs.define
class ModelCache:
    """The work that several ``ordering_sets`` blocks share if they write the same models in different orders.

    The keys contain a model's ``id``. An entry is valid only if the model is still written as its ``data``, because a
    custom codec may reuse one model for different values.
    """

    copies: dict[int, _ModelCopy] = attrs.field(factory=dict)
    read_backs: dict[tuple[object, int], ReadBack] = attrs.field(factory=dict)  # By converter and model.


@attrs.define
class Ordering:
    """The state of an ``ordering_sets`` block. ``has_sets`` means that it has written a model with a set to order."""

    order: SetOrder
    cache: ModelCache | None = None
    has_sets: bool = False
    has_seeded_sets: bool = False  # This and the next field stay False with `SetOrder.UNCHANGED`.
    has_other_sets: bool = False  # It has written a set of several items that is not seeded.
    _token: Token[Ordering | None] = attrs.field(init=False)

    def __enter__(self) -> Ordering:  # Every step call gets here, and `contextmanager` is several times slower.
        self._token = _ORDERING.set(self)
        return self

    def __exit__(self, *_error: object) -> None:
        _ORDERING.reset(self._token)


_ORDERING: Final[ContextVar[Ordering | None]] = ContextVar("tq_set_ordering", default=None)


def ordering_sets(order: SetOrder, cache: ModelCache | None = None) -> Ordering:
    """Set the order in which every ``JsonCodec`` writes the sets of models, including one inside a custom codec."""
    return Ordering(order, cache)


def sorting_random_sets() -> Ordering:
    """Sort only the sets whose order no other process would repeat. Other bytes must equal those of older releases."""
    return Ordering(SetOrder.UNCHANGED if IS_SEED_FIXED else SetOrder.SEEDED_SORTED)


def current_set_order() -> SetOrder:
    ordering = _ORDERING.get()
    return SetOrder.UNCHANGED if ordering is None else ordering.order


def current_model_cache() -> ModelCache | None:
    ordering = _ORDERING.get()
    return None if ordering is None else ordering.cache


def reorder_json(model: Any, data: Any, dump: Callable[[Any], Any]) -> Any:
    """Return ``data``, which ``dump`` has written for a model, with the model's sets in the current order."""
    ordering = _ORDERING.get()
    if ordering is None:
        return data
    copies = {} if ordering.cache is None else ordering.cache.copies
    if (known := copies.get(id(model))) is not None and known.data != data:
        known = None
    if known is None and not _has_set(model):
        return data
    ordering.has_sets = True
    if ordering.order is SetOrder.UNCHANGED:
        return data
    try:
        if known is None:
            sets: list[_Ordered] = []
            copy = _copy_with_ordered_sets(model, sets)
            # A serializer may depend on a set's class. Unlike `==`, `repr` finds NaN equal to itself.
            known = copies[id(model)] = _ModelCopy(model, data, copy, sets, repr(dump(copy)) == repr(data))
        if not known.is_faithful:
            return data
        _arrange(known.sets, ordering.order)
        return dump(known.copy)
    except Exception:  # noqa: BLE001  # A user's class or serializer may reject the copy, although the model is valid.
        return data


def order_sets(value: Any, order: SetOrder) -> Any:
    """Return a copy of a value whose sets iterate in that order, at any depth. The copy is only fit for serializing."""
    sets: list[_Ordered] = []
    copy = _copy_with_ordered_sets(value, sets)
    if order is not SetOrder.UNCHANGED:
        _arrange(sets, order)
    return copy


def _copy_with_ordered_sets(root: Any, sets: list[_Ordered]) -> Any:
    """Return a copy of a value in which every set is an ``_Ordered``, and add those to ``sets``."""

    def copy(value: Any) -> Any:
        if value.__class__ in LEAVES:
            return value
        if _is_set(value):
            ordered = _OrderedSet(value) if isinstance(value, set) else _OrderedFrozenSet(value)
            ordered.originals = list(value)
            classes = set(map(type, value))
            ordered.is_uniform = len(classes) == 1 and _is_leaf(*classes)
            ordered.copies = ordered.originals if ordered.is_uniform else list(map(copy, value))
            ordered.ordered_items = ordered.copies
            sets.append(ordered)
            return ordered
        layout = LAYOUTS[value.__class__]
        if layout.stores_fields:  # This is a faster form of `replace_children` for ordinary models.
            fields = vars(value)
            value = coerce_fields(value, {name: copy(fields[name]) for name in layout.fields if name in fields})
        else:
            value = replace_children(value, copy)
        if layout.is_model and value.__pydantic_extra__:
            return coerce_fields(value, {"__pydantic_extra__": copy(value.__pydantic_extra__)})
        return value

    return copy(root)


def _arrange(sets: list[_Ordered], order: SetOrder) -> None:
    ordering = _ORDERING.get()
    seeded_direction, other_direction = order.value
    for ordered in sets:
        # The other orders compute step keys, which must stay the same as in earlier releases.
        is_seeded = ordered.is_seeded(_has_seeded_hash if order is SetOrder.SEEDED_SORTED else _is_seeded_in_keys)
        if ordering is not None and is_seeded:
            ordering.has_seeded_sets = True
        elif ordering is not None and len(ordered.copies) > 1:
            ordering.has_other_sets = True
        direction = seeded_direction if is_seeded else other_direction
        ordered.ordered_items = ordered.sort()[::direction] if direction else ordered.copies


class _Ordered:
    """A set that iterates over ``ordered_items``, which is a permutation of ``copies``."""

    originals: list[Any]  # The items in their original order.
    copies: list[Any]  # The same items, in which nested sets are ordered too.
    ordered_items: list[Any]
    is_uniform: bool  # The items have one class and no parts, so they need not be examined individually.

    def is_seeded(self, is_seeded_scalar: Callable[[Any], bool]) -> bool:
        if self.is_uniform:
            return any(map(is_seeded_scalar, self.originals))
        return any(_is_seeded(item, is_seeded_scalar) for item in self.originals)

    def sort(self) -> list[Any]:
        if self.is_uniform:
            return sorted(self.copies, key=str)
        pairs = zip(self.originals, self.copies, strict=True)
        return [copy for _original, copy in sorted(pairs, key=lambda pair: _sort_key(pair[0]))]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.ordered_items)

    def __repr__(self) -> str:
        items = "{" + ", ".join(map(repr, self)) + "}" if self.ordered_items else ""
        return f"frozenset({items})" if isinstance(self, frozenset) else items or "set()"


class _OrderedSet(_Ordered, set[Any]):
    pass


class _OrderedFrozenSet(_Ordered, frozenset[Any]):
    pass


def _is_leaf(cls: type) -> bool:
    return not LAYOUTS[cls].fields and cls in LEAVES  # The lookup adds a new class to `LEAVES`.


def _is_set(value: Any) -> bool:
    return isinstance(value, (set, frozenset)) and type(value).__iter__ in _SET_ITERATORS


def _has_set(root: Any) -> bool:
    """Return whether a value contains a set of several items. The value may contain itself."""
    seen, pending = set(), [root]
    for value in pending:  # The list keeps each value alive, and its `id` unique.
        cls = value.__class__
        if cls in LEAVES or id(value) in seen:
            continue
        seen.add(id(value))
        if LAYOUTS[cls].is_model:
            pending += value.__dict__.values()
            pending.append(value.__pydantic_extra__)
        elif _is_set(value) and len(value) > 1:
            return True
        else:
            pending += children_of(value)
    return False


def _sort_key(item: Any) -> tuple[str, list[Any], str]:
    """Return a key that orders items of any types in the same way in every process."""
    if item.__class__ in LEAVES:
        return str(item), [], type(item).__name__
    parts = [] if isinstance(item, enum.Enum) else [_sort_key(child) for child in children_of(item)]
    return "" if parts else str(item), sorted(parts) if _is_set(item) else parts, type(item).__name__


def _is_seeded_in_keys(item: Any) -> bool:
    return type(item).__hash__ in _SEEDED_HASHES


def _has_seeded_hash(item: Any) -> bool:
    hash_function: object = type(item).__hash__
    if hash_function in _SEEDED_UNLESS_AWARE:
        return item.utcoffset() is None
    if hash_function is ipaddress.IPv6Address.__hash__:
        return item.scope_id is not None
    return hash_function is ipaddress.IPv4Address.__hash__ or _is_seeded_in_keys(item)


def _is_seeded(item: Any, is_seeded_scalar: Callable[[Any], bool]) -> bool:
    """Return True only if an item's hash depends on the hash seed."""
    if is_seeded_scalar(item):
        return True
    if item.__class__ in LEAVES:
        return False
    try:  # A class may hash only some of its fields.
        blanked = replace_children(item, lambda child: "\0" if _is_seeded(child, is_seeded_scalar) else child)
        return hash(item) != hash(blanked)
    except Exception:  # noqa: BLE001  # A user's `__hash__` may need the replaced field.
        return False
