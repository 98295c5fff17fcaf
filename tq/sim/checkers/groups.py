"""Checks that group counters count every finished member exactly once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from tq.model.enums import FINAL_STATES, NO_FAILURE, State
from tq.sim.checkers.tasks import Violation
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SCAN_LIMIT = 1_000_000


def check_groups(txn: ReadTxn) -> Iterator[Violation]:
    """Recount each task group's members, and yield a violation if the group's stored counters or state disagree.

    Purged members cannot be inspected, so a stored counter may exceed the recount, but must never be below it. A group
    must be in the running state exactly while it is still open for new members or has an unfinished member.
    """
    prefix = keys.group(b"")
    for key, raw in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), SCAN_LIMIT):
        record = group.Group.unpack(key[len(prefix) :], raw)
        members = [row for row in group.read_members(txn, record.id, b"", SCAN_LIMIT) if not row.is_alias]
        counted = Counter(column for row in members if (column := _count_column(txn, row.id, row.is_step)) is not None)
        purged = sum(record.counts) - counted.total()
        missing = sum([max(0, n - record.counts[column]) for column, n in counted.items()])
        if missing or purged < 0 or record.member_rows != counted.total():
            yield Violation(
                "group",
                record.id.hex(),
                f"the stored counts are {record.counts}, but recounting the members gives {dict(counted)}",
            )
        is_unfinished = bool(record.open_ms) or any(
            counted[state] for state in (*group.UNFINISHED_STATES, group.STEP_UNFINISHED)
        )
        if is_unfinished is not (record.state is State.RUNNING):
            yield Violation(
                "group",
                record.id.hex(),
                f"the group is {record.state.name.lower()}, but its member counts are {dict(counted)}",
            )


def _count_column(txn: ReadTxn, id: bytes, is_step: bool) -> int | None:
    """Return the index of the group counter that includes member ``id``, or None if the member was purged.

    A member is a task or a nested group. Members that are steps have two counters of their own, for finished and
    unfinished steps. A member that ended for a reason that does not count as a failure (``NO_FAILURE``) has the
    ``UNNEEDED`` counter. Every other member is counted under its state.
    """
    raw = txn.get(Table.TASKS, id)
    item = group.read(txn, id) if raw is None else t.unpack(id, raw)
    if item is None:
        return None
    if is_step:
        return group.STEP_ENDED if item.state in FINAL_STATES else group.STEP_UNFINISHED
    return group.UNNEEDED if item.reason in NO_FAILURE else int(item.state)
