"""Whether this node still leads, asked of the others: before it says what no older leader may say."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.errors import NotLeader
from tq.raft.read_index import ReadResult

ConfirmLeader = Callable[[Requester, int, Callable[[int], object]], None]
"""See ``Confirming.ask``."""


class LeaderCheck:
    def __init__(self, context: NodeContext, applier: Applier) -> None:
        self._context = context
        self._applier = applier
        self._pending: dict[int, tuple[Requester, int, Callable[[int], object]]] = {}  # by ticket

    def confirm(self, asker: Requester, rid: int, go_on: Callable[[int], object]) -> None:
        """Go on with the index that was committed when leadership was confirmed, or answer that it is over.
        Raises NotLeader."""
        if self._context.node.membership.is_only_voter:  # it is its own majority
            go_on(self._applier.applied_index)
            return
        self._pending[self._context.node.start_read()] = asker, rid, go_on
        self._context.wake()

    def on_reads_finished(self, ends: Sequence[ReadResult]) -> None:
        for end in ends:
            asker, rid, go_on = self._pending.pop(end.ticket)
            if end.index is None:
                asker.send_error(rid, NotLeader("this node is no longer the leader. Try again", retry_after=0.1))
            else:
                run_or_send_error(asker, rid, partial(go_on, end.index))
