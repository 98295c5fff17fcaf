"""By turns: tasks of one queue and priority start by turns among their fair keys; those without one are one key.

Theory. The place of a task in READY says whose turn it is, so a claim looks no further than at any other queue. Places
are *rounds*: a key's next task stands one round behind its last one, but not before the round that is being granted.
Who submits a thousand tasks fills a thousand rounds; who comes later with a few finds room in the first of them. Within
a round the order is that of coming.

In a queue that never had a fair key, places are those of the log: the index of the entry, and a number in it. Rounds go
on with these numbers, so what stood in line before shares its turns with what comes.

| key in KEYS                          | value                                                            |
|--------------------------------------|------------------------------------------------------------------|
| mark of a queue                      | number of the next place within a round u32                      |
| round of a queue and priority        | the last one granted u64                                         |
| the same and a hash of the key       | the round of its last task u64; it goes when that round is over  |
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

if TYPE_CHECKING:
    from tq.statemachine.apply_context import ApplyContext

FIRST_ORDINAL: Final = 1 << 20
"""Places within a round begin here, behind all that an entry gives."""
NO_KEY: Final = ""
_SWEEP_ROWS: Final = 3  # rows looked at with each new one, for keys that have had their turns


def load_fair_queues(txn: ReadTxn) -> dict[int, int]:
    """Queues that have, or had, fair keys, with their mark."""
    prefix = keys.fair_mark()
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1 << 20)
    return {int(keys.U32.unpack(key[len(prefix) :])[0]): int(keys.U32.unpack(value)[0]) for key, value in rows}


def enable(entry: ApplyContext, queue: int) -> None:
    """A task with a fair key is submitted."""
    if queue not in entry.queue_settings.fair_ordinals:
        entry.queue_settings.fair_ordinals[queue] = FIRST_ORDINAL
        entry.txn.put(Table.KEYS, keys.fair_mark(queue), keys.U32.pack(FIRST_ORDINAL))


def assign_position(entry: ApplyContext, queue: int, priority: int, key: str | None) -> tuple[int, int]:
    """Of a task that becomes pending, in READY."""
    txn = entry.txn
    now = txn.get(Table.KEYS, keys.fair_round(queue, priority))
    if now is None:
        now = _start_rounds(entry, queue, priority)
    own = keys.fair_last(queue, priority, key or NO_KEY)
    last = txn.get(Table.KEYS, own)
    round_ = keys.unpack_u64(now) if last is None else max(keys.unpack_u64(now), keys.unpack_u64(last) + 1)
    txn.put(Table.KEYS, own, keys.pack_u64(round_))
    if last is None:
        _sweep(entry, queue, priority, own, now)
    number = entry.queue_settings.fair_ordinals[queue]
    entry.queue_settings.fair_ordinals[queue] = after = number + 1 if number < 0xFFFFFFFF else FIRST_ORDINAL
    txn.put(Table.KEYS, keys.fair_mark(queue), keys.U32.pack(after))
    return round_, number


def record_grants(entry: ApplyContext, lines: list[Pair]) -> None:
    """These rows of READY: their round has come."""
    rounds: dict[tuple[int, int], int] = {}
    for key, _ in lines:
        queue, _type, behind, round_, _number = keys.READY.unpack(key)
        if queue in entry.queue_settings.fair_ordinals:
            rounds[queue, 255 - behind] = max(round_, rounds.get((queue, 255 - behind), 0))
    for (queue, priority), round_ in rounds.items():
        key = keys.fair_round(queue, priority)
        now = entry.txn.get(Table.KEYS, key)
        if now is not None and round_ > keys.unpack_u64(now):
            entry.txn.put(Table.KEYS, key, keys.pack_u64(round_))


def delete_queue(entry: ApplyContext, queue: int, most: int) -> bool:
    """Nothing has the queue any more. Whether nothing is left of it here."""
    if queue not in entry.queue_settings.fair_ordinals:
        return True
    prefix = keys.fair_last(queue)
    rows = entry.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), most)
    for key, _ in rows:
        entry.txn.delete(Table.KEYS, key)
    if len(rows) == most:
        return False
    del entry.queue_settings.fair_ordinals[queue]
    entry.txn.delete(Table.KEYS, keys.fair_mark(queue))
    return True


def _start_rounds(entry: ApplyContext, queue: int, priority: int) -> bytes:
    """That of the first one in line; who has no key goes on behind all that are there."""
    txn, behind = entry.txn, bytes((255 - priority,))
    heads = []
    for type_ in entry.ready_index.types_by_queue.get(queue, ()):
        line = keys.READY_PAIR.pack(queue, type_) + behind
        head = txn.first(Table.READY, line, keys.prefix_end(line) or b"")
        if head is not None:
            heads.append(keys.READY.unpack(head[0])[3])
    now = keys.pack_u64(min(heads, default=entry.index))
    txn.put(Table.KEYS, keys.fair_round(queue, priority), now)
    txn.put(Table.KEYS, keys.fair_last(queue, priority, NO_KEY), keys.pack_u64(entry.index - 1))
    return now


def _sweep(entry: ApplyContext, queue: int, priority: int, own: bytes, now: bytes) -> None:
    """Forget some keys whose last task has had its turn."""
    stop = keys.prefix_end(keys.fair_last(queue, priority))
    for key, last in entry.txn.scan(Table.KEYS, own + b"\0", stop, _SWEEP_ROWS):
        if last < now:
            entry.txn.delete(Table.KEYS, key)
