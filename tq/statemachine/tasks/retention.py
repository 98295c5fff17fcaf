"""Ended tasks leave after a while; a tombstone stays for the memory window, so that a late repeat is still known.

A tombstone is CBOR ``[hash, state, ended_ms, until_ms, idempotency key's key | null, reason]``. The hash is of the
parsed task without its id, defaults filled in: equal for equal content, however its bytes were written. An option that
came later is part of it only where it has a value of its own, under its number: so the hashes of tasks without it stay
what they are.

Finished tasks (all ends but dead) go when they are older than ``finished_keep_ms``, or when there are more than
``finished_keep_tasks`` of them, the oldest first; dead ones when they are older than ``dead_keep_ms``. What somebody
may still ask for stays (``statemachine/workflows/retention_refs.py``).

A queue may say how long its own are kept. Such a task (flag KEPT) has a timer from its end on, and is none of those
above: it is not counted, and when the walk over ENDED meets it, it is passed over. How far each state was passed over
stands in META (RETAINED), so a task is passed over once. Nothing can come to stand before that place: what ends later
stands behind.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from tq.model import cbor
from tq.model.enums import EventKind, Reason, State
from tq.model.task_spec import PROMISE, Inputs, Spec, later_options
from tq.statemachine.apply_context import Entry
from tq.statemachine.attempts import history
from tq.statemachine.commands import WORKFLOW_RULES, Timer
from tq.statemachine.durable import step_log, suspend, undo
from tq.statemachine.settings import Settings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import bury_rows, emit, free_inputs, keep_on, must_load, spec_of
from tq.statemachine.workflows import dependencies, group, inputs, retention_refs
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FINISHED: Final = (State.COMPLETED, State.CANCELLED, State.EXPIRED, State.SKIPPED)
HASH_VERSION: Final = 1
HASH_VERSION_LATER: Final = 2  # the same, with later options
_FIRST_FIELDS: Final = slice(3, 17)  # of a Spec: queue to result_ttl_ms


def content_hash(spec: Spec) -> bytes:
    """Of everything but the id; of a promise, which is known by that, what it is called."""
    if spec.promise:
        spec = Spec(spec.id, spec.type, b"", spec.queue, promise=True)
    later = later_options(spec)
    digest = blake2b(bytes((HASH_VERSION_LATER if later else HASH_VERSION,)), digest_size=keys.HASH_BYTES)
    digest.update(cbor.dumps(spec[_FIRST_FIELDS]))
    if later:
        digest.update(cbor.dumps(sorted(later.items())))
    digest.update(cbor.dumps(spec.type))
    digest.update(spec.payload)
    return digest.digest()


def bury(entry: Entry, task: Task, *, is_named: bool = False) -> None:
    """An ended task becomes a tombstone. is_named: somebody has purged this very one. A promise with a key leaves none
    then, so that a wrong answer can be replaced."""
    txn = entry.txn
    taken: Inputs = ()
    if task.flags & t.HAS_PARENTS:
        taken = inputs.taken_by(txn, task.id)
        free_inputs(entry, task, is_leaving=True)
        txn.delete(Table.KEYS, keys.inputs(task.id))
        txn.delete(Table.KEYS, keys.followed(task.id))
        suspend.forget(entry, task)
    spec = spec_of(entry, task.id)._replace(depends_on=dependencies.forget(entry, task), inputs=taken)
    if spec.kept_for is not None:
        txn.delete(Table.KEYS, keys.behind(task.id, spec.kept_for))
    key = keys.idempotency(spec.idempotency_key) if spec.idempotency_key is not None else None
    if not (is_named and spec.promise and key is None and task.id.startswith(PROMISE)):
        put_tombstone(entry, task, content_hash(spec), key)
    bury_rows(entry, task)
    if task.reason == Reason.REPLACED:
        debounce.forget(txn, task.id)
    if task.member is not None:
        group.leave(entry, task.member)
    history.forget(txn, task)
    step_log.forget(entry, task)
    txn.delete(Table.TASKS, task.id)
    txn.delete(Table.SPECS, task.id)
    emit(entry, EventKind.PURGED, task)


def put_tombstone(entry: Entry, item: Task | Group, content: bytes, key: bytes | None = None) -> None:
    until_ms = entry.time_ms + entry.settings.tombstone_keep_ms
    tombstone = [content, int(item.state), item.ended, until_ms, key, item.reason]
    entry.txn.put(Table.TOMBSTONES, item.id, cbor.dumps(tombstone))
    entry.txn.put(Table.TIMERS, keys.timer(Timer.TOMBSTONE, until_ms, item.id), b"")


def leave(entry: Entry, task: Task, *, is_crowded: bool = False) -> None:
    """Its time is over, or there are too many."""
    if entry.state_format < WORKFLOW_RULES:
        is_asked = task.member is not None and inputs.taker_round(entry.txn, task) is not None
    else:
        home = retention_refs.home(entry, task)
        is_asked = home is not None or retention_refs.who(entry, task, is_crowded=is_crowded) is not None
        if (
            is_crowded
            and home is not None
            and home.state in FINISHED
            and not retention_refs.who(entry, home, is_crowded=True)
        ):
            group.purge(entry, home)  # it leaves as a whole
    if is_asked or undo.is_owed(entry.txn, task):
        keep_on(entry, task)
    else:
        bury(entry, task)


def forget_tombstone(entry: Entry, id: bytes) -> None:
    raw = entry.txn.get(Table.TOMBSTONES, id)
    assert raw is not None, f"tombstone {id.hex()} has a timer but is missing from the store"
    key = cbor.loads(raw)[4]
    if key is not None:
        entry.txn.delete(Table.KEYS, key)
    entry.txn.delete(Table.TOMBSTONES, id)


def retain(entry: Entry, limit: int) -> int:
    """Bury, or pass over, up to ``limit`` tasks that are over their time, or over the number that is kept. Returns how
    many. Fewer, although more are due, if their payloads are large."""
    done = 0
    passed = _passed(entry.txn)
    while done < limit and not entry.has_read_enough:
        finished = entry.counts.value(keys.COUNT_FINISHED)
        id = next_to_bury(entry.txn, passed, entry.settings, finished, entry.time_ms)
        if id is None:
            break
        task = must_load(entry, id)
        if not task.flags & t.KEPT:
            is_old = task.state is State.DEAD or task.ended + entry.settings.finished_keep_ms <= entry.time_ms
            leave(entry, task, is_crowded=not is_old)
            if entry.state_format < WORKFLOW_RULES or not task.flags & t.KEPT:
                done += 1
                continue
        if task.ended >= entry.time_ms:
            break  # in this very millisecond others may come to stand before it
        place = passed[task.state] = keys.pack_ended(task.state, task.ended, id)
        entry.txn.put(Table.META, keys.RETAINED + bytes((task.state,)), place)
        done += 1
    return done


def next_to_bury(
    txn: ReadTxn, passed: dict[int, bytes], settings: Settings, finished: int, now_ms: int
) -> bytes | None:
    """The id of the first task that retention may take at ``now_ms``. ``passed``:
    last key of ENDED passed over, by state."""
    oldest = _oldest_finished(txn, passed)
    if oldest is not None and (
        finished > settings.finished_keep_tasks or oldest[0] + settings.finished_keep_ms <= now_ms
    ):
        return oldest[1]
    dead = _oldest(txn, passed, State.DEAD)
    if dead is not None and dead[0] + settings.dead_keep_ms <= now_ms:
        return dead[1]
    return None


def next_due_ms(txn: ReadTxn, settings: Settings, finished: int) -> int | None:
    """When retention has something to do: log time, maybe long over."""
    passed = _passed(txn)
    oldest = _oldest_finished(txn, passed)
    times = []
    if oldest is not None:
        times.append(oldest[0] if finished > settings.finished_keep_tasks else oldest[0] + settings.finished_keep_ms)
    dead = _oldest(txn, passed, State.DEAD)
    if dead is not None:
        times.append(dead[0] + settings.dead_keep_ms)
    return min(times, default=None)


def _passed(txn: ReadTxn) -> dict[int, bytes]:
    return {key[-1]: place for key, place in scan(txn, Table.META, keys.RETAINED)}


def _oldest_finished(txn: ReadTxn, passed: dict[int, bytes]) -> tuple[int, bytes] | None:
    found = [row for state in FINISHED if (row := _oldest(txn, passed, state)) is not None]
    return min(found, default=None)


def _oldest(txn: ReadTxn, passed: dict[int, bytes], state: State) -> tuple[int, bytes] | None:
    place = passed.get(state)
    start = bytes((state,)) if place is None else place + b"\x00"
    row = txn.first(Table.ENDED, start, bytes((state + 1,)))
    if row is None:
        return None
    _, ended_ms, id = keys.ENDED.unpack(row[0])
    return ended_ms, id
