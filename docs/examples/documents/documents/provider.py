"""A mock of OpenAI's HTTP API, which limits requests and tokens per minute. Run this module to serve it."""

import base64
import json
import math
import random
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any
from wsgiref.simple_server import make_server

WINDOW_S = 60
DIMENSIONS = 1_536


class Rejected(Exception):
    """An error response."""

    def __init__(self, status: str, *headers: tuple[str, str]) -> None:
        self.status, self.headers = status, headers


def vector_of(text: str) -> bytes:
    """Return a text's embedding as 32-bit floats."""
    numbers = random.Random(text)
    return struct.pack(f"<{DIMENSIONS}f", *(numbers.random() for _ in range(DIMENSIONS)))


class Provider:
    """The API as a WSGI application, with counters for tests. It counts the calls and tokens of the last minute."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:  # Tests pass another clock.
        self.requests_max = 600
        self.tokens_max = 200_000
        self.unavailable_until = 0.0
        self.rejected = 0
        self.tokens_used = 0
        self.prompts: list[str] = []
        self.batch_sizes: list[int] = []
        self._clock = clock
        self._window: deque[tuple[float, int]] = deque()
        self._lock = threading.Lock()

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
        request = json.loads(environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"])))
        status, headers = "200 OK", [("Content-Type", "application/json")]
        try:
            body = self.embed(request) if environ["PATH_INFO"].endswith("/embeddings") else self.complete(request)
        except Rejected as error:
            status, body = error.status, {"error": {"message": error.status}}
            headers += error.headers
        start_response(status, headers)
        return [json.dumps(body).encode()]

    def complete(self, request: dict[str, Any]) -> dict[str, Any]:
        prompt = request["messages"][-1]["content"]
        usage = self._admit(len(prompt) // 3 + 200)
        self.prompts.append(prompt)
        return {"choices": [{"message": {"role": "assistant", "content": "A summary."}}], "usage": usage}

    def embed(self, request: dict[str, Any]) -> dict[str, Any]:
        texts = request["input"]
        if any("\0" in text or not text.strip() for text in texts):
            raise Rejected("400 Bad Request")  # The response does not identify the text.
        usage = self._admit(sum(len(text) // 3 + 1 for text in texts))
        self.batch_sizes.append(len(texts))
        vectors = [base64.b64encode(vector_of(text)).decode() for text in texts]
        return {"data": [{"index": n, "embedding": vector} for n, vector in enumerate(vectors)], "usage": usage}

    def _admit(self, tokens: int) -> dict[str, int]:
        with self._lock:
            now, window = self._clock(), self._window
            while window and window[0][0] <= now - WINDOW_S:
                window.popleft()
            wait_s = self.unavailable_until - now
            is_full = len(window) >= self.requests_max or sum(used for _, used in window) + tokens > self.tokens_max
            if window and is_full:
                wait_s = max(wait_s, window[0][0] + WINDOW_S - now)
            if wait_s > 0:
                self.rejected += 1
                raise Rejected("429 Too Many Requests", ("Retry-After", str(math.ceil(wait_s))))
            window.append((now, tokens))
            self.tokens_used += tokens
        return {"total_tokens": tokens}


if __name__ == "__main__":
    make_server("127.0.0.1", 8001, Provider()).serve_forever()
