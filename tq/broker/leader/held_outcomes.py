"""Lets a task's completion join the next log entry, if nothing is waiting for it (decision 16).

With frequent single submissions, that halves the number of entries and syncs. A held report is first in the proposer's
queue, so the order of commands is unchanged, and the worker gets its response only after the commit.

A report is held until the next tick at most. It is released as soon as something may be waiting for it.
"""

from collections.abc import Callable
from typing import Any, Final

from tq.broker.leader.proposer import Proposer
from tq.broker.replica.replica import Replica
from tq.model.enums import COMPLETE
from tq.raft.node import Node
from tq.statemachine.commands import Command, Report

SUBMISSIONS_PER_TICK_MIN: Final = 2
"""With fewer submissions, a report would rarely find an entry to join."""
REPORT_ITEMS_MAX: Final = 4


class HeldOutcomes:
    """Decides which reports the proposer holds, and when it releases them.

    Attributes:
        is_enabled: ``tq.testing`` turns holding off, because its users assert on virtual times.
        submission_count: The number of submissions since the last tick, which the broker counts.
    """

    def __init__(self, node: Node, replica: Replica, proposer: Proposer, has_claim: Callable[[bytes], bool]) -> None:
        self.is_enabled = True
        self.submission_count = 0
        self._node = node
        self._replica = replica
        self._proposer = proposer
        self._has_claim = has_claim

    def tick(self) -> None:
        is_busy = self.is_enabled and self.submission_count >= SUBMISSIONS_PER_TICK_MIN
        self._proposer.can_hold = self._can_hold if is_busy else None
        self.submission_count = 0
        self._proposer.release()

    def on_read(self) -> None:
        """Hold nothing until the next tick, because a client may be waiting or polling for an outcome."""
        self._proposer.can_hold = None
        self._proposer.release()

    def on_applied(self) -> None:
        """Release the reports if an entry that was in flight has made something depend on them."""
        if not all(map(self._is_unawaited, self._proposer.held_commands())):
            self._proposer.release()

    def _can_hold(self, command: Command) -> bool:
        # A worker without a claim may be waiting for the response before it makes one.
        return (
            isinstance(command, Report)
            and len(command.items) <= REPORT_ITEMS_MAX
            and self._has_claim(command.session)
            and not len(self._replica.events)
            and not self._node.has_peer_with_clients
            and self._is_unawaited(command)
        )

    def _is_unawaited(self, command: Command) -> bool:
        assert isinstance(command, Report)
        machine, waits = self._replica.machine, self._replica.waits
        items: list[list[Any]] = command.items
        for id, _fence, outcome, _body in items:
            if outcome != COMPLETE or waits.is_awaited(id) or not machine.completes_alone(id):
                return False
        return True
