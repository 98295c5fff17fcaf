"""What a step is known by: its function and its arguments, or what its ``key`` makes of them.

Not by its place, which changes with new code and with ``gather``. Arguments count as JSON, whatever codec the task has:
dicts in any order, and without those that equal their defaults. So a function may get new parameters, and move to
another module, while tasks remember calls of it.

A step without arguments, such as ``uuid4``, is also known by the one before it: else those of parallel branches, of
which each has its own result, would change places in a later run.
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
    """Of the calls of one function. key: instead of its arguments, or what makes it of them."""

    def __init__(self, function: Callable[..., Any], name: str, key: StepKey | None) -> None:
        self.name = name
        self.definition = Definition(name, function, JSON_CODEC)
        self._key = key
        self._prefix = name.encode() + b"\0"

    @cached_property
    def owner(self) -> object:
        """The object whose method it is, else the name of its module."""
        function = self.definition.function
        owner = getattr(function, "__self__", None)
        is_plain = owner is None or isinstance(owner, (ModuleType, type))
        return getattr(function, "__module__", None) if is_plain else owner

    @cached_property
    def result_hint(self) -> Any:
        """Raises InvalidRequest: no value of this type can be carried."""
        hint = self.definition.result_hint
        JSON_CODEC.check(hint, f"the result of step {self.name}")
        return hint

    def key_for(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], before: bytes) -> bytes:
        """Raises InvalidRequest for arguments that do not fit, or cannot be carried."""
        if self._key is not None:
            key = (
                self.definition.parameters.call_with_arguments(self._key, args, kwargs)
                if callable(self._key)
                else self._key
            )
            return digest(self._prefix, b"key\0", _to_canonical_json(key, f"the key of step {self.name}"))
        if not args and not kwargs:
            return digest(self._prefix, before)
        given = self._encode_arguments(args, dict(kwargs))
        return digest(self._prefix, given if given != b"{}" else before)

    def _encode_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        definition = self.definition
        try:
            content_type, payload = definition.encode_call(args, kwargs)
        except InvalidRequest:  # of a type that is not declared, or of none that can be carried
            bound = definition.parameters.bind(args, kwargs)
            what = f"step {self.name}: argument"
            plain = {name: json.loads(_to_canonical_json(value, f"{what} {name!r}")) for name, value in bound.items()}
        else:
            if content_type != JSON:
                return payload
            plain = json.loads(payload)
        defaults = self._defaults
        return dump_canonical_json(
            {name: value for name, value in plain.items() if name not in defaults or defaults[name] != value}
        )

    @cached_property
    def _defaults(self) -> dict[str, Any]:
        found = {}
        for name, value in self.definition.parameters.defaults.items():
            try:
                found[name] = json.loads(JSON_CODEC.encode(value, self.definition.hints.get(name, Any))[1])
            except (InvalidRequest, ValueError):  # one that can never be carried, or bytes
                continue
        return found


def _to_canonical_json(value: object, what: str) -> bytes:
    """JSON in one order."""
    if isinstance(value, tzinfo):
        value = str(value)
    try:
        content_type, data = encode(JSON_CODEC, value)
    except InvalidRequest as error:
        why = error.detail.get("why", error.message)
        raise InvalidRequest(
            f"{what}: {why}. Alternatively, identify the call with a serializable `step(key=...)`."
        ) from error
    return dump_canonical_json(json.loads(data) if content_type.startswith(JSON) else data.hex())
