"""Fair keys among the tasks that wait for the same limit.

A queue's current round (``fairness.py``) moves on while a limit holds tasks back. A newcomer at that round would wait
behind the limit's whole backlog. The tasks that wait for the same thing therefore form a *line* with rounds of its own.

- A group (``gated_lanes.py``) with shared limits is one line, which alone determines its tasks' rounds. When it is
  empty, it restarts from the queue's current round.
- For other tasks, each keyed limit is a line. There can be any number of those, and a fair key must not get one turn in
  each. A task therefore gets its ordinary round, unless the queue has passed the line by. It then takes its turn among
  the line's backlog.

A line has a row for each priority, and a row with the last round of each fair key. A line that restarts gets a new
*epoch*, which invalidates the rows of its keys. Obsolete rows are deleted lazily.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tq.model.named_limits import LimitUse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.limits import fairness
from tq.statemachine.limits.definitions import NAMED_MARK, limit_id
from tq.statemachine.limits.gated_lanes import GROUP_MARK, group_id, signature_of
from tq.statemachine.limits.gates import RANKED_LANES_MAX
from tq.statemachine.tasks.task import NO_LIMIT, Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_LAST: Final = struct.Struct(">QI")  # A fair key's last round, and the epoch.
_SWEEP_ROWS: Final = 3  # Each new row checks this many others for deletion.
_LINE: Final = struct.Struct(">QQI")


def assign_position(ctx: ApplyContext, task: Task, uses: Sequence[LimitUse]) -> tuple[int, int]:
    """Return the ``(round, ordinal)`` of a task or step request that has key limits or needs the named ``uses``."""
    queue, priority = task.queue, task.priority
    fair_key = fairness.key_of(ctx, ctx.load_spec(task.id)) or fairness.NO_KEY
    queue_round = fairness.current_round(ctx, queue, priority)
    epoch = ctx.queue_settings.fair_ordinals[queue]
    _queue, _base, shared, _keyed = signature_of(queue, 0, uses)
    if shared:
        id = group_id(queue, shared)
        line = read_line(ctx.txn, queue, priority, id) if _has_members(ctx, queue, priority, id) else None
        lines = {id: line or Line(queue_round, 0, epoch)}
        round_ = max(lines[id].current, _next_round(ctx.txn, task, lines, fair_key))
        position = round_, fairness.next_ordinal(ctx, queue)
    else:
        lines, floor, top = _read_keyed_lines(ctx, task, _keyed_ids(task, uses), queue_round, epoch)
        round_ = max(floor, _next_round(ctx.txn, task, lines, fair_key))
        position = fairness.assign_position(ctx, queue, priority, fair_key, round_ if round_ <= top else None)
    for id, line in lines.items():
        _record(ctx, keys.fair_line(queue, priority, id), line, fair_key, position[0])
    return position


def keep_position(ctx: ApplyContext, task: Task) -> None:
    """Forget the empty lines to which a task returns with its old position, as the lazy deletion may have done."""
    uses = () if task.named is None else task.named.needs
    _queue, _base, shared, _keyed = signature_of(task.queue, 0, uses)
    for id in [group_id(task.queue, shared)] if shared else _keyed_ids(task, uses):
        if not _has_members(ctx, task.queue, task.priority, id):
            ctx.txn.delete(Table.KEYS, keys.fair_line(task.queue, task.priority, id))


def _keyed_ids(task: Task, uses: Sequence[LimitUse]) -> list[bytes]:
    own = () if task.limits is None else (task.limits.slots, task.limits.rate)
    return [*[id for id in own if id != NO_LIMIT], *[limit_id(name, key) for name, key, _cost in uses]]


def _read_keyed_lines(
    ctx: ApplyContext, task: Task, ids: list[bytes], queue_round: int, epoch: int
) -> tuple[dict[bytes, Line], int, int]:
    """Return a task's lines, and the lowest and highest round of the backlog that the queue has passed by.

    The highest round is -1 if there is no such backlog.
    """
    lines, floor, top = {}, queue_round, -1
    for id in ids:
        first_round = _first_round(ctx.txn, task.queue, task.priority, id)
        line = None if first_round is None else read_line(ctx.txn, task.queue, task.priority, id)
        if first_round is None or line is None:
            # The keys of a backlog without a line are unknown, so no task may overtake it.
            lines[id] = Line(0 if first_round is None else queue_round, 0, epoch)
            continue
        lines[id] = line
        if (line_round := max(first_round, line.current)) < queue_round:
            floor, top = min(floor, line_round), max(top, line.top)
    return lines, floor, top


def _next_round(txn: ReadTxn, task: Task, lines: dict[bytes, Line], fair_key: str) -> int:
    """Return the first round after all tasks that a fair key has in these lines."""
    round_, key_hash = 0, keys.hash_key(fair_key)
    for id, line in lines.items():
        raw = txn.get(Table.KEYS, keys.fair_line(task.queue, task.priority, id) + key_hash)
        if raw is not None:
            last_round, epoch = _LAST.unpack(raw)
            if epoch == line.epoch and last_round >= line.current:
                round_ = max(round_, last_round + 1)
    return round_


def _record(ctx: ApplyContext, line_key: bytes, line: Line, fair_key: str, round_: int) -> None:
    """Store a fair key's new last round in a line. A new row pays for itself by deleting obsolete ones."""
    txn, row_key = ctx.txn, line_key + keys.hash_key(fair_key)
    is_new = txn.get(Table.KEYS, row_key) is None
    if round_ > line.top:
        txn.put(Table.KEYS, line_key, line._replace(top=round_).pack())
    txn.put(Table.KEYS, row_key, _LAST.pack(round_, line.epoch))
    if is_new:
        ctx.fair_rows_to_sweep.append(row_key)


