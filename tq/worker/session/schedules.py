"""Tell the cluster which schedules the app has in its code: all of them, with each session, until that was answered.

Brokers that do not know schedules yet say UNSUPPORTED, and are asked again later: a cluster is upgraded while its
workers run. Nothing else waits for the answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from tq.errors import TqError, Unsupported, from_wire
from tq.protocol import messages as m

AGAIN_MS: Final = 1_000
UPGRADED_MS: Final = 60_000
REFUSED: Final = "broker rejected a schedule"
LATER: Final = "schedules are inactive until the brokers are upgraded"
"""Events of the log."""

Note = Callable[[str, dict[str, Any]], None]


class Declaring:
    def __init__(self, crons: Sequence[tuple[str, dict[str, Any]]], note: Note) -> None:
        """crons: name and plan each."""
        self._crons = [[name, plan] for name, plan in crons]
        self._note = note
        self._after_ms: int | None = None  # None: nothing is left to say
        self._rid: int | None = None
        self._is_told = False

    def opened(self) -> None:
        """A session that has declared nothing."""
        self._rid = None
        self._after_ms = 0 if self._crons else None

    def disconnected(self) -> None:
        self._rid = None  # it is asked again; to hear it twice does no harm

    def wake_ms(self) -> int | None:
        """When there is something to say."""
        return self._after_ms if self._rid is None else None

    def take(self, next_rid: Callable[[], int], session: bytes, now_ms: int) -> list[m.Message]:
        if self._after_ms is None or self._rid is not None or now_ms < self._after_ms:
            return []
        self._rid = next_rid()
        return [m.DeclareCrons(self._rid, session, self._crons)]

    def answered(self, reply: m.DeclareCronsReply) -> None:
        if reply.rid != self._rid:
            return
        self._rid = self._after_ms = None
        for (name, _plan), error in zip(self._crons, reply.items, strict=False):
            if error is not None:
                self._note(REFUSED, {"name": name, "error": from_wire(error).message})

    def refused(self, rid: int, error: TqError, now_ms: int) -> bool:
        """Whether it was about this."""
        if rid != self._rid:
            return False
        self._rid = None
        if error.retryable:
            self._after_ms = now_ms + AGAIN_MS
        elif isinstance(error, Unsupported):
            self._after_ms = now_ms + UPGRADED_MS
            if not self._is_told:
                self._is_told = True
                self._note(LATER, {"error": error.message})
        else:
            self._after_ms = None
            self._note(REFUSED, {"name": "all", "error": error.message})
        return True
