"""Reads and decompresses request bodies, so that the rest of the API treats compressed and plain requests alike."""

import zlib
from collections.abc import Callable, Iterator
from typing import Final

import anyio
from starlette.requests import ClientDisconnect, Request

from tq import limits
from tq.errors import Backpressure, InvalidRequest, PayloadTooLarge
from tq.util.receive_budget import SMALL_BYTES, ReceiveBudget

BODY_BYTES_MAX: Final = 4 * limits.BATCH_BYTES_MAX // 3 + limits.MIB
"""The size of the largest batch in Base64, plus a margin for the surrounding JSON."""
CHUNK_BYTES_MAX: Final = limits.MIB
"""The most data to decompress at a time, because a few compressed bytes can expand to gigabytes."""
ZLIB_WBITS: Final = {"gzip": 31, "x-gzip": 31, "deflate": 15}
"""The ``wbits`` argument of zlib for each supported ``Content-Encoding``."""


class WrongMediaType(InvalidRequest):
    """The request has a ``Content-Type`` or ``Content-Encoding`` that the API does not support."""

    status = 415


async def read_body(request: Request) -> bytes:
    """Return the decompressed body of a request.

    Raises:
        PayloadTooLarge: The body exceeds ``BODY_BYTES_MAX``.
        InvalidRequest: The body is incomplete or cannot be decompressed.
        Backpressure: The upload stalled while other uploads were waiting for memory.
    """
    # All uploads share this memory budget. It cancels the scope below if this upload stalls while others wait.
    uploads: ReceiveBudget = request.app.state.uploads
    with anyio.CancelScope() as cancel_scope:
        try:
            return await _read_chunks(request, uploads, cancel_scope.cancel)
        finally:
            uploads.release(request)
    # This line is reached only if the scope was cancelled.
    raise Backpressure(
        "the upload was aborted because it stalled while other uploads were waiting. Send the request again",
        retry_after=1,
    )


async def _read_chunks(request: Request, uploads: ReceiveBudget, abort: Callable[[], object]) -> bytes:
    """Read and decompress a body within the shared budget, which calls ``abort`` if it stalls while others wait."""
    encoding = request.headers.get("content-encoding", "identity").strip().lower()
    if encoding not in ("identity", *ZLIB_WBITS):
        raise WrongMediaType(
            f"unsupported Content-Encoding {encoding[:100]!r}. Use gzip or deflate, or omit the header"
        )
    decompressor = None if encoding == "identity" else _Decompressor(encoding)
    chunks: list[bytes] = []
    size = 0
    try:
        async for received in request.stream():
            for chunk in (received,) if decompressor is None else decompressor.feed(received):
                size += len(chunk)
                if size > BODY_BYTES_MAX:
                    raise PayloadTooLarge.of("body", size, BODY_BYTES_MAX)
                chunks.append(chunk)
            if size > SMALL_BYTES:
                resume_event = uploads.record_progress(request, size, BODY_BYTES_MAX, abort)
                if resume_event is not None:
                    await resume_event.wait()
    except ClientDisconnect:
        raise InvalidRequest("the client disconnected before it had sent the whole request body") from None
    if decompressor is not None:
        decompressor.finish()
    return b"".join(chunks)


class _Decompressor:
    """An incremental gzip or deflate decompressor with bounded output chunks."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._zlib = zlib.decompressobj(ZLIB_WBITS[encoding])
        self._has_received_data = False  # An empty body does not count as a truncated stream.

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Decompress received data, and yield chunks of at most ``CHUNK_BYTES_MAX``.

        After a full chunk, zlib may hold more output even though it has consumed all input, so it is called again.
        """
        chunk = b""
        while data or (len(chunk) == CHUNK_BYTES_MAX and not self._zlib.eof):
            if self._zlib.eof:  # A gzip file may consist of several members.
                self._zlib = zlib.decompressobj(ZLIB_WBITS[self._encoding])
            self._has_received_data = True
            try:
                chunk = self._zlib.decompress(data, CHUNK_BYTES_MAX)
            except zlib.error as error:
                raise self._build_error(str(error)) from None
            yield chunk
            # Continue with the input that the output limit left unread, or with the input after the end of a gzip
            # member.
            data = self._zlib.unconsumed_tail or self._zlib.unused_data

    def finish(self) -> None:
        """Raise InvalidRequest if the compressed stream is incomplete."""
        if self._has_received_data and not self._zlib.eof:
            raise self._build_error("the data is truncated")

    def _build_error(self, reason: str) -> InvalidRequest:
        return InvalidRequest(
            f"cannot decompress the request body with its Content-Encoding, {self._encoding}: {reason}"
        )
