"""Validators for API arguments. Each validator also provides the JSON Schema that describes it.

A validator accepts a value from a JSON document (``validate``), or strings from a URL or a form (``parse``). It raises
InvalidRequest with the name of the field. It must be exactly as strict as its schema, because clients are generated
from the schema.
"""

import base64
import binascii
import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

import attrs

from tq import limits
from tq.client.validation import is_unicode, normalize_rate
from tq.errors import InvalidRequest
from tq.model import rates
from tq.model import task_options as options
from tq.web.api.exact_numbers import ExactNumber

Schema = dict[str, Any]
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?([eE][+-]?\d+)?", re.ASCII)
_NUMBER_CHARS_MAX: Final = 400  # Long enough for any float without an exponent.
_BOOLEANS: Final = {"true": True, "false": False}


class Validator(Protocol):
    """Checks and converts one argument. ``field`` is the name that errors report."""

    @property
    def schema(self) -> Schema: ...

    def validate(self, field: str, value: Any) -> Any:
        """Return the converted value for a decoded JSON value. Raises InvalidRequest."""

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        """Return the converted value for all strings that a URL or form has under this name. Raises InvalidRequest."""


def get_single_value(field: str, texts: Sequence[str]) -> str:
    """Return the only value of a parameter. Raises InvalidRequest if the parameter is repeated."""
    if len(texts) != 1:
        raise InvalidRequest(f"{field} was given {len(texts)} times, but takes only one value", detail={"field": field})
    return texts[0]


@attrs.frozen
class String:
    """A validator for a string with a limited length that may also have to match a regular expression."""

    min_length: int = 1
    max_length: int = limits.NAME_CHARS_MAX
    pattern: str | None = None
    description: str = ""
    """What the pattern accepts, as a phrase that follows "must be" in an error message."""

    @property
    def schema(self) -> Schema:
        schema: Schema = {"type": "string", "minLength": self.min_length, "maxLength": self.max_length}
        return schema if self.pattern is None else {**schema, "pattern": f"^{self.pattern}$"}

    def validate(self, field: str, value: Any) -> str:
        if not isinstance(value, str) or not is_unicode(value):
            raise InvalidRequest.of(field, value, "must be a string")
        if not self.min_length <= len(value) <= self.max_length:
            raise InvalidRequest.of(field, value, f"must have {self.min_length} to {self.max_length:,} characters")
        if self.pattern is not None and not re.fullmatch(self.pattern, value):
            raise InvalidRequest.of(field, value, f"must be {self.description}")
        return value

    def parse(self, field: str, texts: Sequence[str]) -> str:
        return self.validate(field, get_single_value(field, texts))


@attrs.frozen
class RateString(String):
    """A rate or quota in any spelling that Python accepts. The schema's pattern describes only the usual one."""

    def validate(self, field: str, value: Any) -> str:
        rate: str = normalize_rate(value)
        if isinstance(rate, str) and rates.split(rate):
            return rate
        if not isinstance(value, str) or not re.fullmatch(self.pattern or "", value):
            raise InvalidRequest.of(field, value, f"must be {self.description}")
        return super().validate(field, value)


@attrs.frozen
class Number:
    """A number in a range. As in JSON Schema, 5.0 counts as an integer."""

    minimum: float = 0
    maximum: float = limits.DURATION_MS_MAX // 1000
    is_integer: bool = False

    @property
    def schema(self) -> Schema:
        return {"type": "integer" if self.is_integer else "number", "minimum": self.minimum, "maximum": self.maximum}

    def validate(self, field: str, value: Any) -> int | float:
        expected = "an integer" if self.is_integer else "a number"
        value = float(value.text) if isinstance(value, ExactNumber) else value
        if isinstance(value, bool) or not isinstance(value, (int, float)) or not self.minimum <= value <= self.maximum:
            raise InvalidRequest.of(field, value, f"must be {expected} from {self.minimum:,} to {self.maximum:,}")
        if self.is_integer and value != int(value):
            raise InvalidRequest.of(field, value, f"must be {expected}")
        return int(value) if self.is_integer else value

    def parse(self, field: str, texts: Sequence[str]) -> int | float:
        text = get_single_value(field, texts)
        if len(text) > _NUMBER_CHARS_MAX or not _NUMBER.fullmatch(text):
            raise InvalidRequest.of(field, text, "must be a number")
        return self.validate(field, int(text) if text.removeprefix("-").isdigit() else float(text))


