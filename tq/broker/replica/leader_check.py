"""Whether this node still leads, asked of the others: before it says what no older leader may say."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import attempt
from tq.broker.core.requester import Asker
from tq.broker.replica.applier import Applier
from tq.errors import NotLeader
from tq.raft.read_index import ReadEnd

Confirm = Callable[[Asker, int, Callable[[int], object]], None]
"""See ``Confirming.ask``."""


class Confirming:
    def __init__(self, context: NodeContext, applier: Applier) -> None:
        self._context = context
        self._applier = applier
        self._asked: dict[int, tuple[Asker, int, Callable[[int], object]]] = {}  # by ticket

    def ask(self, asker: Asker, rid: int, go_on: Callable[[int], object]) -> None:
        """Go on with the index that was committed when leadership was confirmed, or answer that it is over.
        Raises NotLeader."""
        if self._context.node.voting.alone:  # it is its own majority
            go_on(self._applier.applied_index)
            return
        self._asked[self._context.node.read_index()] = asker, rid, go_on
        self._context.wake()

    def ended(self, ends: Sequence[ReadEnd]) -> None:
        for end in ends:
            asker, rid, go_on = self._asked.pop(end.ticket)
            if end.index is None:
                asker.send_error(rid, NotLeader("this node is no longer the leader. Try again", retry_after=0.1))
            else:
                attempt(asker, rid, partial(go_on, end.index))
