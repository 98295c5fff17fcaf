"""An HTTP API that limits requests and tokens per minute, like a provider of language models.

It counts over a sliding window. Unlike a token bucket or a fixed window, that allows no minute to exceed the limits.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

WINDOW_SECONDS: Final = 60.0
REQUESTS_PER_WINDOW: Final = 5_000
TOKENS_PER_WINDOW: Final = 2_000_000


class Provider:
    """The provider's accounts. They may be used from any thread.

    Attributes:
        accepted: The time and the tokens of every accepted call.
        rejected: The number of calls that got a 429.
    """

    def __init__(self) -> None:
        self.accepted: list[tuple[float, int]] = []
        self.rejected = 0
        self._window: deque[tuple[float, int]] = deque()
        self._window_tokens = 0
        self._lock = threading.Lock()

    def call(self, now: float, tokens: int) -> int:
        """Return 0 if a call is accepted, and otherwise the whole seconds after which it would fit."""
        with self._lock:
            while self._window and self._window[0][0] <= now - WINDOW_SECONDS:
                self._window_tokens -= self._window.popleft()[1]
            excess_requests = len(self._window) + 1 - REQUESTS_PER_WINDOW
            excess_tokens, fits_at = self._window_tokens + tokens - TOKENS_PER_WINDOW, now
            for called_at, called_tokens in self._window:
                if excess_requests <= 0 and excess_tokens <= 0:
                    break
                excess_requests, excess_tokens = excess_requests - 1, excess_tokens - called_tokens
                fits_at = called_at + WINDOW_SECONDS
            if fits_at > now:
                self.rejected += 1
                return math.ceil(fits_at - now)
            self._window.append((now, tokens))
            self._window_tokens += tokens
            self.accepted.append((now, tokens))
            return 0


class _Server(ThreadingHTTPServer):
    request_queue_size = 512  # A burst of starts connects all at once.


@contextmanager
def serve(provider: Provider) -> Iterator[int]:
    """Serve ``POST /TOKENS`` on a free loopback port, and provide the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            retry_after = provider.call(time.monotonic(), int(self.path[1:]))
            self.send_response_only(HTTPStatus.TOO_MANY_REQUESTS if retry_after else HTTPStatus.OK)
            if retry_after:
                self.send_header("Retry-After", str(retry_after))
            self.end_headers()

    with _Server(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, name="mock-provider")
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()
