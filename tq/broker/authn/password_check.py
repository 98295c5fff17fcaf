"""Whether a chosen secret is right (``tq.auth.passwords``): one is looked at a time, beside the loop, and
each costs half a second of a processor.

What was right is remembered by a fingerprint, so a thousand workers that come back cost no more than one. After a wrong
one the next waits: who guesses gets a tenth of a processor, and keeps out nobody who was here before.
"""

from __future__ import annotations

import hmac
from collections import deque
from collections.abc import Callable
from typing import Final

from tq.auth.passwords import verify
from tq.broker.core.background import BackgroundRunner
from tq.errors import BrokerUnavailable, TqError
from tq.system import Clock, Random

PENDING_MAX: Final = 20
FAILURE_DELAY_FACTOR: Final = 9  # as long as a wrong one took
QUEUE_TIMEOUT_MS: Final = 4_000  # less than a client waits for the answer to HELLO

ResultCallback = Callable[[bool | TqError], None]


class PasswordChecker:
    def __init__(
        self, work: BackgroundRunner, clock: Clock, random: Random, verify: Callable[[str, bytes], bool] = verify
    ) -> None:
        self._background = work
        self._clock = clock
        self._verify = verify
        self._random = random
        self._salt = b""
        self._verified: dict[bytes, bytes] = {}  # hash -> fingerprint
        self._pending: deque[tuple[str, bytes, ResultCallback, int]] = deque()
        self._current: tuple[str, bytes, ResultCallback, int] | None = None
        self._was_correct = False
        self._paused_until_ms = 0

    @property
    def is_busy(self) -> bool:
        return self._current is not None or bool(self._pending)

    def check(self, secret: str, hash_: bytes, done: ResultCallback) -> None:
        """Call ``done`` once, now or by a later ``look``."""
        self._salt = self._salt or self._random.bytes(32)
        if hmac.compare_digest(self._verified.get(hash_, b""), self._fingerprint(secret)):
            done(True)
        elif len(self._pending) >= PENDING_MAX:
            done(_overloaded_error())
        else:
            self._pending.append((secret, hash_, done, self._clock.monotonic_ms()))

    def tick(self) -> None:
        has_ended = self._current is not None and self._background.poll()
        now_ms = self._clock.monotonic_ms()
        if self._current is not None and has_ended:
            secret, hash_, done, began_ms = self._current
            self._current = None
            if self._was_correct:
                self._verified[hash_] = self._fingerprint(secret)
            else:
                self._paused_until_ms = now_ms + FAILURE_DELAY_FACTOR * (now_ms - began_ms)
            done(self._was_correct)
        while self._pending and now_ms - self._pending[0][3] >= QUEUE_TIMEOUT_MS:
            self._pending.popleft()[2](_overloaded_error())
        if self._current is None and self._pending and now_ms >= self._paused_until_ms:
            secret, hash_, done, _came_ms = self._pending.popleft()
            self._current = (secret, hash_, done, now_ms)
            self._background.start(lambda: self._verify_in_thread(secret, hash_))

    def close(self) -> None:
        self._background.close()

    def _verify_in_thread(self, secret: str, hash_: bytes) -> None:
        """On the thread."""
        self._was_correct = self._verify(secret, hash_)

    def _fingerprint(self, secret: str) -> bytes:
        return hmac.digest(self._salt, secret.encode(), "sha256")


def _overloaded_error() -> BrokerUnavailable:
    return BrokerUnavailable("too many logins are waiting for a password check. Try again in a moment", retry_after=1)
