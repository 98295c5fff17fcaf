"""Verifies user-chosen passwords (``tq.auth.passwords``) one at a time, outside the event loop.

Each check costs about half a second of CPU time. A correct password is cached as a salted fingerprint, so a thousand
reconnecting workers cost no more than one. After a wrong password, the next check is delayed. Password guessing
therefore gets at most a tenth of a CPU, and cannot lock out clients whose password is already cached.
"""

from __future__ import annotations

import hmac
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from tq.auth.passwords import verify
from tq.broker.core.background import BackgroundRunner
from tq.errors import BrokerUnavailable, TqError
from tq.system import Clock, Random

PENDING_MAX: Final = 20
FAILURE_DELAY_FACTOR: Final = 9  # After a failure, pause for this multiple of the check's duration.
QUEUE_TIMEOUT_MS: Final = 4_000  # Shorter than the client's timeout for HELLO.

ResultCallback = Callable[[bool | TqError], None]
"""Receives whether the password is correct, or an error if it could not be checked."""


class _Check(NamedTuple):
    secret: str
    secret_hash: bytes
    done: ResultCallback
    since_ms: int  # When it was queued or, once it is running, when it started.


class PasswordChecker:
    """A queue of password checks, with a cache of correct passwords."""

    def __init__(
        self, background: BackgroundRunner, clock: Clock, random: Random, verify: Callable[[str, bytes], bool] = verify
    ) -> None:
        self._background = background
        self._clock = clock
        self._verify = verify
        self._random = random
        # The real password check is slow, so a correct password is cached as a fast salted hash (a "fingerprint"). The
        # salt is generated on first use.
        self._salt = b""
        self._verified: dict[bytes, bytes] = {}  # The fingerprints of correct passwords, by their stored slow hash.
        self._pending: deque[_Check] = deque()
        self._current: _Check | None = None  # The check that is running in the background.
        self._was_correct = False  # The result of that check, which the background thread sets.
        self._paused_until_ms = 0  # After a wrong password, no check starts before this time.

    @property
    def is_busy(self) -> bool:
        return self._current is not None or bool(self._pending)

    def check(self, secret: str, secret_hash: bytes, done: ResultCallback) -> None:
        """Check a password against its hash. Call ``done`` once, immediately or from a later ``tick``."""
        # The real check is slow, so ``_verified`` caches each correct password as a fast salted hash (a fingerprint).
        self._salt = self._salt or self._random.bytes(32)
        if hmac.compare_digest(self._verified.get(secret_hash, b""), self._fingerprint(secret)):
            done(True)
        elif len(self._pending) >= PENDING_MAX:
            done(_overloaded_error())
        else:
            self._pending.append(_Check(secret, secret_hash, done, self._clock.monotonic_ms()))

    def tick(self) -> None:
        """Deliver the result of a finished check, reject checks that have waited too long, and start the next one."""
        has_finished = self._current is not None and self._background.poll()
        now_ms = self._clock.monotonic_ms()
        if self._current is not None and has_finished:
            secret, secret_hash, done, started_ms = self._current
            self._current = None
            if self._was_correct:
                self._verified[secret_hash] = self._fingerprint(secret)
            else:
                # Pause after a wrong password, so that password guessing gets at most a tenth of a CPU.
                self._paused_until_ms = now_ms + FAILURE_DELAY_FACTOR * (now_ms - started_ms)
            done(self._was_correct)
        while self._pending and now_ms - self._pending[0].since_ms >= QUEUE_TIMEOUT_MS:
            self._pending.popleft().done(_overloaded_error())
        if self._current is None and self._pending and now_ms >= self._paused_until_ms:
            secret, secret_hash, done, _queued_ms = self._pending.popleft()
            self._current = _Check(secret, secret_hash, done, now_ms)
            self._background.start(lambda: self._verify_in_thread(secret, secret_hash))

    def close(self) -> None:
        self._background.close()

    def _verify_in_thread(self, secret: str, secret_hash: bytes) -> None:
        self._was_correct = self._verify(secret, secret_hash)

    def _fingerprint(self, secret: str) -> bytes:
        """Return a fast salted hash of a password, so that the cache of correct passwords holds no plain text."""
        return hmac.digest(self._salt, secret.encode(), "sha256")


def _overloaded_error() -> BrokerUnavailable:
    return BrokerUnavailable("too many logins are waiting for a password check. Try again in a moment", retry_after=1)
