"""Checks stored values against the writes in the committed log.

value    A task's values are the newest writes that were made under a running lease. A step record sets its value
         only when it is first stored. A read returns the values at its index, which is at least its ``min_index``.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tq.errors import TqError
from tq.model.enums import ReportOutcome
from tq.model.value_record import ValueWrite, find_write
from tq.sim.checkers.tasks import Violation
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.attempts import values
from tq.statemachine.results import ApplyResult
from tq.statemachine.tasks import task as t
from tq.store.tables import Table
from tq.store.txn import ReadTxn

Values = dict[str, tuple[int, bytes]]
"""The version and the data of each name."""


class ValueRead(NamedTuple):
    """A client's read of a task's values, which a node served at the log index ``served_index``."""

    id: bytes
    min_index: int
    served_index: int
    values: Values


class _Write(NamedTuple):
    order: tuple[int, int]  # The fencing token and the write's number
    version: int
    name: str
    data: bytes


class ValueChecker:
    """A ``LogChecker`` for stored values.

    Attributes:
        seen: How often each case was checked, so that a test can assert that the run exercised it.
    """

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._leases: set[tuple[bytes, int]] = set()
        self._records: set[tuple[bytes, int]] = set()  # The task ID and number of each stored record with a write
        self._writes: defaultdict[bytes, list[_Write]] = defaultdict(list)

    def check_entry(
        self, commands: Sequence[c.Command | TqError], applied: ApplyResult, _machine: StateMachine, txn: ReadTxn
    ) -> Iterator[Violation]:
        """Follow the writes in an entry, and compare the values of their tasks."""
        self._leases.update([(id, fence) for id, fence, _session in applied.granted])
        ended, ids = set(applied.released), set()
        for id, fence, record_number, write, is_stale in _find_writes(commands, applied):
            ids.add(id)
            # Only the response tells whether a write came before the end of its lease in the same entry.
            if (id, fence) not in self._leases or (is_stale and (id, fence) in ended):
                self.seen["fenced value"] += 1
            elif (id, record_number) in self._records:
                self.seen["repeated record"] += 1
            else:
                self._records.update([] if record_number is None else [(id, record_number)])
                self._writes[id].append(_Write((fence, write.number), applied.index, write.name, write.data))
        self._leases -= ended
        for id in sorted(ids):
            if (raw := txn.get(Table.TASKS, id)) is not None:
                stored = {name: (version, data) for name, version, _type, data in values.read(txn, t.unpack(id, raw))}
                yield from self._compare(id, stored, applied.index)

    def check_reads(self, reads: Sequence[ValueRead]) -> Iterator[Violation]:
        """Check the reads of clients, after the whole log has been checked."""
        for read in reads:
            self.seen["value read"] += bool(read.values)
            if read.served_index < read.min_index:
                yield Violation("value", read.id.hex(), f"a read at {read.served_index} asked for {read.min_index}")
            yield from self._compare(read.id, read.values, read.served_index)

    def _compare(self, id: bytes, actual: Values, index: int) -> Iterator[Violation]:
        writes = [write for write in self._writes[id] if write.version <= index]
        # The newest write of each name comes last. Among its copies, that is the first one in the log.
        ordered = sorted(writes, key=lambda write: (write.order, -write.version))
        expected = {write.name: (write.version, write.data) for write in ordered}
        if actual != expected:
            yield Violation("value", id.hex(), f"the values at index {index} are {actual} instead of {expected}")


def _find_writes(
    commands: Sequence[c.Command | TqError], applied: ApplyResult
) -> Iterator[tuple[bytes, int, int | None, ValueWrite, bool]]:
    """Yield each write with its task ID, fencing token and record number, and whether it was reported as stale."""
    accepted = (ReportOutcome.APPLIED, ReportOutcome.ALREADY)
    for command, response in zip(commands, applied.responses, strict=True):
        if not isinstance(command, c.ValuesSet | c.StepsAppend) or not isinstance(response, list):
            continue
        items: list[list[Any]] = command.items
        if isinstance(command, c.ValuesSet):
            for (id, fence, *fields), answer in zip(items, response, strict=True):
                yield id, fence, None, ValueWrite(*fields), answer not in accepted
        else:
            _time_ms, answers = response
            for (id, fence, number, record, *_), answer in zip(items, answers, strict=True):
                if (write := find_write(record)) is not None:
                    yield id, fence, number, write, answer not in accepted
