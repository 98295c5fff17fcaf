"""Stores the generated defaults of Pydantic models.

A model's JSON has no metadata, so every written field arrives as set, and the receiver computes every other one. A
*generated* default comes from a ``default_factory``, which may return another value there.

To write an unset field, this module marks it as set in a copy of the model. Unlike ``model_dump(include=...)``, that
also works inside sets and with the model's own serializers.
"""

import enum
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from itertools import chain, repeat
from typing import Any, NamedTuple

from tq.serialization.json_values import ConversionError
from tq.serialization.layouts import COLLECTIONS, LAYOUTS, LEAVES, Layout
from tq.serialization.library_values import coerce_fields
from tq.serialization.nested_values import children_of, replace_children
from tq.serialization.pydantic_models import is_tag
from tq.serialization.roundtrip import find_difference


def iter_models(value: Any) -> Iterator[Any]:
    """Yield the models in a value, at any depth. The value may contain itself."""
    seen, pending = {}, [value]
    while pending:
        value = pending.pop()
        if value.__class__ not in LEAVES and id(value) not in seen:
            seen[id(value)] = value  # Holding the value keeps its `id` unique.
            if LAYOUTS[value.__class__].is_model:
                yield value
            pending += children_of(value)


def iter_omitted_defaults(value: Any) -> Iterator[tuple[Any, str, Any, bool]]:
    """Yield the model, name and value of each unset field in a value's models, and whether a factory generated it."""
    for model in iter_models(value):
        for name, field, default in _unset(model):
            yield model, name, default, _is_generated(field, default)


# ---- Storing -----------------------------------------------------------------------------------------


class _Need(enum.IntEnum):
    """How likely it is that a model cannot be read back without one of its unset fields."""

    LIKELY = 0  # The field can select a union's member, or its default was changed in place.
    POSSIBLE = 1
    UNLIKELY = 2  # The value is None, which would erase data in a partial update.


class _Candidate(NamedTuple):
    """An unset field that may have to be written. ``cls`` is None for a tag, which all members of a union share."""

    need: _Need
    cls: type | None
    name: str


def dump_with_defaults[T](model: Any, dump_set_fields: Callable[[Any], T], *, with_tags: bool) -> T:
    """Return a model's JSON with the set fields, the generated defaults and the fields that reading it back needs.

    ``dump_set_fields`` receives a copy of the model, and raises ``ConversionError`` if its JSON does not read back.
    """
    try:
        return dump_set_fields(mark_generated(model, with_tags=with_tags))
    except ConversionError as error:
        failure = error
    if with_tags:
        model = mark_tags(model)
    candidates = dict.fromkeys(_to_candidate(each, *field) for each in iter_models(model) for field in _unset(each))
    for need in sorted({candidate.need for candidate in candidates}):
        written = {candidate for candidate in candidates if candidate.need <= need}
        try:
            data = dump_set_fields(_mark_set(written, model))
        except ConversionError as error:
            failure = error if need is _Need.LIKELY else failure
            continue
        for candidate in candidates:
            if candidate in written and len(written) > 1:
                try:
                    data = dump_set_fields(_mark_set(written - {candidate}, model))
                except ConversionError:
                    continue
                written.remove(candidate)
        return data
    raise failure


def mark_generated(value: Any, *, with_tags: bool) -> Any:
    """Return a copy of a value in whose models the generated defaults, and optionally the tags, count as set."""
    return _mark(_select_generated_and_tags if with_tags else _select_generated, value)


def mark_tags(value: Any) -> Any:
    """Return a copy of a value in whose models the tags count as set, so that they are written."""
    return _mark(_select_tags, value)


def _mark_set(written: Set[_Candidate], value: Any) -> Any:
    """Return a copy of a value in whose models the generated defaults and the fields in ``written`` count as set."""

    def select(model: Any, layout: Layout) -> list[str]:
        needed = [name for name, field, item in _unset(model) if _to_candidate(model, name, field, item) in written]
        return _select_generated(model, layout) + needed

    return _mark(select, value, visits_all=True)


