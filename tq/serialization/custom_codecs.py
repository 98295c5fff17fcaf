"""Properties of user-defined codecs, and the way in which workers call them.

A codec may depend on a service, such as a key store. If a durable task's function saw that service's error, it could
take a path that no replay repeats, or end in the middle of a replay and be paused although its code has not changed.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn, Protocol

from tq.errors import InvalidRequest
from tq.serialization.codecs import BYTES, JSON, Codec, JsonCodec
from tq.serialization.coercion import encode_coercing, has_user_class
from tq.util.running_task import CURRENT_CONTEXT
lazy from tq.serialization.model_defaults import iter_models
lazy from tq.serialization.set_order import SetOrder, ordering_sets

TRIES_MAX: Final = 3
_REDACTED_REASON: Final = "the value does not fit its declared type (details are omitted because the codec encrypts)"


def is_default(codec: Codec) -> bool:
    """Return whether a codec is known to produce plain JSON. A subclass of ``JsonCodec`` may produce anything."""
    return codec.__class__ is JsonCodec


def may_store_defaults(value: Any) -> bool:
    """Return whether a value's encoding may contain generated defaults."""
    if "pydantic" not in sys.modules:
        return False
    return next(iter_models(value), None) is not None


def may_differ_from_key_form(value: Any, hint: Any) -> bool:
    """Return whether a value's encoding may differ from the form in which it is hashed."""
    return has_user_class(hint) or may_store_defaults(value)


def encrypts(codec: Codec | None) -> bool:
    """Return whether a codec declares that the brokers must not learn anything about the values that it encodes."""
    return getattr(codec, "encrypts", False) is True


def is_randomized(codec: Codec, value: Any, hint: Any, data: bytes) -> bool:
    """Return whether a codec gives different bytes for equal values. ``data`` is an earlier encoding of ``value``."""
    if is_default(codec):
        return False
    with ordering_sets(SetOrder.UNCHANGED) as ordering:
        again = encode_coercing(guarded(codec), value, hint)[1]
        # The earlier encoding may have had sorted sets.
        return again != (encode_coercing(guarded(codec), value, hint)[1] if ordering.has_sets else data)


def guarded(codec: Codec) -> Codec:
    """Return the codec in the form in which a running task calls it. Outside a worker, it is unchanged."""
    if codec.__class__ is JsonCodec:
        return codec
    context = CURRENT_CONTEXT.get(None)
    return codec if context is None or context.channel is None else _GuardedCodec(codec, context.step_log)


class _Run(Protocol):
    """The members of a durable task's ``StepLog`` that its codec uses."""

    is_closed: bool

    def fail_attempt(self, error: Exception) -> NoReturn: ...


class _GuardedCodec:
    """A codec that repeats a failed call, and keeps encrypted values out of its errors, which the brokers store."""

    def __init__(self, codec: Codec, step_log: _Run | None) -> None:
        self._codec = codec
        self._step_log = step_log

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        try:
            return self._call(self._codec.encode, value, hint)
        except OSError as error:
            if self._step_log is None or self._step_log.is_closed:
                raise
            self._step_log.fail_attempt(error)

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return self._call(self._codec.decode, data, content_type, hint)

    def _call[T](self, method: Callable[..., T], *args: Any) -> T:
        tries_left = TRIES_MAX
        while True:
            try:
                return method(*args)
            except InvalidRequest as error:
                # The location can contain dict keys, and the reason can quote the value.
                label = error.detail.get("label")
                if label is None or not encrypts(self._codec):
                    raise
                detail = {"field": label, "label": label, "location": "", "why": _REDACTED_REASON}
                raise InvalidRequest(f"{label}: {_REDACTED_REASON}", detail=detail) from None
            except Exception:
                tries_left -= 1
                if not tries_left:
                    raise


class ResultDecoder:
    """Decodes the results of other tasks, which may have another codec than the task that receives them.

    The brokers pass on a result without its task's type, so the codec is chosen by the content type.
    """

    def __init__(self, own_codec: Codec, app_codecs: Iterable[Codec]) -> None:
        self._codecs = list({id(codec): codec for codec in (own_codec, *app_codecs)}.values())
        self._content_types: dict[int, set[str]] = {}  # By the codec's `id`.

    def is_own(self, content_type: str) -> bool:
        """Return whether the receiver's own codec is the one that decodes this content type."""
        return len(self._codecs) == 1 or self._writers_of(content_type)[:1] == self._codecs[:1]

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        """Decode with the first suitable codec that succeeds, or raise the first one's error."""
        codecs = self._codecs
        if len(codecs) > 1:
            # The default codec returns any data as it is if `hint` is bytes, so it is the last resort.
            codecs = self._writers_of(content_type) or sorted(codecs, key=is_default)
        errors = []
        for codec in codecs:
            try:
                return guarded(codec).decode(data, content_type, hint)
            except OSError:
                raise
            except Exception as error:  # noqa: BLE001  # A custom codec can raise anything for another codec's data.
                errors.append(error)
        raise errors[0]

    def _writers_of(self, content_type: str) -> list[Codec]:
        return [codec for codec in self._codecs if content_type in self._content_types_of(codec)]

    def _content_types_of(self, codec: Codec) -> set[str]:
        if is_default(codec):
            return {JSON, BYTES}
        if id(codec) not in self._content_types:
            try:
                content_types = {guarded(codec).encode(sample, type(sample))[0] for sample in ("", b"")}
            except OSError:
                raise
            except Exception:  # noqa: BLE001  # The codec supports only its own task's types.
                content_types = set()
            self._content_types[id(codec)] = content_types
        return self._content_types[id(codec)]