def Integer(minimum: int = 0, maximum: int = 1 << 53) -> Number:
    """Return a validator for an integer. The default maximum is the largest that JavaScript represents exactly."""
    return Number(minimum, maximum, is_integer=True)


@attrs.frozen
class Boolean:
    """A validator for true or false."""

    schema: Schema = attrs.field(factory=lambda: {"type": "boolean"}, init=False)

    def validate(self, field: str, value: Any) -> bool:
        if not isinstance(value, bool):
            raise InvalidRequest.of(field, value, "must be true or false")
        return value

    def parse(self, field: str, texts: Sequence[str]) -> bool:
        text = get_single_value(field, texts)
        # Text that does not spell a boolean is passed on unchanged, so that ``validate`` rejects it.
        return self.validate(field, _BOOLEANS.get(text, text))


class Choice:
    """One of a fixed set of strings."""

    def __init__(self, *choices: str) -> None:
        self._choices = choices
        self.schema: Schema = {"type": "string", "enum": list(choices)}

    def validate(self, field: str, value: Any) -> str:
        if value not in self._choices:
            raise InvalidRequest.of(field, value, f"must be one of {', '.join(self._choices)}")
        return str(value)

    def parse(self, field: str, texts: Sequence[str]) -> str:
        return self.validate(field, get_single_value(field, texts))


class AnyJson:
    """Any JSON value. In a URL or a form, the value is a string."""

    schema: Schema = {}  # noqa: RUF012  # The schema is never modified.

    def validate(self, _field: str, value: Any) -> Any:
        return value

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        return get_single_value(field, texts)


class RawBody(AnyJson):
    """Marks the argument that receives the unparsed request body."""


@attrs.frozen
class Base64:
    """A validator for binary data that is sent as a Base64 string. The broker limits its size."""

    @property
    def schema(self) -> Schema:
        return {"type": "string", "contentEncoding": "base64", "pattern": f"^{_BASE64}$"}

    def validate(self, field: str, value: Any) -> bytes:
        if isinstance(value, bytes):  # gRPC sends bytes without encoding them.
            return value
        try:
            return base64.b64decode(value, validate=True)
        except TypeError, ValueError, binascii.Error:
            raise InvalidRequest.of(field, value, "must be a Base64 string") from None

    def parse(self, field: str, texts: Sequence[str]) -> bytes:
        return self.validate(field, get_single_value(field, texts))


_BASE64: Final = "([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?"


@attrs.frozen
class Array:
    """A list. In a URL or a form, each item repeats the parameter's name."""

    item: Validator
    min_items: int = 0
    max_items: int = limits.BATCH_TASKS_MAX
    is_unique: bool = False

    @property
    def schema(self) -> Schema:
        schema = {"type": "array", "items": self.item.schema, "minItems": self.min_items, "maxItems": self.max_items}
        return {**schema, "uniqueItems": True} if self.is_unique else schema

    def validate(self, field: str, value: Any) -> list[Any]:
        if not isinstance(value, list):
            raise InvalidRequest.of(field, value, "must be an array, even for a single item")
        self._check_count(field, len(value))
        return self._check_unique(
            field, [self.item.validate(f"{field}[{index}]", item) for index, item in enumerate(value)]
        )

    def parse(self, field: str, texts: Sequence[str]) -> list[Any]:
        self._check_count(field, len(texts))
        return self._check_unique(field, [self.item.parse(field, [text]) for text in texts])

    def _check_count(self, field: str, count: int) -> None:
        """Raise InvalidRequest if the list has too few or too many items.

        Call this before validating the items, because validating a huge list would block other requests.
        """
        if not self.min_items <= count <= self.max_items:
            subject = field or "the request body"
            raise InvalidRequest(
                f"{subject} has {count:,} items, but must have {self.min_items} to {self.max_items:,}",
                detail={"field": field},
            )

    def _check_unique(self, field: str, items: list[Any]) -> list[Any]:
        if self.is_unique and len(set(items)) < len(items):
            raise InvalidRequest.of(field, items, "must not contain duplicates")
        return items


