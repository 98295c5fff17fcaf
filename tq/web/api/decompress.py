"""Bodies of requests, as they were before somebody compressed them: so the same request is the same, packed or not."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import Final

import anyio
from starlette.requests import ClientDisconnect, Request

from tq import limits
from tq.errors import Backpressure, InvalidRequest, PayloadTooLarge
from tq.util.receive_budget import SMALL_BYTES, ReceiveBudget

BODY_BYTES_MAX: Final = 4 * limits.BATCH_BYTES_MAX // 3 + limits.MIB
"""A batch as Base64, and what stands around it."""
CHUNK_BYTES_MAX: Final = limits.MIB
"""Of what is unpacked at a time: a few bytes can stand for gigabytes."""
ZLIB_WBITS: Final = {"gzip": 31, "x-gzip": 31, "deflate": 15}
"""By ``Content-Encoding``, as zlib calls it."""


class WrongMediaType(InvalidRequest):
    status = 415


async def read_body(request: Request) -> bytes:
    """Raises PayloadTooLarge, InvalidRequest, Backpressure: it stopped arriving while others waited."""
    uploads: ReceiveBudget = request.app.state.uploads
    with anyio.CancelScope() as stalled:
        try:
            return await _read_chunks(request, uploads, stalled.cancel)
        finally:
            uploads.release(request)
    raise Backpressure(
        "the upload was aborted because it stalled while other uploads were waiting. Send the request again",
        retry_after=1,
    )


async def _read_chunks(request: Request, uploads: ReceiveBudget, give_up: Callable[[], object]) -> bytes:
    coding = request.headers.get("content-encoding", "identity").strip().lower()
    if coding not in ("identity", *ZLIB_WBITS):
        raise WrongMediaType(f"unsupported Content-Encoding {coding[:100]!r}. Use gzip or deflate, or omit the header")
    packed = None if coding == "identity" else _Decompressor(coding)
    parts: list[bytes] = []
    size = 0
    try:
        async for sent in request.stream():
            for part in (sent,) if packed is None else packed.feed(sent):
                size += len(part)
                if size > BODY_BYTES_MAX:
                    raise PayloadTooLarge.of("body", size, BODY_BYTES_MAX)
                parts.append(part)
            if (
                size > SMALL_BYTES
                and (turn := uploads.record_progress(request, size, BODY_BYTES_MAX, give_up)) is not None
            ):
                await turn.wait()
    except ClientDisconnect:
        raise InvalidRequest("the client disconnected before it had sent the whole request body") from None
    if packed is not None:
        packed.finish()
    return b"".join(parts)


class _Decompressor:
    def __init__(self, coding: str) -> None:
        self._encoding = coding
        self._zlib = zlib.decompressobj(ZLIB_WBITS[coding])
        self._has_started = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        part = b""
        while data or (len(part) == CHUNK_BYTES_MAX and not self._zlib.eof):
            if self._zlib.eof:  # gzip may have several parts
                self._zlib = zlib.decompressobj(ZLIB_WBITS[self._encoding])
            self._has_started = True
            try:
                part = self._zlib.decompress(data, CHUNK_BYTES_MAX)
            except zlib.error as error:
                raise self._build_error(str(error)) from None
            yield part
            data = self._zlib.unconsumed_tail or self._zlib.unused_data

    def finish(self) -> None:
        if self._has_started and not self._zlib.eof:
            raise self._build_error("the data is truncated")

    def _build_error(self, why: str) -> InvalidRequest:
        return InvalidRequest(f"cannot decompress the request body with its Content-Encoding, {self._encoding}: {why}")
