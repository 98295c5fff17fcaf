"""Bodies of requests, as they were before somebody compressed them: so the same request is the same, packed or not."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import Final

import anyio
from starlette.requests import ClientDisconnect, Request

from tq import limits
from tq.errors import Backpressure, InvalidRequest, PayloadTooLarge
from tq.util.receive_budget import SMALL_BYTES, Uploads

BODY_BYTES_MAX: Final = 4 * limits.BATCH_BYTES_MAX // 3 + limits.MIB
"""A batch as Base64, and what stands around it."""
PIECE_BYTES_MAX: Final = limits.MIB
"""Of what is unpacked at a time: a few bytes can stand for gigabytes."""
PACKED: Final = {"gzip": 31, "x-gzip": 31, "deflate": 15}
"""By ``Content-Encoding``, as zlib calls it."""


class WrongMediaType(InvalidRequest):
    status = 415


async def read_body(request: Request) -> bytes:
    """Raises PayloadTooLarge, InvalidRequest, Backpressure: it stopped arriving while others waited."""
    uploads: Uploads = request.app.state.uploads
    with anyio.CancelScope() as stalled:
        try:
            return await _read(request, uploads, stalled.cancel)
        finally:
            uploads.end(request)
    raise Backpressure(
        "the upload was aborted because it stalled while other uploads were waiting. Send the request again",
        retry_after=1,
    )


async def _read(request: Request, uploads: Uploads, give_up: Callable[[], object]) -> bytes:
    coding = request.headers.get("content-encoding", "identity").strip().lower()
    if coding not in ("identity", *PACKED):
        raise WrongMediaType(f"unsupported Content-Encoding {coding[:100]!r}. Use gzip or deflate, or omit the header")
    packed = None if coding == "identity" else _Packed(coding)
    parts: list[bytes] = []
    size = 0
    try:
        async for sent in request.stream():
            for part in (sent,) if packed is None else packed.take(sent):
                size += len(part)
                if size > BODY_BYTES_MAX:
                    raise PayloadTooLarge.of("body", size, BODY_BYTES_MAX)
                parts.append(part)
            if size > SMALL_BYTES and (turn := uploads.brought(request, size, BODY_BYTES_MAX, give_up)) is not None:
                await turn.wait()
    except ClientDisconnect:
        raise InvalidRequest("the client disconnected before it had sent the whole request body") from None
    if packed is not None:
        packed.end()
    return b"".join(parts)


class _Packed:
    def __init__(self, coding: str) -> None:
        self._coding = coding
        self._unpacker = zlib.decompressobj(PACKED[coding])
        self._has_begun = False

    def take(self, data: bytes) -> Iterator[bytes]:
        part = b""
        while data or (len(part) == PIECE_BYTES_MAX and not self._unpacker.eof):
            if self._unpacker.eof:  # gzip may have several parts
                self._unpacker = zlib.decompressobj(PACKED[self._coding])
            self._has_begun = True
            try:
                part = self._unpacker.decompress(data, PIECE_BYTES_MAX)
            except zlib.error as error:
                raise self._wrong(str(error)) from None
            yield part
            data = self._unpacker.unconsumed_tail or self._unpacker.unused_data

    def end(self) -> None:
        if self._has_begun and not self._unpacker.eof:
            raise self._wrong("the data is truncated")

    def _wrong(self, why: str) -> InvalidRequest:
        return InvalidRequest(f"cannot decompress the request body with its Content-Encoding, {self._coding}: {why}")
