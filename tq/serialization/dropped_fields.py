"""Finds a field that tq has written and that a worker's Pydantic model ignores, because its version differs.

Others may send surplus fields, so ``JsonCodec`` ends a payload or a result with ``MARK`` if it has a model.
A header would not reach the next task of a chain, and would make a repeated submission conflict with one from an
earlier release. Every JSON parser ignores the mark, and ``duplicates.py`` already compares payloads by their values.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

from tq.serialization.json_values import CONTAINERS, ConversionError
from tq.serialization.layouts import CLASSES_MAX, COLLECTIONS, LAYOUTS
from tq.serialization.pydantic_models import dump_model, has_fixed_fields, is_model, load_model
from tq.util.running_task import CURRENT_CONTEXT, CURRENT_STEP

MARK: Final = b"\t"
_IS_PASSED_ON: Final = ContextVar("tq_is_passed_on", default=False)

Path = tuple[str, ...]
"""The keys that lead to a field, without list indexes."""


class UnknownFieldError(ConversionError):
    """A value has a field that this version of its class lacks."""


@dataclasses.dataclass
class _Check:
    allows_subclasses: bool
    problem: str | None = None


_CHECK: Final[ContextVar[_Check | None]] = ContextVar("tq_dropped_fields", default=None)


def passing_on() -> AbstractContextManager[object]:
    """Treat the values that the block encodes or decodes as results that a task may receive, later or in a replay.

    Other values get no mark, because the brokers compare the bytes of a repeated signal.
    """
    return _IS_PASSED_ON.set(True)


def is_passed_on() -> bool:
    return _IS_PASSED_ON.get()


def is_read_by_task() -> bool:
    """Return whether the result that is being decoded is passed on, or awaited by a task with a step history.

    Any other caller ignores unknown fields.
    """
    has_history = getattr(CURRENT_CONTEXT.get(None), "step_log", None) is not None
    return _IS_PASSED_ON.get() or (has_history and CURRENT_STEP.get() is None)


@contextmanager
def rejecting_dropped_fields(*, allows_subclasses: bool) -> Iterator[None]:
    """Raise ``UnknownFieldError`` at the end of the block if a model that it has read has dropped a field.

    Raising earlier would make a union try its next member. ``allows_subclasses`` accepts the fields of a model's
    subclasses, because a task may take the base class of what the previous task returns.
    """
    with _CHECK.set(check := _Check(allows_subclasses)):
        yield
    if check.problem is not None:
        raise UnknownFieldError(check.problem)


def note_dropped_field(data: Any, model: Any) -> None:
    """Inside ``rejecting_dropped_fields``, check a model against the JSON from which it was read."""
    check = _CHECK.get()
    if check is None or check.problem is not None:
        return
    written: set[Path] | None = None
    for owner, path in _iter_unknown(data, model, (), check, is_lenient=False):
        # A serializer of the worker's own version can write keys that are not fields.
        written = _list_written(model) if written is None else written
        if path not in written:
            check.problem = (
                f"{owner.__name__} has no field {path[-1]!r}, so it would drop that value. Another version of the "
                'code may have sent it. To ignore unknown fields, set `extra="ignore"` in the model\'s `model_config`'
            )
            return


def _iter_unknown(data: Any, value: Any, path: Path, check: _Check, *, is_lenient: bool) -> Iterator[tuple[type, Path]]:
    """Yield the class and the path of each key in ``data`` that has no place in ``value``.

    ``is_lenient`` means that the enclosing model sets ``extra``, which its dataclasses and typed dicts inherit.
    """
    if not _may_have_keys(data):
        return
    cls = value.__class__
    layout = LAYOUTS[cls]
    if layout.is_model and cls.__pydantic_root_model__:
        yield from _iter_unknown(data, value.root, path, check, is_lenient=is_lenient)
    elif isinstance(data, list):
        for each_data, each in zip(data, value if isinstance(value, COLLECTIONS) else (), strict=False):
            yield from _iter_unknown(each_data, each, path, check, is_lenient=is_lenient)
    elif not layout.fields and isinstance(value, Mapping):
        # Keys can be converted or have aliases, so only a mapping that has become shorter has lost any.
        is_complete = len(value) == len(data)
        items = dict(zip(data, value.values(), strict=True)) if is_complete and value.keys() != data.keys() else value
        for key, item in data.items():
            if key in items:
                yield from _iter_unknown(item, items[key], (*path, key), check, is_lenient=is_lenient)
            elif not is_lenient:
                yield cls, (*path, key)
    elif layout.is_model or dataclasses.is_dataclass(cls):
        config = getattr(cls, "model_config", None) if layout.is_model else getattr(cls, "__pydantic_config__", None)
        is_lenient = is_lenient if config is None else config.get("extra") is not None
        names = _names_by_key(cls)
        for key, item in data.items():
            if key in names:
                if item.__class__ in CONTAINERS and _may_have_keys(item):
                    field = getattr(value, names[key], None)
                    yield from _iter_unknown(item, field, (*path, key), check, is_lenient=is_lenient)
            elif is_lenient or (check.allows_subclasses and _is_in_subclass(cls, key)):
                continue
            elif not _is_used(data, key, value):
                yield cls, (*path, key)


def _may_have_keys(data: Any) -> bool:
    return isinstance(data, dict) or (isinstance(data, list) and not CONTAINERS.isdisjoint(map(type, data)))


@lru_cache(maxsize=CLASSES_MAX)
def _names_by_key(cls: Any) -> dict[str, str]:
    """Return the field of a model or dataclass that each JSON key can fill."""
    fields = cls.model_fields if is_model(cls) else getattr(cls, "__pydantic_fields__", cls.__dataclass_fields__)
    names = {name: name for name in fields}
    for name, field in fields.items():
        alias = getattr(field, "validation_alias", None) or getattr(field, "alias", None)
        for choice in getattr(alias, "choices", [alias]):
            if key := getattr(choice, "path", [choice])[0]:
                names[key] = name
    return names


def _is_in_subclass(cls: Any, key: str) -> bool:
    return any(key in _names_by_key(each) or _is_in_subclass(each, key) for each in cls.__subclasses__())


def _is_used(data: dict[str, Any], key: str, value: Any) -> bool:
    """Return whether a model's own validator reads a key, such as the former name of a field."""
    if not is_model(value.__class__) or has_fixed_fields(value.__class__):
        return False
    try:
        return bool(load_model(value.__class__, {name: item for name, item in data.items() if name != key}) != value)
    except ValueError, LookupError:
        return True


def _list_written(model: Any) -> set[Path]:
    paths: set[Path] = set()
    for by_alias in (True, False):
        with suppress(ConversionError):
            paths.update(_iter_paths(dump_model(model, by_alias=by_alias, exclude_unset=False), ()))
    return paths


def _iter_paths(data: Any, path: Path) -> Iterator[Path]:
    if data.__class__ is list:
        for item in data:
            yield from _iter_paths(item, path)
    elif data.__class__ is dict:
        for key, item in data.items():
            yield (*path, key)
            yield from _iter_paths(item, (*path, key))