@attrs.frozen
class StringMap:
    """An object whose keys are names and whose values are strings."""

    max_entries: int
    schema: Schema = attrs.field(init=False)

    @schema.default
    def _build_schema(self) -> Schema:
        names = Name().schema
        values = {"type": "string"}
        return {
            "type": "object",
            "propertyNames": names,
            "additionalProperties": values,
            "maxProperties": self.max_entries,
        }

    def validate(self, field: str, value: Any) -> dict[str, str]:
        if not isinstance(value, dict) or len(value) > self.max_entries:
            raise InvalidRequest.of(field, value, f"must be an object with at most {self.max_entries} string values")
        for name, text in value.items():
            Name().validate(field, name)
            String(0, limits.HEADERS_BYTES_MAX).validate(f"{field}.{name}", text)
        return value

    def parse(self, field: str, texts: Sequence[str]) -> dict[str, str]:
        """Parse entries of the form NAME=VALUE."""
        entries = {}
        for text in texts:
            name, equals, value = text.partition("=")
            if not equals:
                raise InvalidRequest.of(field, text, "must have the form NAME=VALUE")
            entries[name] = value
        return self.validate(field, entries)


@attrs.frozen
class Nullable:
    """Null, or a value that ``inner`` accepts."""

    inner: Validator

    @property
    def schema(self) -> Schema:
        return {"anyOf": [self.inner.schema, {"type": "null"}]}

    def validate(self, field: str, value: Any) -> Any:
        return None if value is None else self.inner.validate(field, value)

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        """Treat an empty string as null, because a form has no other way to send null."""
        return None if list(texts) == [""] else self.inner.parse(field, texts)


_JSON_TYPE_NAMES: Final[dict[type, str]] = {str: "string", dict: "object", list: "array"}


class OneOf:
    """A choice between validators, selected by the value's JSON type."""

    def __init__(self, **validators: Validator) -> None:
        """Take validators named ``string``, ``object`` or ``array``. The first one also parses URLs and forms."""
        self.validators = validators
        self.schema: Schema = {"oneOf": [validator.schema for validator in validators.values()]}

    def validate(self, field: str, value: Any) -> Any:
        name = next((name for python_type, name in _JSON_TYPE_NAMES.items() if isinstance(value, python_type)), "")
        if name not in self.validators:
            raise InvalidRequest.of(field or "body", value, f"must be a JSON {' or '.join(self.validators)}")
        return self.validators[name].validate(field, value)

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        """Parse with the first validator, because a value in a URL or form has no JSON type to select one."""
        return next(iter(self.validators.values())).parse(field, texts)


_CONTROLS: Final = r"\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
_SPACES: Final = r" \u00a0\u1680\u2000-\u200a\u202f\u205f\u3000"
_EDGE: Final = f"[^{_CONTROLS}{_SPACES}]"


def Name(max_length: int = limits.NAME_CHARS_MAX) -> String:
    """Return a validator for a queue, task type, worker or tag name, with the rules of ``tq/model/task_spec.py``."""
    return String(
        1,
        max_length,
        f"{_EDGE}([^{_CONTROLS}]*{_EDGE})?",
        "a name without control characters or leading or trailing spaces",
    )


def SingleLine(max_length: int = limits.KEY_CHARS_MAX) -> String:
    """Return a validator for a non-empty string without control characters."""
    return String(1, max_length, f"[^{_CONTROLS}]+", "a string without control characters")


