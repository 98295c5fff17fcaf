"""Handing leadership over: proposals pause until the next leader has everything, then it is told to campaign at once.

SyncObj refuses to hand over to a member that lacks an entry, so nothing may be appended meanwhile. All of it ends by a
deadline, with or without a new leader, and proposals go on.
"""

from __future__ import annotations

from tq import limits
from tq.errors import Backpressure
from tq.raft.pysyncobj_adapter import SyncObjAdapter


class LeadershipTransfer:
    """
    Attributes:
        target: who is to lead, or None if nothing is under way.
    """

    def __init__(self, deadline_s: float) -> None:
        self.target: str | None = None
        self._timeout_s = deadline_s
        self._deadline_s = 0.0
        self._is_timeout_now_sent = False

    def begin(self, target: str, now_s: float) -> None:
        self.target, self._deadline_s, self._is_timeout_now_sent = target, now_s + self._timeout_s, False

    def end(self) -> None:
        self.target = None

    def check_inactive(self) -> None:
        """Raises Backpressure while proposals pause."""
        if self.target is not None:
            raise Backpressure(
                f"leadership is being transferred to {self.target}. The request had no effect. Retry shortly",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )

    def poll(self, core: SyncObjAdapter, now_s: float) -> str | None:
        """Returns whom to tell now that it is to campaign, if it is time."""
        if self.target is None:
            return None
        if now_s >= self._deadline_s:
            self.end()
            return None
        if not self._is_timeout_now_sent and core.try_transfer(self.target):
            self._is_timeout_now_sent = True
            return self.target
        return None

    def next_deadline_s(self) -> float:
        return self._deadline_s if self.target is not None else float("inf")
