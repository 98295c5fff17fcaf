"""Checks that group counters count every finished member exactly once."""

from collections import Counter
from collections.abc import Iterator

from tq.model.enums import FINAL_STATES, NO_FAILURE, State
from tq.sim.checkers.tasks import Violation
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import group, group_record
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
        record = group_record.Group.unpack(key[keys.GROUP_ID], raw)
        yield from _check_mirroring(txn, record)
        if record.original:
            continue
        # A task can appear in a group several times. Its later appearances (aliases) are not counted.
        members = [row for row in group.read_members(txn, record.id, b"", SCAN_LIMIT) if not row.is_alias]
        counted = Counter(
            counter for row in members if (counter := _find_counter(txn, row.id, row.is_step)) is not None
        )
        # `purged` is the stored total's surplus over the recount. `missing` is how far stored counters fall short of
        # it.
        purged = sum(record.counts) - counted.total()
        missing = sum([max(0, n - record.counts[counter]) for counter, n in counted.items()])
        # ``member_rows`` is the stored number of members that still exist.
        if missing or purged < 0 or record.member_rows != counted.total():
            yield Violation(
                "group",
                record.id.hex(),
                f"the stored counts are {record.counts}, but recounting the members gives {dict(counted)}",
            )
        # Only an open group has an idle timeout (`open_ms`).
        is_open = bool(record.open_ms)
        is_unfinished = is_open or any(
            counted[state] for state in (*group_record.UNFINISHED_STATES, group_record.STEP_UNFINISHED)
        )
        if is_unfinished is not (record.state is State.RUNNING):
            yield Violation(
                "group",
                record.id.hex(),
                f"the group is {record.state.name.lower()}, but its member counts are {dict(counted)}",
            )


def _check_mirroring(txn: ReadTxn, record: group_record.Group) -> Iterator[Violation]:
    """Check that a mirror and its original refer to each other, and have the same state, counts and queues."""
    for id in record.mirrors:
        if (mirror := group.read(txn, id)) is None or mirror.original != record.id:
            yield Violation("group", record.id.hex(), f"the listed group {id.hex()} is not its mirror")
    if record.original:
        original = group.read(txn, record.original)
        if original is None or record.id not in original.mirrors:
            yield Violation("group", record.id.hex(), "the mirror's original does not list it")
        elif (record.state, record.counts, record.queues) != (original.state, original.counts, original.queues):
            yield Violation("group", record.id.hex(), f"the mirror is {record}, but its original is {original}")


def _find_counter(txn: ReadTxn, id: bytes, is_step: bool) -> int | None:
    """Return the index of the group's counter that includes member ``id``, or None if the member was purged.

    A member is a task or a nested group, and is normally counted under its state. There are two exceptions. The
    intermediate tasks of a chain (``is_step``) are counted only as finished or unfinished. A member that was skipped or
    replaced without this being a failure is counted as ``UNNEEDED``.
    """
    item = t.read_task(txn, id) or group.read(txn, id)
    if item is None:
        return None
    if is_step:
        return group_record.STEP_ENDED if item.state in FINAL_STATES else group_record.STEP_UNFINISHED
    return group_record.UNNEEDED if item.reason in NO_FAILURE else int(item.state)
