"""The defaults of Pydantic models: storing them for ``JsonCodec(store_defaults=True)``, and warning without that.

A model's JSON has no metadata, so every written field arrives as set, and the receiver computes every other one. A
*generated* default comes from a ``default_factory``, which may return another value there.

To write an unset field, this module marks it as set in a copy of the model. Unlike ``model_dump(include=...)``, that
also works inside sets and with the model's own serializers.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping, Set
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, get_args, get_origin

from tq.app.serialization.json_values import SCALARS, ConversionError
from tq.app.serialization.nested_values import COLLECTIONS, children_of, replace_children
from tq.app.serialization.pydantic_models import is_model, is_tag, tag_fields
from tq.app.serialization.roundtrip import field_names, find_difference
from tq.util.warn_once import OnceLogger

_CHANGED_MODELS: Final = OnceLogger()


def iter_models(value: Any) -> Iterator[Any]:
    """Yield the models in a value, at any depth. The value may contain itself."""
    seen, pending = {}, [value]
    while pending:
        value = pending.pop()
        if value.__class__ not in SCALARS and id(value) not in seen:
            seen[id(value)] = value  # Holding the value keeps its `id` unique.
            if is_model(value.__class__):
                yield value
            pending += children_of(value)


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


def dump_with_defaults(model: Any, dump_set_fields: Callable[[Any], Any]) -> Any:
    """Return a model's JSON with the set fields, the generated defaults and the fields that reading it back needs.

    ``dump_set_fields`` receives a copy of the model, and raises ``ConversionError`` if its JSON does not read back.
    """
    try:
        return dump_set_fields(_mark_set(frozenset(), model))
    except ConversionError as error:
        failure = error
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


def _mark_set(written: Set[_Candidate], value: Any) -> Any:
    """Return a copy of a value in whose models the generated defaults and the fields in ``written`` count as set."""
    if value.__class__ in SCALARS:
        return value
    marked = replace_children(value, partial(_mark_set, written))
    if not is_model(value.__class__):
        return marked
    update = {
        name: vars(marked)[name]
        for name, field, item in _unset(value)
        if _is_generated(field, item) or (written and _to_candidate(value, name, field, item) in written)
    }
    return marked.model_copy(update=update) if update else marked


def mark_tags(value: Any) -> Any:
    """Return a copy of a value in whose models the tags count as set, so that they are written."""
    if value.__class__ in SCALARS:
        return value
    marked = replace_children(value, mark_tags)
    if not is_model(value.__class__):
        return marked
    tags = tag_fields(value.__class__)
    update = {name: item for name, _field, item in _unset(value) if name in tags and item == tags[name]}
    return marked.model_copy(update=update) if update else marked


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
    return field.default_factory is not None and not (isinstance(value, (*COLLECTIONS, Mapping)) and not value)


# ---- Warning -----------------------------------------------------------------------------------------


class DefaultsCheck:
    """Warns if an instance of one model class, which is sent without ``store_defaults``, can arrive changed."""

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def check_left_out(self, restored: Any) -> None:
        """Check the model that was read back from the set fields."""
        for model in iter_models(restored) if self._may_generate else ():
            for name, field, value in _unset(model):
                if _is_generated(field, value):
                    _warn(model, name, "is not sent, so the receiver and every replay call its default factory again")

    def check_written(self, original: Any) -> None:
        """Check a model of which all fields had to be written."""
        for model in iter_models(original):
            for name, field, _value in _unset(model):
                if field.default is None:
                    _warn(model, name, "is unset, but arrives as set to None, which can erase data in a partial update")

    @cached_property
    def _may_generate(self) -> bool:
        """Whether an instance can contain a generated default. Other instances need not be searched."""
        seen: set[type] = set()
        pending: list[Any] = [self._cls]
        while pending:
            hint = pending.pop()
            cls = get_origin(hint) or hint
            if is_model(cls):
                fields = () if cls in seen else cls.model_fields.values()
                seen.add(cls)
                if any(field.default_factory not in (None, dict, *COLLECTIONS) for field in fields):
                    return True
                pending += [field.annotation for field in fields]
            elif _hides_types(cls):
                return True
            pending += get_args(hint)
        return False


def _hides_types(cls: Any) -> bool:
    """Return whether a hint contains types that are not among its arguments, as a dataclass or an alias does."""
    if isinstance(cls, type):
        return field_names(cls) is not None or (issubclass(cls, (dict, tuple)) and cls not in (dict, tuple))
    return any(hasattr(cls, name) for name in ("__value__", "__supertype__", "__forward_arg__", "__bound__"))


def _warn(model: Any, name: str, problem: str) -> None:
    _CHANGED_MODELS.warn(
        model.__class__,
        "The field %s.%s %s. Use `App(codec=JsonCodec(store_defaults=True))` to prevent that, or pass "
        "`store_defaults=False` to accept it.",
        type(model).__name__,
        name,
        problem,
    )
