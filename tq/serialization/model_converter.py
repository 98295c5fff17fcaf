"""The converter for Pydantic models, which write and read their own JSON."""

import enum
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from itertools import repeat
from typing import Any, Final

from tq.serialization.converters import ClassConverter, check_instance
from tq.serialization.dropped_fields import UnknownFieldError, note_dropped_field
from tq.serialization.json_options import FORCED_OPTIONS, JsonOptions
from tq.serialization.json_values import ConversionError, call_converter
from tq.serialization.model_defaults import dump_with_defaults, mark_generated, mark_tags
from tq.serialization.pydantic_models import dump_model, literal_fields, load_model
from tq.serialization.set_order import ReadBack, current_model_cache, reorder_json
from tq.serialization.tags import untag
from tq.serialization.unchanged import find_change
from tq.util.running_task import is_in_durable_function

IS_READING_BACK: Final = ContextVar("tq_reading_back", default=False)
"""Whether a model is being built only to check which of its fields must be written."""


class PydanticConverter(ClassConverter):
    verifies_round_trip = True

    def __init__(self, cls: type, options: JsonOptions) -> None:
        super().__init__(cls, cls.__name__, tag_unions=options.tag_unions)
        self._options = options

    @property
    def choices(self) -> Mapping[str, Sequence[Any]]:
        return {
            name: [value.value if isinstance(value, enum.Enum) else value for value in values]
            for name, values in literal_fields(self.cls).items()
        }

    def is_named_by(self, data: Any, field: str) -> bool:
        return self.can_read(data) and self.has_received(self.from_json(data), field)  # The field may have an alias.

    def has_received(self, restored: Any, field: str) -> bool:
        # The model's own serializer can omit the field, or write it under a name that is not read.
        return field in restored.model_fields_set

    def to_json(self, value: Any) -> Any:
        return self.round_trip(value)[0]

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        """Verify the models themselves, so that the lists and passive dataclasses around them need not be read back."""
        # A validator may call `now()`. Existing step histories have a reading for each time that it used to run.
        if is_in_durable_function() or FORCED_OPTIONS.get() not in (None, self._options):
            return None
        try:
            return call_converter(self._write_together, values) or call_converter(self._write_each, values)  # type: ignore[no-any-return]
        except ConversionError, RecursionError:
            return None

    def _write_each(self, values: list[Any]) -> list[Any]:
        return list(map(self.to_json, values))

    def _write_together(self, values: list[Any]) -> list[Any] | None:
        """Return the form that ``to_json`` tries first, or None unless all models read back from it."""
        if not self._options.store_defaults or set(map(type, values)) != {self.cls}:
            return None
        dump = partial(dump_model, by_alias=True, exclude_unset=True)
        try:
            marked = mark_generated(values, with_tags=self._tag_unions)
            data = list(map(dump, marked))
            with IS_READING_BACK.set(True):
                if find_change(values, list(map(self.from_json, data))) is not None:
                    return None
        except ConversionError:
            return None
        return list(map(reorder_json, marked, data, repeat(dump), strict=False))

    def round_trip(self, value: Any) -> tuple[Any, Any, None]:
        if value.__class__ is not self.cls:
            check_instance(value, self.cls, self.name)
        if self._tag_unions:
            try:
                return self._write(value, with_tags=True)
            except ConversionError:  # Pydantic cannot read every `Literal` from JSON, such as that of a plain enum.
                pass
        return self._write(value, with_tags=False)

    def _write(self, value: Any, *, with_tags: bool) -> tuple[Any, Any, None]:
        if self._options.store_defaults:
            dump = partial(self._dump, value, exclude_unset_choices=(True,))
            data, restored, _ = dump_with_defaults(value, dump, with_tags=with_tags)
            return data, restored, None
        if with_tags:
            value = mark_tags(value)
        data, restored, _ = self._dump(value, value, (True, False))
        return data, restored, None

    def _dump(self, expected: Any, model: Any, exclude_unset_choices: tuple[bool, ...]) -> tuple[Any, Any, bool]:
        """Find the first JSON form of ``model`` that reads back as ``expected``, or raise the last problem found.

        Returns that form, the model that was read back, and the choice for ``exclude_unset``.
        """
        # Step keys need the same model in several orders, and reading it back is the costly part.
        cache, key = current_model_cache() if expected is model else None, (self, id(model))
        known = None if cache is None else cache.read_backs.get(key)
        if known is not None and known.exclude_unset in exclude_unset_choices and known.dump(model) == known.data:
            return reorder_json(model, known.data, known.dump), known.restored, known.exclude_unset
        problem = None
        for exclude_unset in exclude_unset_choices:
            for by_alias in (True, False):  # A model may use different aliases for reading and writing.
                dump = partial(dump_model, by_alias=by_alias, exclude_unset=exclude_unset)
                data = dump(model)
                token = IS_READING_BACK.set(True)
                try:
                    restored = self.from_json(data)
                    problem = find_change(expected, restored)
                except ConversionError as error:
                    problem = error.problem
                finally:
                    IS_READING_BACK.reset(token)
                if problem is None:
                    if cache is not None:
                        cache.read_backs[key] = ReadBack(model, dump, data, restored, exclude_unset)
                    return reorder_json(model, data, dump), restored, exclude_unset
        assert problem is not None
        raise ConversionError(problem.reason, problem.location)

    def from_json(self, data: Any) -> Any:
        data = untag(data, self.name, rejects_others=self._tag_unions)
        try:
            model = load_model(self.cls, data)
        except ValueError as error:
            is_unknown = any(each["type"] == "extra_forbidden" for each in getattr(error, "errors", list)())
            error_class = UnknownFieldError if is_unknown else ConversionError
            raise error_class(f"is not a valid {self.name}: {error}") from error
        note_dropped_field(data, model)
        return model
