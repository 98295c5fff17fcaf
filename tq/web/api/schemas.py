"""What an argument of the HTTP interface may be: its JSON Schema and its check are one thing.

A kind reads a value of a JSON document (``read``), or the texts of an address or a form (``parse``), and raises
InvalidRequest with the name of the field. It is as strict as its schema: programs are made from that.
"""

from __future__ import annotations

import base64
import binascii
import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

import attrs

from tq import limits
from tq.client.validation import is_unicode
from tq.errors import InvalidRequest
from tq.model import task_options as options

Schema = dict[str, Any]
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?([eE][+-]?\d+)?", re.ASCII)
_NUMBER_CHARS_MAX: Final = 400  # as long as a float can be
_BOOLEANS: Final = {"true": True, "false": False}


class Validator(Protocol):
    @property
    def schema(self) -> Schema: ...

    def validate(self, field: str, value: Any) -> Any: ...

    def parse(self, field: str, texts: Sequence[str]) -> Any: ...


def get_single_value(field: str, texts: Sequence[str]) -> str:
    if len(texts) != 1:
        raise InvalidRequest(f"{field} was given {len(texts)} times, but takes only one value", detail={"field": field})
    return texts[0]


@attrs.frozen
class String:
    min_length: int = 1
    max_length: int = limits.NAME_CHARS_MAX
    pattern: str | None = None
    description: str = ""
    """The pattern in words."""

    @property
    def schema(self) -> Schema:
        found: Schema = {"type": "string", "minLength": self.min_length, "maxLength": self.max_length}
        return found if self.pattern is None else {**found, "pattern": f"^{self.pattern}$"}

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
class Number:
    """is_whole: 5.0 is one, too, as JSON Schema has it."""

    minimum: float = 0
    maximum: float = limits.DURATION_MS_MAX // 1000
    is_integer: bool = False

    @property
    def schema(self) -> Schema:
        return {"type": "integer" if self.is_integer else "number", "minimum": self.minimum, "maximum": self.maximum}

    def validate(self, field: str, value: Any) -> int | float:
        kind = "an integer" if self.is_integer else "a number"
        if isinstance(value, bool) or not isinstance(value, (int, float)) or not self.minimum <= value <= self.maximum:
            raise InvalidRequest.of(field, value, f"must be {kind} from {self.minimum:,} to {self.maximum:,}")
        if self.is_integer and value != int(value):
            raise InvalidRequest.of(field, value, f"must be {kind}")
        return int(value) if self.is_integer else value

    def parse(self, field: str, texts: Sequence[str]) -> int | float:
        text = get_single_value(field, texts)
        if len(text) > _NUMBER_CHARS_MAX or not _NUMBER.fullmatch(text):
            raise InvalidRequest.of(field, text, "must be a number")
        return self.validate(field, int(text) if text.removeprefix("-").isdigit() else float(text))


def Integer(least: int = 0, most: int = 1 << 53) -> Number:
    return Number(least, most, is_integer=True)


@attrs.frozen
class Boolean:
    schema: Schema = attrs.field(factory=lambda: {"type": "boolean"}, init=False)

    def validate(self, field: str, value: Any) -> bool:
        if not isinstance(value, bool):
            raise InvalidRequest.of(field, value, "must be true or false")
        return value

    def parse(self, field: str, texts: Sequence[str]) -> bool:
        text = get_single_value(field, texts)
        return self.validate(field, _BOOLEANS.get(text, text))


class Choice:
    def __init__(self, *words: str) -> None:
        self._choices = words
        self.schema: Schema = {"type": "string", "enum": list(words)}

    def validate(self, field: str, value: Any) -> str:
        if value not in self._choices:
            raise InvalidRequest.of(field, value, f"must be one of {', '.join(self._choices)}")
        return str(value)

    def parse(self, field: str, texts: Sequence[str]) -> str:
        return self.validate(field, get_single_value(field, texts))


class AnyJson:
    """Any JSON value. Of an address: text."""

    schema: Schema = {}  # noqa: RUF012 - nobody changes it

    def validate(self, _field: str, value: Any) -> Any:
        return value

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        return get_single_value(field, texts)


