"""Confirms with a quorum that this node is still the leader, before it sends a response that a stale leader must not
send.
"""

from collections.abc import Callable, Sequence
from functools import partial

from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.errors import NotLeader
from tq.raft.read_index import ReadResult

ConfirmLeader = Callable[[Requester, int, Callable[[int], object]], None]
"""The signature of ``LeaderCheck.confirm``."""


class LeaderCheck:
    """Tracks requests that are waiting for Raft's read index."""

    def __init__(self, context: NodeContext, applier: Applier) -> None:
        self._context = context
        self._applier = applier
        self._pending: dict[int, tuple[Requester, int, Callable[[int], object]]] = {}  # By read index ticket.

    def confirm(self, requester: Requester, rid: int, proceed: Callable[[int], object]) -> None:
        """Call ``proceed`` with the commit index once leadership is confirmed, or respond with NotLeader if it is lost.

        Raises:
            NotLeader: This node is not the leader now.
        """
        if self._context.node.membership.is_only_voter:  # A single voter is a quorum.
            proceed(self._applier.applied_index)
            return
        # `start_read` begins Raft's read index check, and returns the ticket by which `on_reads_finished` finds this
        # request. Waking the Raft node's loop makes it contact the followers.
        self._pending[self._context.node.start_read()] = requester, rid, proceed
        self._context.wake()

    def on_reads_finished(self, results: Sequence[ReadResult]) -> None:
        """Continue or fail the requests whose leadership check has finished."""
        for result in results:
            requester, rid, proceed = self._pending.pop(result.ticket)
            # A successful check returns the commit index. None means that this node has lost its leadership.
            if result.index is None:
                requester.send_error(rid, NotLeader("this node is no longer the leader. Try again", retry_after=0.1))
            else:
                run_or_send_error(requester, rid, partial(proceed, result.index))