def _mark(select: Callable[[Any, Layout], list[str]], value: Any, visits_all: bool = False) -> Any:
    """Return a copy in whose models the selected fields count as set, or ``value`` itself if there are none.

    ``select`` is called for the models that can have a generated default or a tag, or for all with ``visits_all``.
    """
    layout = LAYOUTS[value.__class__]
    if layout.stores_fields:
        values, marked = value.__dict__, value
        changed = {}
        for name in layout.fields:
            item = values.get(name)
            if item.__class__ not in LEAVES and (child := _mark(select, item, visits_all)) is not item:
                changed[name] = child
        if changed:
            marked = coerce_fields(value, changed)
    elif value.__class__ in LEAVES or (not visits_all and _needs_no_mark(select, value)):
        return value
    else:
        marked = replace_children(value, lambda child: _mark(select, child, visits_all))
    if (layout.generated or layout.tags or (visits_all and layout.is_model)) and (names := select(value, layout)):
        values = vars(marked)
        return marked.model_copy(update={name: values[name] for name in names})
    return marked


def _needs_no_mark(select: Callable[[Any, Layout], list[str]], collection: Any) -> bool:
    """Return True only for a list or dict in which ``select`` finds no field, at any depth.

    The values of one class are examined together, so that the loops run in C. The collection may contain itself.
    """
    if collection.__class__ not in (list, dict):
        return False
    columns = [list(collection.values()) if isinstance(collection, dict) else collection]
    if LEAVES.issuperset(map(type, columns[0])):
        return True
    seen: set[int] = set()
    for column in columns:  # The list grows during the loop, and keeps each `id` unique.
        for cls in set(map(type, column)) - LEAVES:
            layout = LAYOUTS[cls]
            if cls in LEAVES:
                continue
            by_id = {id(value): value for value in column if type(value) is cls and id(value) not in seen}
            seen.update(by_id)
            values: Collection[Any] = by_id.values()
            if cls is list or cls is tuple or cls is dict:
                columns.append(list(chain.from_iterable(map(dict.values, values) if cls is dict else values)))
            elif not layout.stores_fields:
                return False
            else:
                names = {*layout.generated, *layout.tags}
                if any(select(model, layout) for model in values if not names <= model.__pydantic_fields_set__):
                    return False
                fields: list[Any] = list(map(vars, values))
                columns += [list(map(dict.get, fields, repeat(name))) for name in layout.fields]
    return True


def _select_generated(model: Any, layout: Layout) -> list[str]:
    values, set_names = vars(model), model.model_fields_set
    return [
        name for name in layout.generated if name not in set_names and name in values and not _is_empty(values[name])
    ]


def _select_tags(model: Any, layout: Layout) -> list[str]:
    values, set_names = vars(model), model.model_fields_set
    return [
        name for name, tag in layout.tags.items() if name not in set_names and name in values and values[name] == tag
    ]


def _select_generated_and_tags(model: Any, layout: Layout) -> list[str]:
    return _select_generated(model, layout) + _select_tags(model, layout)


def _to_candidate(model: Any, name: str, field: Any, value: Any) -> _Candidate:
    if is_tag(field):
        return _Candidate(_Need.LIKELY, None, name)
    if field.default_factory is None and find_difference(field.default, value) is not None:
        return _Candidate(_Need.LIKELY, type(model), name)
    return _Candidate(_Need.UNLIKELY if value is None else _Need.POSSIBLE, type(model), name)


def _unset(model: Any) -> list[tuple[str, Any, Any]]:
    """Return the name, declaration and value of each unset field that the model allows to be serialized."""
    values, set_names = vars(model), model.model_fields_set
    return [
        (name, field, values[name])
        for name, field in type(model).model_fields.items()
        if name not in set_names and name in values and not field.exclude
    ]


def _is_generated(field: Any, value: Any) -> bool:
    return field.default_factory is not None and not _is_empty(value)


def _is_empty(value: Any) -> bool:
    return value.__class__ not in LEAVES and isinstance(value, (*COLLECTIONS, Mapping)) and not value