class RawBody(AnyJson):
    """The body of the request, whatever it is."""


@attrs.frozen
class Base64:
    max_bytes: int = limits.PAYLOAD_BYTES_MAX

    @property
    def schema(self) -> Schema:
        return {"type": "string", "contentEncoding": "base64", "pattern": f"^{_BASE64}$"}

    def validate(self, field: str, value: Any) -> bytes:
        if isinstance(value, bytes):  # gRPC has them as they are
            return value
        try:
            return base64.b64decode(value, validate=True)
        except (TypeError, ValueError, binascii.Error):
            raise InvalidRequest.of(field, value, "must be a Base64 string") from None

    def parse(self, field: str, texts: Sequence[str]) -> bytes:
        return self.validate(field, get_single_value(field, texts))


_BASE64: Final = "([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?"


@attrs.frozen
class Array:
    """A list. Of an address: the name several times."""

    item: Validator
    min_items: int = 0
    max_items: int = limits.BATCH_TASKS_MAX
    is_unique: bool = False

    @property
    def schema(self) -> Schema:
        found = {"type": "array", "items": self.item.schema, "minItems": self.min_items, "maxItems": self.max_items}
        return {**found, "uniqueItems": True} if self.is_unique else found

    def validate(self, field: str, value: Any) -> list[Any]:
        if not isinstance(value, list):
            raise InvalidRequest.of(field, value, "must be an array, even for a single item")
        self._check_count(field, len(value))
        return self._check_unique(field, [self.item.validate(f"{field}[{at}]", item) for at, item in enumerate(value)])

    def parse(self, field: str, texts: Sequence[str]) -> list[Any]:
        self._check_count(field, len(texts))
        return self._check_unique(field, [self.item.parse(field, [text]) for text in texts])

    def _check_count(self, field: str, count: int) -> None:
        """Call this before reading the items, which would block other requests for as long as the list is."""
        if not self.min_items <= count <= self.max_items:
            raise InvalidRequest(
                f"{field} has {count:,} items, but must have {self.min_items} to {self.max_items:,}",
                detail={"field": field},
            )

    def _check_unique(self, field: str, found: list[Any]) -> list[Any]:
        if self.is_unique and len(set(found)) < len(found):
            raise InvalidRequest.of(field, found, "must not contain duplicates")
        return found


@attrs.frozen
class StringMap:
    """Names with texts."""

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
        """Each as NAME=VALUE."""
        pairs = [text.partition("=") for text in texts]
        if not all(equals for _name, equals, _value in pairs):
            raise InvalidRequest.of(field, texts[0], "must have the form NAME=VALUE")
        return self.validate(field, {name: value for name, _equals, value in pairs})


@attrs.frozen
class Nullable:
    """Or null."""

    inner: Validator

    @property
    def schema(self) -> Schema:
        return {"anyOf": [self.inner.schema, {"type": "null"}]}

    def validate(self, field: str, value: Any) -> Any:
        return None if value is None else self.inner.validate(field, value)

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        """An empty text is null: a form has no other."""
        return None if list(texts) == [""] else self.inner.parse(field, texts)


_JSON_TYPE_NAMES: Final[dict[type, str]] = {str: "string", dict: "object", list: "array"}


class OneOf:
    """Kinds that are told apart by what JSON calls them."""

    def __init__(self, **kinds: Validator) -> None:
        """By ``string``, ``object`` or ``array``; the first is for texts of an address."""
        self.validators = kinds
        self.schema: Schema = {"anyOf": [kind.schema for kind in kinds.values()]}

    def validate(self, field: str, value: Any) -> Any:
        name = next((name for kind, name in _JSON_TYPE_NAMES.items() if isinstance(value, kind)), "")
        if name not in self.validators:
            raise InvalidRequest.of(field or "body", value, f"must be a JSON {' or '.join(self.validators)}")
        return self.validators[name].validate(field, value)

    def parse(self, field: str, texts: Sequence[str]) -> Any:
        return next(iter(self.validators.values())).parse(field, texts)