def sweep(ctx: ApplyContext) -> None:
    """Delete the obsolete rows among the few that follow each row that this entry has added."""
    txn = ctx.txn
    for row_key in ctx.fair_rows_to_sweep:
        queue, _priority, _id = keys.unpack_fair_line(row_key)
        stop = keys.prefix_end(keys.fair_lines(queue))
        for key, raw in txn.scan(Table.KEYS, keys.after(row_key), stop, _SWEEP_ROWS):
            _queue, priority, id = keys.unpack_fair_line(key)
            line = read_line(txn, queue, priority, id)
            if key == keys.fair_line(queue, priority, id):
                is_obsolete = not _has_members(ctx, queue, priority, id)
            else:
                last_round, epoch = _LAST.unpack(raw)
                is_obsolete = line is None or epoch != line.epoch or last_round < line.current
            if is_obsolete:
                txn.delete(Table.KEYS, key)


def _has_members(ctx: ApplyContext, queue: int, priority: int, id: bytes) -> bool:
    if id[0] != NAMED_MARK and id[keys.LIMIT_ID_KIND] == GROUP_MARK:
        return id in ctx.named_limits.lanes.pending_by_group or id in ctx.named_limits.requests_by_group
    return _first_round(ctx.txn, queue, priority, id) is not None


def _first_round(txn: ReadTxn, queue: int, priority: int, id: bytes) -> int | None:
    """Return the lowest round among the heads of a keyed limit in one queue and priority, or None if it has none."""
    rounds = []
    inverted_priority = bytes((255 - priority,))
    for prefix in (keys.limit_head(id, keys.U32.pack(queue)), keys.limit_elsewhere(id, keys.U32.pack(queue))):
        start, stop = prefix, keys.prefix_end(prefix) or b""
        for _ in range(2 * RANKED_LANES_MAX):
            row = txn.first(Table.KEYS, start, stop)
            if row is None:
                break
            lane_prefix, position = row[0][: keys.WAITING_LANE.stop], row[0][keys.WAITING_POSITION]
            if position[keys.POSITION_PRIORITY] < inverted_priority:
                start = lane_prefix + inverted_priority
                continue
            if position[keys.POSITION_PRIORITY] == inverted_priority:
                rounds.append(int(keys.READY_POSITION.unpack(position)[1]))
            start = keys.prefix_end(lane_prefix) or b""
    return min(rounds, default=None)


# ---- Stored rounds ----


class Line(NamedTuple):
    """One line at one priority. ``current`` is the latest round that was granted, and ``top`` that was assigned."""

    current: int
    top: int
    epoch: int

    def pack(self) -> bytes:
        return _LINE.pack(*self)


def read_line(txn: ReadTxn, queue: int, priority: int, id: bytes) -> Line | None:
    raw = txn.get(Table.KEYS, keys.fair_line(queue, priority, id))
    return None if raw is None else Line(*_LINE.unpack(raw))


def advance_lines(txn: Txn, queue: int, priority: int, ids: Iterable[bytes], round_: int) -> None:
    """Record that a task or request of these lines has started."""
    for id in ids:
        line = read_line(txn, queue, priority, id)
        if line is not None and round_ > line.current:
            txn.put(Table.KEYS, keys.fair_line(queue, priority, id), line._replace(current=round_).pack())
