"""The identity of a step call: the function's name, plus its arguments or an explicit ``key``.

The call's position is not used, because it changes with new code and with concurrency such as ``gather``. Arguments are
compared as JSON, regardless of the task's codec. Dict order is ignored, and arguments that equal their defaults are
left out. A function can therefore gain parameters or move to another module while unfinished tasks have recorded calls
of it.

A step without arguments, such as ``uuid4``, is also identified by the previous step. Otherwise such calls in concurrent
branches could swap their results in a replay.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import tzinfo
from functools import cached_property
from types import ModuleType
from typing import Any, Final

from tq.app.definition import Definition
from tq.app.durable.serialization import encode
from tq.app.durable.step_keys import digest, dump_canonical_json
from tq.app.serialization.codecs import JSON, JsonCodec
from tq.errors import InvalidRequest

JSON_CODEC: Final = JsonCodec()
StepKey = Callable[..., object] | str | int


class StepIdentity:
    """Computes the step keys for the calls of one function.

    If ``key`` is set, it replaces the arguments. It is either a value or a function of the arguments.
    """

    def __init__(self, function: Callable[..., Any], name: str, key: StepKey | None) -> None:
        self.name = name
        self.definition = Definition(name, function, JSON_CODEC)
        self._key = key
        self._prefix = name.encode() + b"\0"

    @cached_property
    def owner(self) -> object:
        """The instance if the function is a bound method, otherwise the name of the function's module."""
        function = self.definition.function
        owner = getattr(function, "__self__", None)
        is_unbound = owner is None or isinstance(owner, (ModuleType, type))
        return getattr(function, "__module__", None) if is_unbound else owner

    @cached_property
    def result_hint(self) -> Any:
        """The declared result type. Raises ``InvalidRequest`` if that type cannot be serialized."""
        hint = self.definition.result_hint
        JSON_CODEC.check(hint, f"the result of step {self.name}")
        return hint

    def key_for(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], previous_key: bytes) -> bytes:
        """Return the key of one call. Raises ``InvalidRequest`` if the arguments are invalid or not serializable."""
        if self._key is not None:
            key = (
                self.definition.parameters.call_with_arguments(self._key, args, kwargs)
                if callable(self._key)
                else self._key
            )
            return digest(self._prefix, b"key\0", _to_canonical_json(key, f"the key of step {self.name}"))
        if not args and not kwargs:
            return digest(self._prefix, previous_key)
        arguments = self._encode_arguments(args, dict(kwargs))
        return digest(self._prefix, arguments if arguments != b"{}" else previous_key)

    def _encode_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Serialize the arguments as canonical JSON, leaving out those that equal their defaults."""
        definition = self.definition
        try:
            content_type, payload = definition.encode_call(args, kwargs)
        except InvalidRequest:  # A type hint is missing or unusable, so go by each value's own class.
            bound = definition.parameters.bind(args, kwargs)
            label = f"step {self.name}: argument"
            arguments = {
                name: json.loads(_to_canonical_json(value, f"{label} {name!r}")) for name, value in bound.items()
            }
        else:
            if content_type != JSON:
                return payload
            arguments = json.loads(payload)
        defaults = self._defaults
        return dump_canonical_json(
            {name: value for name, value in arguments.items() if name not in defaults or defaults[name] != value}
        )

    @cached_property
    def _defaults(self) -> dict[str, Any]:
        """The parameters' default values in their JSON form."""
        defaults = {}
        for name, value in self.definition.parameters.defaults.items():
            try:
                defaults[name] = json.loads(JSON_CODEC.encode(value, self.definition.hints.get(name, Any))[1])
            except (InvalidRequest, ValueError):  # The default is not serializable, or it is bytes.
                continue
        return defaults


def _to_canonical_json(value: object, label: str) -> bytes:
    """Serialize a value as JSON with sorted keys. ``label`` names the value in the error if that fails."""
    if isinstance(value, tzinfo):
        value = str(value)
    try:
        content_type, data = encode(JSON_CODEC, value)
    except InvalidRequest as error:
        reason = error.detail.get("why", error.message)
        raise InvalidRequest(
            f"{label}: {reason}. Alternatively, identify the call with a serializable `step(key=...)`."
        ) from error
    return dump_canonical_json(json.loads(data) if content_type.startswith(JSON) else data.hex())
