"""Derives group records and memberships from each other. A group and its members both record the membership."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import chain

from tq import limits
from tq.model.enums import State
from tq.statemachine.commands import Timer
from tq.statemachine.salvage.rows import Losses, add_if_missing, read_suffixes, read_tasks, replace_timers
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views import queries
from tq.statemachine.workflows import group, mirrors
from tq.statemachine.workflows.group_record import COLUMNS, STEP_ENDED, STEP_UNFINISHED, UNFINISHED_STATES, Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


def rebuild(txn: Txn, headless: set[bytes], losses: Losses) -> None:
    """Repair all groups. The ``headless`` tasks have placeholder headers, which lack their memberships."""
    groups = {id: Group.unpack(id, raw) for id, raw in read_suffixes(txn, keys.group(b""))}
    counts: defaultdict[bytes, Counter[int]] = defaultdict(Counter)
    items: Iterator[t.Task | Group] = chain(read_tasks(txn), groups.values())
    for item in items:
        if (member := item.member) is not None:
            counts[member.group][member.counted_as] += 1
            value = item.id + bytes([group.STEP * member.is_step])
            add_if_missing(txn, Table.KEYS, keys.members(member.group) + member.position, value)
    timed = [
        key[keys.TIMER_ID]
        for kind in (Timer.GROUP_OPEN, Timer.GROUP_KEPT)
        for key, _ in scan(txn, Table.TIMERS, bytes([kind]))
    ]
    lost = {id: _make_placeholder(txn, id, counts[id]) for id in [*counts, *timed] if id not in groups}
    losses.affected |= dict.fromkeys(lost, "group record")
    groups |= lost
    mirrored = _relink_mirrors(txn, groups)
    for record in groups.values():
        if record.original:
            continue
        row_count = 0
        for position, raw in read_suffixes(txn, keys.members(record.id)):
            row_count += 1
            id, flags = raw[: limits.ID_BYTES], raw[limits.ID_BYTES]
            placeholder = read_task(txn, id) if id in headless else lost.get(id)
            if placeholder is not None and not flags & group.ALIAS:
                _rejoin(txn, placeholder, record, counts[record.id], position, is_step=bool(flags & group.STEP))
        has_lost_members = _count_lost_as_cancelled(txn, record, counts[record.id])
        if has_lost_members or row_count < record.member_rows + record.placeholder_rows:
            record.is_abandoned = True  # The group must not complete with a result that lacks a position.
            losses.affected[record.id] = "list of members"
        record.member_rows = counts[record.id].total()
        record.placeholder_rows = row_count - record.member_rows
    for mirror in mirrored:
        mirrors.copy_state(groups[mirror.original], mirror)
    txn.put_many(Table.KEYS, [(keys.group(id), record.pack()) for id, record in groups.items()])
    replace_timers(txn, Timer.GROUP_OPEN, {id: record.timer_ms for id, record in groups.items() if record.open_ms})
    replace_timers(txn, Timer.GROUP_KEPT, {id: record.timer_ms for id, record in groups.items() if not record.open_ms})


def _relink_mirrors(txn: Txn, groups: dict[bytes, Group]) -> list[Group]:
    """Return the intact mirrors. One that has lost a position or its original becomes a group without members."""
    for record in groups.values():
        for id in record.mirrors:
            if id not in groups:  # A later submission can create this mirror again, and must not find old positions.
                txn.delete_many(Table.KEYS, [key for key, _row in scan(txn, Table.KEYS, keys.members(id))])
        record.mirrors = []
    intact = []
    for record in groups.values():
        if not record.original:
            continue
        row_count = sum(1 for _row in read_suffixes(txn, keys.members(record.id)))
        if record.original in groups and row_count == record.placeholder_rows:
            groups[record.original].mirrors.append(record.id)
            intact.append(record)
        else:  # The timer abandons an unfinished group, and purges a finished one.
            record.original, record.pending_retries, record.timer_ms = b"", 0, queries.log_time_ms(txn)
            record.open_ms = limits.MINUTE_MS if record.state is State.RUNNING else 0
    return intact


def _make_placeholder(txn: ReadTxn, id: bytes, counts: Counter[int]) -> Group:
    """Return an open group, since the lost one may have lacked members. It is abandoned once its members finish."""
    now_ms = queries.log_time_ms(txn)
    columns = [counts[column] for column in range(COLUMNS)]
    return Group(id, "", now_ms, open_ms=limits.MINUTE_MS, timer_ms=now_ms, has_children=True, counts=columns)


def _count_lost_as_cancelled(txn: ReadTxn, record: Group, counts: Counter[int]) -> bool:
    """Stop a group from waiting for members that have no placeholder to cancel. Return whether it had any."""
    unfinished_before = record.unfinished_count
    for column in (*UNFINISHED_STATES, STEP_UNFINISHED):
        lost_count = record.counts[column] - counts[column]
        record.counts[column] -= lost_count
        record.counts[STEP_ENDED if column == STEP_UNFINISHED else State.CANCELLED] += lost_count
    if record.unfinished_count == unfinished_before:
        return False
    if not record.unfinished_count and not record.open_ms:  # No member is left to finish the group, so a timer must.
        record.open_ms, record.timer_ms = limits.MINUTE_MS, queries.log_time_ms(txn)
    return True


def _rejoin(
    txn: Txn, item: t.Task | Group, record: Group, counts: Counter[int], position: bytes, *, is_step: bool
) -> None:
    """Give a placeholder one of the group's counts that no other member accounts for."""
    # Purged members stay in the counts of the final states, so the unfinished ones come first.
    columns = [STEP_UNFINISHED, STEP_ENDED] if is_step else [*map(int, UNFINISHED_STATES), *range(STEP_UNFINISHED)]
    column = next((column for column in columns if record.counts[column] > counts[column]), columns[0])
    counts[column] += 1
    record.counts[column] = max(record.counts[column], counts[column])
    item.member = t.Membership(record.id, position, is_step, column)
    if isinstance(item, t.Task):
        item.flags |= t.IN_GROUP
        txn.put(Table.TASKS, item.id, item.pack())