_CONTROLS: Final = r"\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
_SPACES: Final = r" \u00a0\u1680\u2000-\u200a\u202f\u205f\u3000"
_EDGE: Final = f"[^{_CONTROLS}{_SPACES}]"


def Name(most: int = limits.NAME_CHARS_MAX) -> String:
    """Of a queue, a type, a worker, a tag: as ``tq/model/task_spec.py`` has it."""
    return String(
        1, most, f"{_EDGE}([^{_CONTROLS}]*{_EDGE})?", "a name without control characters or leading or trailing spaces"
    )


def SingleLine(most: int = limits.KEY_CHARS_MAX) -> String:
    return String(1, most, f"[^{_CONTROLS}]+", "a string without control characters")


def _build_validator(form: options.Form) -> Validator:
    """Of a field that has the same form at every door."""
    match form:
        case options.Text():
            return SingleLine(form.chars_max)
        case options.Choice():
            return Choice(*form.choices)
        case options.Integer(least, most):
            return Integer(least, most)
        case options.Flag():
            return Boolean()
        case options.Timestamp():
            return Nullable(Number(0, limits.TIME_MS_MAX // 1000))
    return Number(form.minimum_ms / 1000 if form.minimum_ms else 0, form.maximum_ms // 1000)


def build_validators(fields: Iterable[options.Field]) -> dict[str, Validator]:
    """Of the fields that have one form everywhere."""
    return {field.name: _build_validator(field.form) for field in fields if field.form is not None}


REQUIRED: Final = inspect.Parameter.empty


class Record:
    """An object: ``make`` is called with its fields. Those without a default there
    must be given; any other name is refused."""

    def __init__(
        self,
        make: Callable[..., Any],
        not_both: Sequence[Sequence[str]] = (),
        goes_with: Mapping[str, str] = {},
        **kinds: Validator,
    ) -> None:
        """not_both: pairs of fields of which one may be given. goes_with: fields that mean nothing without another."""
        self.factory = make
        self.exclusive_pairs = not_both
        self.requires = goes_with
        self.validators = kinds
        signature = inspect.signature(make)
        self.required = [
            name for name in kinds if name in signature.parameters and signature.parameters[name].default is REQUIRED
        ]

    @property
    def schema(self) -> Schema:
        found = build_object_schema(self.validators, self.required)
        wrong: list[Schema] = [{"required": list(pair)} for pair in self.exclusive_pairs]
        wrong += [{"required": [name], "properties": {other: False}} for name, other in self.requires.items()]
        return {**found, "not": {"anyOf": wrong}} if wrong else found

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
    """Arguments of their own names that come as one. is_needed: at least one of them must be given."""

    def __init__(self, kinds: Mapping[str, Validator], *, is_required: bool = False) -> None:
        super().__init__(kinds)
        self.is_required = is_required


def build_object_schema(kinds: Mapping[str, Validator], required: Sequence[str]) -> Schema:
    found: Schema = {
        "type": "object",
        "properties": {name: kind.schema for name, kind in kinds.items()},
        "additionalProperties": False,
    }
    return {**found, "required": list(required)} if required else found


def validate_fields(
    kinds: Mapping[str, Validator], required: Sequence[str], given: Mapping[str, Any], at: str
) -> dict[str, Any]:
    """Of a JSON object."""
    check_names(kinds, required, given, at)
    return {name: kinds[name].validate(f"{at}{name}", value) for name, value in given.items()}


def check_names(
    kinds: Mapping[str, Validator], required: Sequence[str], given: Mapping[str, Any], at: str = ""
) -> None:
    """A misspelt filter must not mean all tasks. Raises InvalidRequest."""
    for name in given:
        if name not in kinds:
            known = f"Valid parameters: {', '.join(kinds)}" if kinds else "No parameters are accepted here"
            raise InvalidRequest(f"unknown parameter {at}{name}. {known}", detail={"field": f"{at}{name}"})
    for name in required:
        if name not in given:
            raise InvalidRequest(f"the required parameter {at}{name} is missing", detail={"field": f"{at}{name}"})
