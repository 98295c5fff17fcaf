"""Decompression of request bodies."""

import asyncio
import gzip
import time
import zlib
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.requests import Request

from tq.errors import InvalidRequest, PayloadTooLarge
from tq.util.receive_budget import ReceiveBudget
from tq.web.api.decompress import BODY_BYTES_MAX, CHUNK_BYTES_MAX, read_body

DATA = bytes(range(256)) * 40


def read(coding: str, parts: Sequence[bytes]) -> bytes:
    messages = [{"type": "http.request", "body": part, "more_body": True} for part in parts]
    messages.append({"type": "http.request", "body": b"", "more_body": False})

    async def receive() -> dict[str, Any]:
        return messages.pop(0)

    headers = [(b"content-encoding", coding.encode())] if coding else []
    app = SimpleNamespace(state=SimpleNamespace(uploads=ReceiveBudget(asyncio.Event, time.monotonic)))
    return asyncio.run(read_body(Request({"type": "http", "headers": headers, "app": app}, receive)))


@pytest.mark.parametrize(
    ("coding", "sent"),
    [
        ("", DATA),
        ("identity", DATA),
        ("gzip", gzip.compress(DATA)),
        ("GZIP", gzip.compress(DATA[:100]) + gzip.compress(DATA[100:])),
        ("x-gzip", gzip.compress(DATA)),
        ("deflate", zlib.compress(DATA)),
    ],
)
@pytest.mark.parametrize("size", [1, 100, 100_000])
def test_body_is_decompressed(coding: str, sent: bytes, size: int) -> None:
    assert read(coding, [sent[at : at + size] for at in range(0, len(sent), size)]) == DATA


@pytest.mark.parametrize("size", [0, CHUNK_BYTES_MAX, 3 * CHUNK_BYTES_MAX, 3 * CHUNK_BYTES_MAX + 1])
def test_highly_compressed_body_is_decompressed(size: int) -> None:
    assert read("gzip", [gzip.compress(bytes(size))]) == bytes(size)


def test_oversized_body_is_rejected() -> None:
    with pytest.raises(PayloadTooLarge):
        read("gzip", [gzip.compress(bytes(BODY_BYTES_MAX + 1))])


@pytest.mark.parametrize(
    ("coding", "sent", "pattern"),
    [
        ("gzip", DATA, "decompress.*gzip"),
        ("gzip", gzip.compress(DATA)[:-1], "truncated"),
        ("br", DATA, "'br'.*gzip or deflate"),
    ],
)
def test_invalid_encoding_is_rejected(coding: str, sent: bytes, pattern: str) -> None:
    with pytest.raises(InvalidRequest, match=pattern):
        read(coding, [sent])
