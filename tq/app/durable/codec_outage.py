"""Distinguishes an outage of a codec from a value or a stored error that can never be decoded.

An error that cannot be rebuilt becomes a ``RemoteError``. That is correct only if every run gets the same exception, so
it must not happen because a service that the codec depends on is unavailable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tq.app.durable.errors.restore import restore_error
from tq.app.serialization.codecs import Codec
from tq.errors import InvalidRequest
from tq.model.step_record import StepRecord


class CodecOutage(Exception):
    """The codec cannot decode even a trivial value. ``error`` is the exception that it raised."""

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error = error


def restore_error_exactly(codec: Codec, record: StepRecord) -> BaseException:
    """Rebuild a stored error as a working codec would, or raise ``CodecOutage``."""
    watched = _WatchedCodec(codec)
    error = restore_error(watched, record)
    if not watched.has_failed:
        return error
    _probe(codec)
    return restore_error(codec, record)  # The codec works now, so a second failure is caused by the value.


def is_malformed(codec: Codec, decode: Callable[[], object], error: Exception) -> bool:
    """Return whether ``decode`` raised ``error`` because of its value, and not because of an outage of ``codec``."""
    if isinstance(error, InvalidRequest):
        return True
    try:
        _probe(codec)
        decode()
    except Exception as failure:  # noqa: BLE001 - a custom codec can raise anything
        return not isinstance(failure, CodecOutage | OSError)
    return False


def _probe(codec: Codec) -> None:
    try:
        content_type, data = codec.encode("", Any)
        codec.decode(data, content_type, Any)
    except Exception as failure:  # A custom codec can raise anything.
        raise CodecOutage(failure) from failure


class _WatchedCodec:
    """A codec that notes whether decoding has failed."""

    def __init__(self, codec: Codec) -> None:
        self.has_failed = False
        self._codec = codec

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return self._codec.encode(value, hint)

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        try:
            return self._codec.decode(data, content_type, hint)
        except Exception:
            self.has_failed = True
            raise
