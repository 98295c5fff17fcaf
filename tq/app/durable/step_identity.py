"""The identity of a step call: the function's name, plus its arguments or an explicit ``key``.

The call's position is not used, because it changes with new code and with concurrency such as ``gather``. Arguments are
compared as JSON, regardless of the task's codec. Dict order is ignored, and arguments that equal their defaults are
left out. A function can therefore gain parameters or move to another module while unfinished tasks have recorded calls
of it.

A step without arguments, such as ``uuid4``, is also identified by the previous step. Otherwise such calls in concurrent
branches could swap their results in a replay.

A call also has a *second key* if its arguments contain fields that equal their defaults. That key omits those fields,
so an argument's class can gain fields too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import tzinfo
from functools import cached_property
from types import ModuleType
from typing import Any, Final, NamedTuple

from tq.app.definition import Definition
from tq.app.durable.default_fields import without_default_fields
from tq.app.durable.serialization import encode
from tq.app.durable.step_keys import digest, dump_canonical_json
from tq.app.serialization.codecs import JSON, JsonCodec
from tq.errors import InvalidRequest

JSON_CODEC: Final = JsonCodec()
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
StepKey = Callable[..., object] | str | int


class CallKeys(NamedTuple):
    """The hashes that identify one step call in the task's history.

    Attributes:
        key: The main key.
        second_key: A fallback for finding the record if the main key matches none. It is empty if there is no fallback.
        is_bare: Whether the call has neither arguments nor an explicit key.
    """

    key: bytes
    second_key: bytes = b""
    is_bare: bool = False


class StepIdentity:
    """Computes the step keys for the calls of one function.

    If ``key`` is set, it replaces the arguments. It is either a value or a function of the arguments.
    """

    def __init__(self, function: Callable[..., Any], name: str, key: StepKey | None, second_key: bytes = b"") -> None:
        """Prepare to compute the keys by which a replay finds the recorded results of the step ``name``.

        Args:
            key: A value, or a function of the arguments, that identifies a call instead of its arguments.
            second_key: A fallback that identifies the call if its main key matches no record.
        """
        self.name = name
        try:
            self.definition = Definition(name, function, JSON_CODEC)
        except ValueError:  # Many built-in functions have no signature.
            self.definition = Definition(name, _any_arguments, JSON_CODEC)
        self._function = function
        # The hash of the fallback key. The constant prefix keeps it distinct from the hashes of other keys.
        self._fixed_second_key = digest(b"second\0", second_key) if second_key else b""
        self._key = key
        # The hashes of a call's arguments or ``key`` start with the step's name, so that different steps get different
        # keys.
        self._prefix = name.encode() + b"\0"

    @cached_property
    def owner(self) -> object:
        """The object that the function belongs to: the instance of a bound method, or else the name of its module.

        It is used to detect different functions, or one method on different objects, whose calls have the same key.
        """
        function = self._function
        owner = getattr(function, "__self__", None)
        is_unbound = owner is None or isinstance(owner, (ModuleType, type))
        return getattr(function, "__module__", None) if is_unbound else owner

    @property
    def is_method(self) -> bool:
        """Whether the step's function is a method that is bound to an instance, rather than to a class or module."""
        # ``owner`` is that instance for such a method, and the module's name for any other function.
        return self.owner is not None and self.owner is getattr(self._function, "__self__", None)

    @cached_property
    def result_hint(self) -> Any:
        """The declared result type. Raises ``InvalidRequest`` if that type cannot be serialized."""
        hint = self.definition.result_hint
        JSON_CODEC.check(hint, f"the result of step {self.name}")
        return hint

    def keys_for(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], previous_key: bytes) -> CallKeys:
        """Return the hashes that identify one call of this step in the task's history.

        The main key covers the step's name and its explicit ``key`` or its arguments. If the call has neither, it is
        marked ``is_bare`` and the previous step's key is hashed instead.

        The second key is a fallback. Unless the step was given a fixed one, it omits argument fields that equal their
        defaults. The call then still matches its record after a field with a default is added to an argument's class.

        Raises ``InvalidRequest`` if the arguments are invalid or not serializable.
        """
        if self._key is not None:
            key = (
                self.definition.parameters.call_with_arguments(self._key, args, kwargs)
                if callable(self._key)
                else self._key
            )
            data = _to_canonical_json(key, f"the key of step {self.name}")
            without_defaults = data if type(key) in _SCALARS else _reduce(key, data)
            second_key = b"" if without_defaults == data else digest(self._prefix, b"key\0", without_defaults)
            return CallKeys(digest(self._prefix, b"key\0", data), self._fixed_second_key or second_key)
        arguments, without_defaults = self._encode_arguments(args, dict(kwargs)) if args or kwargs else (b"{}", b"{}")
        # Calls without arguments all look alike. Hashing the previous step's key keeps such calls in concurrent
        # branches from swapping their results in a replay.
        if arguments == b"{}":
            return CallKeys(digest(self._prefix, previous_key), self._fixed_second_key, is_bare=True)
        second_key = b"" if without_defaults == arguments else digest(self._prefix, without_defaults)
        return CallKeys(digest(self._prefix, arguments), self._fixed_second_key or second_key)

    def _encode_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[bytes, bytes]:
        """Serialize the arguments as canonical JSON, leaving out those that equal their defaults.

        Return two versions: that JSON, and one that also omits default-valued fields inside the arguments. The second
        version stays the same when a field with a default is added to an argument's class. A payload that is not JSON
        cannot be normalized, so it serves as both versions.
        """
        definition = self.definition
        try:
            content_type, payload = definition.encode_call(args, kwargs)
        except InvalidRequest:  # A type hint is missing or unusable, so go by each value's own class.
            label = f"step {self.name}: argument"
            arguments = {
                name: json.loads(_to_canonical_json(value, f"{label} {name!r}"))
                for name, value in self._bind(args, kwargs).items()
            }
        else:
            if content_type != JSON:
                return payload, payload
            arguments = json.loads(payload.decode())
        defaults = self._defaults
        arguments = {
            name: value for name, value in arguments.items() if name not in defaults or defaults[name] != value
        }
        data = dump_canonical_json(arguments)
        # Strings, numbers, booleans and None have no fields to omit, so the two versions are the same.
        if _SCALARS.issuperset(map(type, arguments.values())):
            return data, data
        bound = self._bind(args, kwargs)
        reduced = {name: without_default_fields(bound.get(name), value) for name, value in arguments.items()}
        return data, dump_canonical_json(reduced)

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the call's arguments by parameter name. Raises ``InvalidRequest`` if they do not match the signature.

        A decorated function never raises here, because its wrapper may accept different arguments than the signature
        shows. On a mismatch, its positional arguments are named by their positions instead.
        """
        try:
            return self.definition.parameters.bind(args, kwargs)
        except InvalidRequest:
            if not hasattr(self._function, "__wrapped__"):
                raise
            return {str(index): value for index, value in enumerate(args)} | kwargs

    @cached_property
    def _defaults(self) -> dict[str, Any]:
        """The parameters' default values in their JSON form."""
        defaults = {}
        for name, value in self.definition.parameters.defaults.items():
            try:
                # ``encode`` returns the content type and the data. Only the data is needed.
                defaults[name] = json.loads(JSON_CODEC.encode(value, self.definition.hints.get(name, Any))[1])
            except (InvalidRequest, ValueError):  # The default is not serializable, or it is bytes.
                continue
        return defaults


def _any_arguments(*args, **kwargs):  # type: ignore[no-untyped-def]  # Annotations would become the step's types.
    """Supply the signature for a function that has none."""


def _reduce(value: object, data: bytes) -> bytes:
    """Return ``data``, the JSON form of ``value``, as canonical JSON without the fields that equal their defaults."""
    return dump_canonical_json(without_default_fields(value, json.loads(data)))


def _to_canonical_json(value: object, label: str) -> bytes:
    """Serialize a value as JSON with sorted keys. ``label`` names the value in the error if that fails."""
    # A time zone is identified by its name.
    if isinstance(value, tzinfo):
        value = str(value)
    try:
        content_type, data = encode(JSON_CODEC, value)
    except InvalidRequest as error:
        reason = error.detail.get("why", error.message)
        raise InvalidRequest(
            f"{label}: {reason}. Alternatively, identify the call with a serializable `step(key=...)`."
        ) from error
    # The codec returns a ``bytes`` value as it is instead of as JSON, so such a value becomes a hexadecimal string.
    return dump_canonical_json(json.loads(data) if content_type.startswith(JSON) else data.hex())
