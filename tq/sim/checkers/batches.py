"""Checks that each item of a batch has exactly its own outcome, by following the committed log.

batch    A batch has at most the declared size. An item completes if and only if a completion was accepted for it,
         and with that result. Neither a failure of its whole batch nor a crash makes it dead, unless it ran alone.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from tq.errors import TqError
from tq.model import cbor
from tq.model.enums import EventKind, Outcome, ReportOutcome
from tq.model.reports import FailureBody
from tq.protocol.grants import decode_grants
from tq.sim.checkers.tasks import Violation
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.results import ApplyResult
from tq.store.tables import Table
from tq.store.txn import ReadTxn


class BatchChecker:
    """A ``LogChecker`` for batches of at most ``size`` items.

    Attributes:
        seen: How often each case was checked, so that a test can assert that the run exercised it.
    """

    def __init__(self, size: int) -> None:
        self.seen: Counter[str] = Counter()
        self._size = size
        self._batches: dict[int, int] = {}  # The first fencing token of its batch, by the fencing token of an item

    def check_entry(
        self, commands: Sequence[c.Command | TqError], applied: ApplyResult, _machine: StateMachine, txn: ReadTxn
    ) -> Iterator[Violation]:
        """Compare the items that finish in an entry with the outcomes that it accepts for them."""
        results: dict[int, Any] = {}  # By fencing token
        failed_alone: set[int] = set()
        for command, response in zip(commands, applied.responses, strict=True):
            if isinstance(command, c.Claim) and isinstance(response, list):
                yield from self._claim(response)
            elif isinstance(command, c.Report) and isinstance(response, list):
                items: list[list[Any]] = command.items
                for (_id, fence, outcome, body), answer in zip(items, response, strict=True):
                    if answer != ReportOutcome.APPLIED or fence not in self._batches:
                        continue
                    if outcome == Outcome.COMPLETE:
                        results[fence] = body
                    elif outcome == Outcome.FAIL and not FailureBody.decode(body).is_shared:
                        failed_alone.add(fence)
        for kind, id, _queue, _type, fence, reason in applied.events:
            if fence not in self._batches:
                continue
            self.seen["halving"] += kind == EventKind.RELEASED
            if kind == EventKind.COMPLETED:
                self.seen["batched result"] += 1
                own, stored = results.pop(fence, None), txn.get(Table.RESULTS, id)
                if own is None or (stored is not None and cbor.loads(stored) != own):
                    yield Violation("batch", id.hex(), f"fence {fence} completed with {stored!r}, but reported {own}")
            elif kind == EventKind.DEAD and reason != "deadline" and fence not in failed_alone:
                yield Violation("batch", id.hex(), f"fence {fence} is dead ({reason}) because of its batch")
        for fence in results:
            yield Violation("batch", "", f"the result of fence {fence} was accepted, but the item did not complete")

    def _claim(self, rows: list[Any]) -> Iterator[Violation]:
        batches = {grant.fence: grant.batch for grant in decode_grants(rows) if grant.batch is not None}
        self._batches |= batches
        for first_fence, size in Counter(batches.values()).items():
            if size > self._size:
                yield Violation("batch", "", f"the batch of fence {first_fence} has {size} items")
