"""Properties of user-defined codecs, and the handling of their failures in a durable task.

A codec may depend on a service, such as a key store. If a durable task's function saw that service's error, it could
take a path that no replay repeats, or end in the middle of a replay and be paused although its code has not changed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from tq.app.serialization.codecs import Codec, JsonCodec
from tq.errors import InvalidRequest
from tq.verdicts import Stopped
from tq.worker.context import CURRENT
from tq.worker.durable.step_log import StepLog

T = TypeVar("T")
TRIES_MAX: Final = 3


def is_default(codec: Codec) -> bool:
    """Return whether a codec is known to produce plain JSON. A subclass of ``JsonCodec`` may produce anything."""
    return codec.__class__ is JsonCodec


def encrypts(codec: Codec | None) -> bool:
    """Return whether a codec declares that the brokers must not learn anything about the values that it encodes."""
    return getattr(codec, "encrypts", False) is True


def is_randomized(codec: Codec, value: Any, hint: Any, data: bytes) -> bool:
    """Return whether a codec gives different bytes for equal values. ``data`` is an earlier encoding of ``value``."""
    return not is_default(codec) and guarded(codec).encode(value, hint)[1] != data


def guarded(codec: Codec) -> Codec:
    """Return a form of the codec that hides temporary failures from the running task, if that has a step history."""
    if codec.__class__ is JsonCodec:
        return codec
    context = CURRENT.get(None)
    if context is None or context.channel is None or context.step_log is None or context.step_log.is_closed:
        return codec
    return _GuardedCodec(codec, context.step_log)


class _GuardedCodec:
    """A codec that repeats a failed call, and fails the attempt if an ``OSError`` persists."""

    def __init__(self, codec: Codec, step_log: StepLog) -> None:
        self._codec = codec
        self._step_log = step_log

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return self._call(self._codec.encode, value, hint)

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return self._call(self._codec.decode, data, content_type, hint)

    def _call(self, method: Callable[..., T], *args: Any) -> T:
        for _try in range(TRIES_MAX - 1):
            try:
                return method(*args)
            except InvalidRequest:
                raise
            except Exception:  # noqa: BLE001, S112  # The last try reports a failure that persists.
                continue
        try:
            return method(*args)
        except OSError as error:
            with self._step_log.writer.lock:
                self._step_log.writer.fail_attempt(error)
                self._step_log.sequencer.stop()
            raise Stopped from error
