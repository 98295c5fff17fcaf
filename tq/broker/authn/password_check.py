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

from tq.auth.passwords import is_right
from tq.broker.core.background import LongWork
from tq.errors import BrokerUnavailable, TqError
from tq.system import Clock, Random

WAITING_MAX: Final = 20
REST_TIMES: Final = 9  # as long as a wrong one took
LATE_MS: Final = 4_000  # less than a client waits for the answer to HELLO

Done = Callable[[bool | TqError], None]


class PasswordCheck:
    def __init__(
        self, work: LongWork, clock: Clock, random: Random, judge: Callable[[str, bytes], bool] = is_right
    ) -> None:
        self._work = work
        self._clock = clock
        self._judge = judge
        self._random = random
        self._salt = b""
        self._right: dict[bytes, bytes] = {}  # hash -> fingerprint
        self._waiting: deque[tuple[str, bytes, Done, int]] = deque()
        self._present: tuple[str, bytes, Done, int] | None = None
        self._was_right = False
        self._rest_until_ms = 0

    @property
    def is_busy(self) -> bool:
        return self._present is not None or bool(self._waiting)

    def check(self, secret: str, hash_: bytes, done: Done) -> None:
        """Call ``done`` once, now or by a later ``look``."""
        self._salt = self._salt or self._random.bytes(32)
        if hmac.compare_digest(self._right.get(hash_, b""), self._fingerprint(secret)):
            done(True)
        elif len(self._waiting) >= WAITING_MAX:
            done(_overloaded())
        else:
            self._waiting.append((secret, hash_, done, self._clock.monotonic_ms()))

    def look(self) -> None:
        has_ended = self._present is not None and self._work.take()
        now_ms = self._clock.monotonic_ms()
        if self._present is not None and has_ended:
            secret, hash_, done, began_ms = self._present
            self._present = None
            if self._was_right:
                self._right[hash_] = self._fingerprint(secret)
            else:
                self._rest_until_ms = now_ms + REST_TIMES * (now_ms - began_ms)
            done(self._was_right)
        while self._waiting and now_ms - self._waiting[0][3] >= LATE_MS:
            self._waiting.popleft()[2](_overloaded())
        if self._present is None and self._waiting and now_ms >= self._rest_until_ms:
            secret, hash_, done, _came_ms = self._waiting.popleft()
            self._present = (secret, hash_, done, now_ms)
            self._work.start(lambda: self._run(secret, hash_))

    def close(self) -> None:
        self._work.close()

    def _run(self, secret: str, hash_: bytes) -> None:
        """On the thread."""
        self._was_right = self._judge(secret, hash_)

    def _fingerprint(self, secret: str) -> bytes:
        return hmac.digest(self._salt, secret.encode(), "sha256")


def _overloaded() -> BrokerUnavailable:
    return BrokerUnavailable("too many logins are waiting for a password check. Try again in a moment", retry_after=1)
