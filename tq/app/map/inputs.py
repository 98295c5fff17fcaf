"""Turns each input of a map into its key in the results file, and into a task.

A key is the hash of the arguments as JSON, before the task's codec, which may encrypt them. Keys are a stored format.
Unlike a step's identity, a key includes default values and the order within a dict, because both can change a prompt.

Rejected alternative: hashing the task's code. That repeats paid calls after harmless edits, and still misses a changed
template or file.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final, Protocol

import attrs

from tq.app.definition import Definition
from tq.app.identity import JSON_CODEC, identify_value
from tq.app.interfaces import AppInterface
from tq.app.serialization.codecs import JSON, Hints
from tq.app.serialization.coercion import call_coercing, encode_coercing
from tq.app.serialization.custom_codecs import is_randomized
from tq.app.serialization.layouts import LAYOUTS, LEAVES
from tq.app.serialization.nested_values import children_of
from tq.app.serialization.set_order import SetOrder, ordering_sets
from tq.client.specs import TaskSpec
from tq.errors import InvalidRequest

Arguments = tuple[Any, ...]
KEY_BYTES: Final = 16


class Mappable(Protocol):
    app: AppInterface
    definition: Definition
    chosen: Mapping[str, Any]

    def _build_batch_spec(self, args: Arguments, kwargs: dict[str, Any]) -> TaskSpec: ...


class InputEncoder:
    """Encodes the inputs of one map. Its methods raise ``InvalidRequest`` for an invalid input."""

    def __init__(self, task: Mappable, kwargs: Mapping[str, Any]) -> None:
        self._task, self._definition, self._kwargs = task, task.definition, dict(kwargs)
        self._json_defaults: dict[str, Any] = {}
        self._encodable_defaults: dict[str, Any] = {}
        # A worker with outdated code would use its own defaults. None is not sent, because a decorator may replace it.
        # Neither is a value that would change on the way, such as a tuple that is declared as a ``Sequence``.
        self._sent_defaults: dict[str, Any] = {}
        hints = task.definition.hints
        for name, value in task.definition.parameters.defaults.items():
            with suppress(InvalidRequest), ordering_sets(SetOrder.SORTED):  # It may be a client or a sentinel.
                self._json_defaults[name] = identify_value(value, hints.get(name, Any)).full
                if value is not None:
                    content_type, data = JSON_CODEC.encode({name: value}, hints)
                    self._encodable_defaults[name] = value
                    received = JSON_CODEC.decode(data, content_type, hints)[name]
                    if type(received) is type(value) and received == value:
                        self._sent_defaults[name] = value
        self.ignored_defaults = task.definition.parameters.defaults.keys() - self._json_defaults.keys() - kwargs.keys()

    def hash(self, args: Arguments) -> bytes:
        bound, hints = self._bind(args, self._encodable_defaults)
        with ordering_sets(SetOrder.SORTED):
            try:
                data = self._to_json(bound, hints)
            except InvalidRequest:  # A custom codec may be able to serialize the arguments.
                _content_type, data = encode_coercing(self._definition.codec, bound, hints)
                if is_randomized(self._definition.codec, bound, hints, data):
                    raise
        return sha256(data).digest()[:KEY_BYTES]

    def build_spec(self, args: Arguments) -> TaskSpec:
        spec = self._task._build_batch_spec(args, self._kwargs)
        if not self._sent_defaults:
            return spec
        content_type, payload = encode_coercing(self._definition.codec, *self._bind(args, self._sent_defaults))
        return attrs.evolve(spec, payload=payload, content_type=content_type)

    def _bind(self, args: Arguments, defaults: dict[str, Any]) -> tuple[dict[str, Any], Hints]:
        bound, hints = self._definition.bind_call(args, self._kwargs)
        return bound | {name: value for name, value in defaults.items() if name not in bound}, hints

    def _to_json(self, bound: dict[str, Any], hints: Hints) -> bytes:
        bound, (content_type, data) = call_coercing(JSON_CODEC.encode, bound, hints)
        if content_type != JSON:
            return data
        named = self._json_defaults | json.loads(data)
        first = named.pop(self._definition.parameters.names[0], None)  # That parameter can be renamed.
        return json.dumps([first, sorted(named.items()), sorted(set(self._list_unset_fields(bound)))]).encode()

    def _list_unset_fields(self, root: object) -> Iterator[tuple[str, str]]:
        """Yield the name and the JSON of each default in a Pydantic model, which the model's own JSON omits."""
        seen: set[int] = set()
        pending: list[Any] = [root]
        for value in pending:
            if value.__class__ in LEAVES or id(value) in seen:
                continue
            seen.add(id(value))
            pending += children_of(value)
            if LAYOUTS[value.__class__].is_model:
                for name, field in type(value).model_fields.items():
                    if name not in value.model_fields_set:
                        try:
                            yield name, json.dumps(identify_value(getattr(value, name, None), field.annotation).full)
                        except InvalidRequest:
                            self.ignored_defaults.add(f"{type(value).__name__}.{name}")
