"""Maps worker sessions to their connections, to push cancellations and recalls, and to release undelivered grants.

Each has a fallback. Every heartbeat reply repeats pending cancellations, a worker holds a prefetched task only briefly,
and an undelivered lease expires.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from tq import limits
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import ITEM_BYTES
from tq.broker.core.requester import Requester
from tq.broker.core.routing import Router
from tq.broker.leader.leases import LeaseTable
from tq.errors import Backpressure, NotLeader
from tq.model.enums import RELEASE
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.results import ApplyResult

RECALL_GENERATION_MS: Final = 5 * limits.PREFETCH_WAIT_MS_MAX


class LeaseHolders:
    def __init__(self, leases: LeaseTable, propose: Propose, router: Router) -> None:
        self._leases = leases
        self._propose = propose
        self._router = router
        self._connections: dict[bytes, Requester] = {}  # The connection of each session's latest claim.
        self._recalls = _RecallIndex()

    def set_connection(self, session: bytes, requester: Requester) -> None:
        """Record the connection on which a session sends its claims."""
        if self._connections.get(session) is not requester:
            self._connections[session] = requester
            requester.on_close[session] = lambda: self._on_connection_closed(session, requester)

    def is_disconnecting(self, session: bytes) -> bool:
        """Return whether the connection of a session's latest claim is closing, and has yet to run its callbacks."""
        return session in self._connections and self._connections[session].is_closed

    def on_session_ended(self, session: bytes) -> None:
        """Forget the connection of a worker session that has ended, and cancel the callback for when it closes."""
        requester = self._connections.pop(session, None)
        if requester is not None:
            requester.on_close.pop(session, None)

    def push_cancels(self, cancels: list[tuple[bytes, int, bytes, int]]) -> None:
        """Notify workers that their running tasks were cancelled. Each item is ``(id, fence, session, grace_ms)``."""
        for id, fence, session, grace_ms in cancels:
            # Heartbeat replies repeat the cancellation, in case the worker does not receive the message below.
            self._leases.mark_cancelled(fence, grace_ms)
            requester = self._connections.get(session)
            if requester is not None:
                requester.send(m.CancelRunning(session, [[id, fence, grace_ms]]))

    def push_recalls(self, applied: ApplyResult) -> None:
        """Ask workers to return their prefetched tasks, if this entry has closed or changed one of their limits."""
        for session in self._recalls.update(applied):
            if (requester := self._connections.get(session)) is not None:
                requester.send(m.Recall(session))

    def release(self, session: bytes, held: list[tuple[bytes, int]], outcome: int) -> None:
        """Return tasks that were leased but never started to their queues, without counting an attempt or a crash.

        ``held`` lists each task's ID and fencing token. If this node cannot propose the release, because it is not the
        active leader or is overloaded, the leases expire instead.
        """
        if not held or not self._router.is_serving:
            return
        try:
            self._propose(
                release_command(session, held, outcome), len(held), len(held) * ITEM_BYTES, lambda _result, _index: None
            )
        except NotLeader, Backpressure:
            return

    def _on_connection_closed(self, session: bytes, requester: Requester) -> None:
        if self._connections.get(session) is requester:
            del self._connections[session]


def release_command(session: bytes, held: Iterable[Sequence[Any]], outcome: int = RELEASE) -> commands.Report:
    """Build the command that releases a session's ``(id, fence)`` leases without counting an attempt or a crash."""
    # The last argument seeds the jitter of retry backoffs, which a release does not need.
    return commands.Report(session, [[id, fence, outcome, None] for id, fence in held], 0)


class _RecallIndex:
    """The sessions that have recently prefetched tasks, by the ID of the named limit or key.

    There can be any number of keys, so the index keeps two generations and drops the older one periodically.
    """

    def __init__(self) -> None:
        self._current: dict[bytes, set[bytes]] = {}
        self._previous: dict[bytes, set[bytes]] = {}
        self._started_ms = 0

    def update(self, applied: ApplyResult) -> list[bytes]:
        """Record what an entry has prefetched, and return the sessions whose tasks it recalls."""
        if applied.time_ms - self._started_ms >= RECALL_GENERATION_MS:
            self._previous, self._current, self._started_ms = self._current, {}, applied.time_ms
        for session, ids in applied.prefetched_limits.items():
            for id in ids:
                self._current.setdefault(id, set()).add(session)
        sessions: set[bytes] = set()
        for id in applied.recalled_limits:
            sessions.update(self._current.pop(id, ()), self._previous.pop(id, ()))
        return sorted(sessions)
