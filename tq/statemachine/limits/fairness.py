"""Fair keys, which make the tasks of one queue and priority start in round-robin order by key.

Tasks without a fair key count as one key. A task's position in READY encodes its turn, so a claim does no more work
than in any other queue. A position is a *round* and an ordinal. A key's next task goes one round after its previous
task, but never before the round that is currently being granted, so that an idle key cannot overtake all others. A
caller that submits a thousand tasks thus fills a thousand rounds, and a later caller's few tasks join the first of
them. Within a round, tasks are ordered by arrival.

In a queue that never had a fair key, a position is a log index and an ordinal within that entry. Rounds continue from
those numbers, so tasks that were already queued take turns with the new ones.

| Key in KEYS                      | Value                                                                          |
|----------------------------------|--------------------------------------------------------------------------------|
| queue                            | the next ordinal (u32)                                                         |
| queue and priority               | the last round that was granted (u64)                                          |
| queue, priority and key hash     | the round of the key's last task (u64). Deleted lazily once that round is over |
"""

from typing import Final

from tq.model.owners import owner_of
from tq.model.task_spec import Spec
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import OWNERS_FORMAT
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair

FIRST_ORDINAL: Final = 1 << 20
"""The first ordinal within a round. It is above all ordinals that a log entry assigns."""
NO_KEY: Final = ""
_SWEEP_ROWS: Final = 3  # Each new key checks this many other keys for deletion.


def key_of(ctx: ApplyContext, spec: Spec) -> str | None:
    """Return a task's fair key, which defaults to its owner."""
    if spec.fair_key is not None or not spec.tags or spec.promise or ctx.state_format < OWNERS_FORMAT:
        return spec.fair_key
    return owner_of(spec.tags) or None


def enable(ctx: ApplyContext, queue: int) -> None:
    """Switch a queue to round-robin order, because a task with a fair key is being submitted."""
    if queue not in ctx.queue_settings.fair_ordinals:
        ctx.queue_settings.fair_ordinals[queue] = FIRST_ORDINAL
        ctx.txn.put(Table.KEYS, keys.fair_mark(queue), keys.U32.pack(FIRST_ORDINAL))


def assign_position(
    ctx: ApplyContext, queue: int, priority: int, fair_key: str | None, round_: int | None = None
) -> tuple[int, int]:
    """Return the ``(round, ordinal)`` by which a newly pending task is sorted in a round-robin queue.

    ``round_`` overrides the usual round for a task that takes its turn in a limit's backlog (``fair_lines.py``).
    """
    txn, current = ctx.txn, current_round(ctx, queue, priority)
    row_key = keys.fair_last(queue, priority, fair_key or NO_KEY)
    stored = txn.get(Table.KEYS, row_key)
    last_round = -1 if stored is None else keys.unpack_u64(stored)
    if round_ is None:
        round_ = max(current, last_round + 1)
    if round_ > last_round:
        txn.put(Table.KEYS, row_key, keys.pack_u64(round_))
    # A new key has just added a row. Delete a few obsolete rows in return, so that they do not accumulate.
    if stored is None:
        _delete_stale_keys(ctx, queue, priority, row_key, keys.pack_u64(current))
    return round_, next_ordinal(ctx, queue)


def current_round(ctx: ApplyContext, queue: int, priority: int) -> int:
    """Return the round that is being served."""
    return keys.unpack_u64(
        ctx.txn.get(Table.KEYS, keys.fair_round(queue, priority)) or _start_rounds(ctx, queue, priority)
    )


def next_ordinal(ctx: ApplyContext, queue: int) -> int:
    """Return the ordinal that orders a task within its round. It comes from a 32-bit counter, which wraps around."""
    ordinal = ctx.queue_settings.fair_ordinals[queue]
    ctx.queue_settings.fair_ordinals[queue] = following = ordinal + 1 if ordinal < 0xFFFFFFFF else FIRST_ORDINAL
    ctx.txn.put(Table.KEYS, keys.fair_mark(queue), keys.U32.pack(following))
    return ordinal


