"""A mock of a language model's API, which limits requests and tokens per minute. It runs inside the worker."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

WINDOW_S = 60
REQUESTS_MAX = 600
TOKENS_MAX = 200_000
BATCH_MAX = 64


class TooManyRequests(Exception):
    """An HTTP 429 response with its Retry-After header, in seconds."""

    def __init__(self, retry_after: float) -> None:
        super().__init__(f"429 Too Many Requests, retry after {retry_after:.1f} s")
        self.retry_after = retry_after


class BadRequest(Exception):
    """An HTTP 400 response. It does not identify the text that caused it."""


@dataclass(frozen=True)
class Reply:
    text: str
    total_tokens: int


@dataclass(frozen=True)
class Embeddings:
    vectors: list[list[float] | None]  # None stands for a text that the provider rejected.
    total_tokens: int


class Provider:
    """The API, with counters for tests. It counts the calls and tokens of the last 60 seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:  # Tests pass another clock.
        self.unavailable_until = 0.0
        self.rejected = 0
        self.tokens_used = 0
        self.prompts: list[str] = []
        self.batch_sizes: list[int] = []
        self._clock = clock
        self._window: deque[tuple[float, int]] = deque()
        self._lock = threading.Lock()

    def complete(self, prompt: str) -> Reply:
        total_tokens = len(prompt) // 3 + 200
        self._admit(total_tokens)
        self.prompts.append(prompt)
        return Reply(f"Summary of {prompt[:20]}", total_tokens)

    def embed(self, texts: list[str]) -> Embeddings:
        if len(texts) > BATCH_MAX:
            raise ValueError(f"a request can have at most {BATCH_MAX} texts")
        if any("\0" in text for text in texts):
            raise BadRequest("a text contains a null character")
        total_tokens = sum(len(text) // 3 + 1 for text in texts)
        self._admit(total_tokens)
        self.batch_sizes.append(len(texts))
        return Embeddings([[float(len(text))] if text.strip() else None for text in texts], total_tokens)

    def _admit(self, tokens: int) -> None:
        with self._lock:
            now, window = self._clock(), self._window
            while window and window[0][0] <= now - WINDOW_S:
                window.popleft()
            wait_s = self.unavailable_until - now
            is_full = len(window) >= REQUESTS_MAX or sum(used for _, used in window) + tokens > TOKENS_MAX
            if window and is_full:
                wait_s = max(wait_s, window[0][0] + WINDOW_S - now)
            if wait_s > 0:
                self.rejected += 1
                raise TooManyRequests(wait_s)
            window.append((now, tokens))
            self.tokens_used += tokens