def _build_validator(form: options.Form) -> Validator:
    """Return the validator for an option type that the CLI, the Python API and HTTP share."""
    match form:
        case options.Text():
            return SingleLine(form.chars_max)
        case options.Choice():
            return Choice(*form.choices)
        case options.Integer(minimum, maximum):
            return Integer(minimum, maximum)
        case options.Flag():
            return Boolean()
        case options.Timestamp():
            return Nullable(Number(0, limits.TIME_MS_MAX // 1000))
    # The remaining type is a duration, which HTTP expresses in seconds.
    return Number(form.minimum_ms / 1000 if form.minimum_ms else 0, form.maximum_ms // 1000)


def build_validators(fields: Iterable[options.Field]) -> dict[str, Validator]:
    """Return a validator, by name, for each option whose type (``form``) the CLI, the Python API and HTTP share.

    Options without such a type are skipped.
    """
    return {field.name: _build_validator(field.form) for field in fields if field.form is not None}


REQUIRED: Final = inspect.Parameter.empty


class Record:
    """A JSON object whose validated fields are passed to a factory as keyword arguments.

    A field is required if the factory has no default for it. Unknown fields are rejected.
    """

    def __init__(
        self,
        factory: Callable[..., Any],
        exclusive_pairs: Sequence[Sequence[str]] = (),
        requires: Mapping[str, str] = {},
        **validators: Validator,
    ) -> None:
        """Define the object.

        Args:
            factory: Builds the result from the fields.
            exclusive_pairs: Pairs of fields that must not both be present.
            requires: Maps a field to another field that must accompany it.
            **validators: The validator for each field.
        """
        self.factory = factory
        self.exclusive_pairs = exclusive_pairs
        self.requires = requires
        self.validators = validators
        signature = inspect.signature(factory)
        self.required = [
            name
            for name in validators
            if name in signature.parameters and signature.parameters[name].default is REQUIRED
        ]

    @property
    def schema(self) -> Schema:
        """The object's JSON Schema. It forbids exclusive pairs, and fields that lack the field that they require."""
        schema = build_object_schema(self.validators, self.required)
        has_both_of_pair: list[Schema] = [{"required": list(pair)} for pair in self.exclusive_pairs]
        # The schema False accepts no value, so these match an object that has ``name`` and lacks ``companion``.
        lacks_companion: list[Schema] = [
            {"required": [name], "properties": {companion: False}} for name, companion in self.requires.items()
        ]
        forbidden = has_both_of_pair + lacks_companion
        return {**schema, "not": {"anyOf": forbidden}} if forbidden else schema

    def validate(self, field: str, value: Any) -> Any:
        if not isinstance(value, dict):
            raise InvalidRequest.of(field or "body", value, "must be a JSON object")
        for pair in self.exclusive_pairs:
            if all(name in value for name in pair):
                raise InvalidRequest(
                    f"{' and '.join(pair)} cannot be combined. Set only one of them", detail={"field": pair[0]}
                )
        for name, other in self.requires.items():
            if name in value and other not in value:
                raise InvalidRequest(f"{name} requires {other}. Set both fields", detail={"field": name})
        return self.factory(**validate_fields(self.validators, self.required, value, f"{field}." if field else ""))

    def parse(self, field: str, _texts: Sequence[str]) -> Any:
        raise InvalidRequest(
            f"{field} is an object, so it cannot be set in a query string or form. Send it in a JSON body",
            detail={"field": field},
        )


class ParameterGroup(dict[str, Validator]):
    """Separate request parameters that an operation receives as one dictionary, such as the filters of a list.

    If ``is_required`` is set, the request must contain at least one of them.
    """

    def __init__(self, validators: Mapping[str, Validator], *, is_required: bool = False) -> None:
        super().__init__(validators)
        self.is_required = is_required


def build_object_schema(validators: Mapping[str, Validator], required: Sequence[str]) -> Schema:
    """Return the JSON Schema of an object that has these fields and no others."""
    schema: Schema = {
        "type": "object",
        "properties": {name: validator.schema for name, validator in validators.items()},
        "additionalProperties": False,
    }
    return {**schema, "required": list(required)} if required else schema


def validate_fields(
    validators: Mapping[str, Validator], required: Sequence[str], values: Mapping[str, Any], prefix: str
) -> dict[str, Any]:
    """Validate the fields of a JSON object. Errors put ``prefix`` in front of a field's name."""
    check_names(validators, required, values, prefix)
    return {name: validators[name].validate(f"{prefix}{name}", value) for name, value in values.items()}


def check_names(
    validators: Mapping[str, Validator], required: Sequence[str], values: Mapping[str, Any], prefix: str = ""
) -> None:
    """Raise InvalidRequest if a parameter is unknown or a required one is missing.

    Unknown names must not be ignored, because a request with a misspelled filter would then match every task.
    """
    for name in values:
        if name not in validators:
            hint = f"Valid parameters: {', '.join(validators)}" if validators else "No parameters are accepted here"
            field = prefix + name[: limits.NAME_CHARS_MAX]
            raise InvalidRequest(f"unknown parameter {field}. {hint}", detail={"field": field})
    for name in required:
        if name not in values:
            raise InvalidRequest(
                f"the required parameter {prefix}{name} is missing", detail={"field": f"{prefix}{name}"}
            )
