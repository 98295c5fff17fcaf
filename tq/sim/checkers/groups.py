"""Groups count right, whatever happened meanwhile: no end of a member is lost, and none counts twice."""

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
    """Each is counted once more, member by member. Of those that were purged only the number is known."""
    line = keys.group(b"")
    for key, raw in txn.scan(Table.KEYS, line, keys.prefix_end(line), SCAN_LIMIT):
        found = group.Group.unpack(key[len(line) :], raw)
        places = [row for row in group.read_members(txn, found.id, b"", SCAN_LIMIT) if not row.is_alias]
        counted = Counter(column for row in places if (column := _count_column(txn, row.id, row.is_step)) is not None)
        purged = sum(found.counts) - counted.total()
        missing = sum([max(0, n - found.counts[column]) for column, n in counted.items()])
        if missing or purged < 0 or found.member_rows != counted.total():
            yield Violation("group", found.id.hex(), f"counts {found.counts}, its members are {dict(counted)}")
        is_live = bool(found.open_ms) or any(
            counted[state] for state in (*group.UNFINISHED_STATES, group.STEP_UNFINISHED)
        )
        if is_live is not (found.state is State.RUNNING):
            yield Violation("group", found.id.hex(), f"is {found.state.name.lower()}, its members are {dict(counted)}")


def _count_column(txn: ReadTxn, id: bytes, is_step: bool) -> int | None:
    """None: it was purged."""
    raw = txn.get(Table.TASKS, id)
    item = group.read(txn, id) if raw is None else t.unpack(id, raw)
    if item is None:
        return None
    if is_step:
        return group.STEP_ENDED if item.state in FINAL_STATES else group.STEP_UNFINISHED
    return group.UNNEEDED if item.reason in NO_FAILURE else int(item.state)
