"""The rule that decides whether two calls are the same: steps, tasks, promises and signals all use it.

Two calls are the same if they have the same name and equal arguments. The values are compared as JSON, before the
task's codec, which may produce different bytes for equal values. The order of string keys is ignored, and so are
arguments and fields that equal their defaults. A function or an argument's class can therefore gain defaults while
tasks are unfinished.

``step_call.py`` and ``fingerprints.py`` in ``tq.durable`` derive the keys of a step history from this rule, and
``duplicates.py`` applies it to deduplicated submissions. They choose the order of sets (``set_order.py``).
"""

import json
from collections.abc import Mapping
from datetime import tzinfo
from typing import Any, Final, NamedTuple, Protocol

from tq.calls.argument_forms import may_have_fields, without_default_fields
from tq.calls.arguments import Parameters
from tq.errors import InvalidRequest
from tq.serialization.class_paths import encode
from tq.serialization.codecs import JSON, Hints, JsonCodec
from tq.serialization.json_options import KEY_FORM
from tq.serialization.json_values import dump_canonical_json
from tq.serialization.set_order import SetOrder, current_set_order, ordering_sets
from tq.util.running_task import unrecorded_clock

JSON_CODEC: Final = JsonCodec._with_form(KEY_FORM)
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


class Identity(NamedTuple):
    """A call's arguments, or a single value, in the form in which they are compared.

    It can share lists and dicts with the arguments, so use it immediately.

    Attributes:
        full: The JSON value, or the bytes of a raw payload. Arguments that equal their defaults are left out.
        reduced: The same without the fields that equal their defaults, at any depth.
        values: The arguments that may contain objects with fields, or None if all arguments are scalars.
        written: ``full`` as bytes, if those are known already.
    """

    full: Any
    reduced: Any
    values: Mapping[str, Any] | None = None
    written: bytes = b""

    def dump_full(self) -> bytes:
        return self.written or to_bytes(self.full)

    def dump_reduced(self) -> bytes:
        return self.written if self.written and self.reduced == self.full else to_bytes(self.reduced)

    def matches(self, other: Identity) -> bool:
        return self.dump_reduced() == other.dump_reduced()


class Signature(Protocol):
    """A function's parameters and their types, which are resolved on first use."""

    parameters: Parameters

    @property
    def hints(self) -> Hints: ...


class ArgumentRule:
    """Computes the identity of the arguments of one function's calls."""

    def __init__(self, signature: Signature) -> None:
        self._signature = signature
        self._defaults_by_order: dict[SetOrder, dict[str, Any]] = {}

    def identify(self, bound: Mapping[str, Any], hints: Hints | None) -> Identity:
        """Return the identity of the arguments ``bound``. Raises ``InvalidRequest`` if one has no JSON form.

        If ``hints`` is None or does not fit the arguments, each value's own class is used as its type.
        """
        try:
            arguments = None if hints is None else JSON_CODEC._to_parsed_call(bound, hints)
        except InvalidRequest:
            arguments = None
        if isinstance(arguments, bytes):
            return Identity(arguments, arguments)
        if arguments is None:
            arguments = {name: _to_json(value, Any, f"argument {name!r}") for name, value in bound.items()}
        defaults = self._defaults
        full = {name: value for name, value in arguments.items() if name not in defaults or defaults[name] != value}
        try:
            written = dump_canonical_json(full)
        except ValueError, RecursionError:  # Plain JSON can have an unpaired surrogate or too many digits.
            if hints is None:
                raise
            return self.identify(bound, None)  # This reports the argument.
        if _SCALARS.issuperset(map(type, full.values())):
            return Identity(full, full, None, written)
        # The codec returns plain JSON data itself, which has no fields.
        objects = {
            name: bound[name] for name in full if full[name] is not bound.get(name) and may_have_fields(bound.get(name))
        }
        reduced = {name: without_default_fields(value, full[name]) for name, value in objects.items()}
        return Identity(full, full | reduced, objects, written)

    def may_ignore_some(self, bound: Mapping[str, Any]) -> bool:
        """Return False if the identity of these arguments is certain to include all of them, without computing it."""
        has_only_scalars = _SCALARS.issuperset(map(type, bound.values()))
        return not (has_only_scalars and self._signature.parameters.defaults.keys().isdisjoint(bound))

    @property
    def _defaults(self) -> dict[str, Any]:
        """The parameters' default values in their JSON form, with the current order of sets."""
        if not self._signature.parameters.defaults:
            return {}
        order = current_set_order()
        if order not in self._defaults_by_order:
            with ordering_sets(order), unrecorded_clock():  # Only a process's first call gets here.
                self._defaults_by_order[order] = self._encode_defaults()
        return self._defaults_by_order[order]

    def _encode_defaults(self) -> dict[str, Any]:
        defaults = {}
        for name, value in self._signature.parameters.defaults.items():
            try:
                _content_type, data = JSON_CODEC.encode(value, self._signature.hints.get(name, Any))
                defaults[name] = json.loads(data)
            except InvalidRequest, ValueError:  # The default is not serializable, or it is bytes.
                continue
        return defaults


def identify_value(value: object, hint: Any = Any, label: str = "the value") -> Identity:
    """Return the identity of one value. Raises ``InvalidRequest``, which names ``label``, if it has no JSON form."""
    data = _to_json(value, hint, label)
    return Identity(data, data if type(value) in _SCALARS else without_default_fields(value, data))


def to_bytes(form: Any) -> bytes:
    """Return one form of an ``Identity`` as bytes, which are equal if the forms are."""
    return form if isinstance(form, bytes) else dump_canonical_json(form)


def _to_json(value: object, hint: Any, label: str) -> Any:
    # A time zone is identified by its name.
    if isinstance(value, tzinfo):
        value = str(value)
    try:
        content_type, data = encode(JSON_CODEC, value, hint)
    except InvalidRequest as error:
        raise InvalidRequest(f"{label}: {error.detail.get('why', error.message)}") from error
    # The codec returns a ``bytes`` value as it is instead of as JSON, so such a value becomes a hexadecimal string.
    return json.loads(data) if content_type.startswith(JSON) else data.hex()