def record_grants(ctx: ApplyContext, ready_rows: list[Pair]) -> None:
    """Advance the current round of each round-robin queue from which tasks were just leased to a worker."""
    lane_keys = {key[keys.READY_KEY_LANE] for key, _ in ready_rows}
    if ctx.queue_settings.fair_ordinals.keys().isdisjoint(map(keys.unpack_queue, lane_keys)):
        return
    rounds: dict[tuple[int, int], int] = {}
    for key, _ in ready_rows:
        queue, _type, inverted_priority, round_, _ordinal = keys.READY.unpack(key)
        if queue in ctx.queue_settings.fair_ordinals:
            rounds[queue, 255 - inverted_priority] = max(round_, rounds.get((queue, 255 - inverted_priority), 0))
    for (queue, priority), round_ in rounds.items():
        key = keys.fair_round(queue, priority)
        current_round = ctx.txn.get(Table.KEYS, key)
        # Without a stored round, no task of this priority has been queued since round-robin order was enabled.
        if current_round is not None and round_ > keys.unpack_u64(current_round):
            ctx.txn.put(Table.KEYS, key, keys.pack_u64(round_))


def delete_queue(ctx: ApplyContext, queue: int, max_count: int) -> bool:
    """Delete the round-robin bookkeeping of an unused queue, up to ``max_count`` rows. Return whether all are gone.

    The row with the queue's arrival counter (``fair_mark``) is deleted last. Its existence tells the next call that
    rows may remain.
    """
    # The queue has never used round-robin order, or its rows are already deleted.
    if queue not in ctx.queue_settings.fair_ordinals:
        return True
    for prefix in (keys.fair_lines(queue), keys.fair_last(queue)):
        rows = ctx.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), max_count)
        for key, _ in rows:
            ctx.txn.delete(Table.KEYS, key)
        if len(rows) == max_count:
            return False
    del ctx.queue_settings.fair_ordinals[queue]
    ctx.txn.delete(Table.KEYS, keys.fair_mark(queue))
    return True


def _start_rounds(ctx: ApplyContext, queue: int, priority: int) -> bytes:
    """Switch one priority of a queue to round-robin order, and return the number of its first round as 8 bytes.

    Tasks that are already queued are sorted by the log index at which they were queued. From now on, that part of the
    sort key is read as a round number. The first round is therefore the log index of the oldest queued task, which lets
    new tasks with a fair key take turns with the queued tasks. New tasks without a fair key go after all queued tasks.
    """
    txn, inverted_priority = ctx.txn, bytes((255 - priority,))
    first_rounds = []
    for lane in ctx.ready_index.lanes_by_queue.get(queue, ()):
        prefix = keys.READY_PAIR.pack(queue, lane) + inverted_priority
        head = txn.first(Table.READY, prefix, keys.prefix_end(prefix) or b"")
        if head is not None:
            _queue, _lane, _priority, round_, _ordinal = keys.READY.unpack(head[0])
            first_rounds.append(round_)
    current_round = keys.pack_u64(min(first_rounds, default=ctx.index))
    txn.put(Table.KEYS, keys.fair_round(queue, priority), current_round)
    # This makes the next task without a fair key go into the round that is numbered like the current log index.
    txn.put(Table.KEYS, keys.fair_last(queue, priority, NO_KEY), keys.pack_u64(ctx.index - 1))
    return current_round


def _delete_stale_keys(ctx: ApplyContext, queue: int, priority: int, after_key: bytes, current_round: bytes) -> None:
    """Delete a few rows of fair keys that no longer affect the order of a queue, starting after the row ``after_key``.

    No task is placed before ``current_round`` anyway, so a row with an earlier round is useless.
    """
    stop = keys.prefix_end(keys.fair_last(queue, priority))
    for key, last_round in ctx.txn.scan(Table.KEYS, keys.after(after_key), stop, _SWEEP_ROWS):
        if last_round < current_round:
            ctx.txn.delete(Table.KEYS, key)
