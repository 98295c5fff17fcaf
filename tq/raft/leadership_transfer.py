"""Leadership transfer: proposals pause until the successor has the whole log, and it is then sent TimeoutNow.

PySyncObj does not transfer leadership to a peer that lacks an entry, so nothing may be appended during the transfer.
The transfer ends at a deadline even if no new leader was elected, and proposals then resume.
"""

from tq import limits
from tq.errors import Backpressure
from tq.raft.pysyncobj_adapter import SyncObjAdapter


class LeadershipTransfer:
    """The state of a leadership transfer.

    Attributes:
        target: the successor, or None if no transfer is in progress.
    """

    def __init__(self, timeout_s: float) -> None:
        self.target: str | None = None
        self._timeout_s = timeout_s
        self._deadline_s = 0.0
        # Whether the target has been sent TimeoutNow, the message that makes it start an election.
        self._is_timeout_now_sent = False

    def begin(self, target: str, now_s: float) -> None:
        """Start a transfer to the node ``target``, and start its timeout."""
        self.target, self._deadline_s, self._is_timeout_now_sent = target, now_s + self._timeout_s, False

    def end(self) -> None:
        self.target = None

    def check_inactive(self) -> None:
        """Raise Backpressure if a transfer is in progress."""
        if self.target is not None:
            raise Backpressure(
                f"leadership is being transferred to {self.target}. The request had no effect. Retry shortly",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )

    def poll(self, syncobj: SyncObjAdapter, now_s: float) -> str | None:
        """Return the successor's id if it should now be sent TimeoutNow, which makes it start an election.

        That happens once per transfer, when the successor has the whole log. All other calls return None. A transfer
        that has passed its deadline is abandoned.
        """
        if self.target is None:
            return None
        if now_s >= self._deadline_s:
            self.end()
            return None
        if not self._is_timeout_now_sent and syncobj.try_transfer(self.target):
            self._is_timeout_now_sent = True
            return self.target
        return None

    def next_deadline_s(self) -> float:
        """Return the monotonic time at which the transfer is abandoned, or infinity if none is in progress."""
        return self._deadline_s if self.target is not None else float("inf")
