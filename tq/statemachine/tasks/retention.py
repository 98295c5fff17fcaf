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
from tq.model.task_spec import PROMISE_ID_PREFIX, Inputs, Spec, later_options
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT, Timer
from tq.statemachine.durable import step_log, suspend, undo
from tq.statemachine.settings import Settings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import (
    delete_state_rows,
    emit,
    extend_retention,
    must_load,
    read_spec,
    release_inputs,
)
from tq.statemachine.workflows import dependencies, group, inputs, retention_refs
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FINISHED_STATES: Final = (State.COMPLETED, State.CANCELLED, State.EXPIRED, State.SKIPPED)
HASH_VERSION: Final = 1
HASH_VERSION_EXTENDED: Final = 2  # the same, with later options
_ORIGINAL_FIELDS: Final = slice(3, 17)  # of a Spec: queue to result_ttl_ms


def content_hash(spec: Spec) -> bytes:
    """Of everything but the id; of a promise, which is known by that, what it is called."""
    if spec.promise:
        spec = Spec(spec.id, spec.type, b"", spec.queue, promise=True)
    later = later_options(spec)
    digest = blake2b(bytes((HASH_VERSION_EXTENDED if later else HASH_VERSION,)), digest_size=keys.HASH_BYTES)
    digest.update(cbor.dumps(spec[_ORIGINAL_FIELDS]))
    if later:
        digest.update(cbor.dumps(sorted(later.items())))
    digest.update(cbor.dumps(spec.type))
    digest.update(spec.payload)
    return digest.digest()


def purge_task(entry: ApplyContext, task: Task, *, is_explicit: bool = False) -> None:
    """An ended task becomes a tombstone. is_named: somebody has purged this very one. A promise with a key leaves none
    then, so that a wrong answer can be replaced."""
    txn = entry.txn
    taken: Inputs = ()
    if task.flags & t.HAS_PARENTS:
        taken = inputs.read_inputs(txn, task.id)
        release_inputs(entry, task, is_leaving=True)
        txn.delete(Table.KEYS, keys.inputs(task.id))
        txn.delete(Table.KEYS, keys.followed(task.id))
        suspend.clear(entry, task)
    spec = read_spec(entry, task.id)._replace(depends_on=dependencies.delete_edges(entry, task), inputs=taken)
    if spec.kept_for is not None:
        txn.delete(Table.KEYS, keys.dependent(task.id, spec.kept_for))
    key = keys.idempotency(spec.idempotency_key) if spec.idempotency_key is not None else None
    if not (is_explicit and spec.promise and key is None and task.id.startswith(PROMISE_ID_PREFIX)):
        put_tombstone(entry, task, content_hash(spec), key)
    delete_state_rows(entry, task)
    if task.reason == Reason.REPLACED:
        debounce.leave_chain(txn, task.id)
    if task.member is not None:
        group.remove_member(entry, task.member)
    history.delete(txn, task)
    step_log.delete(entry, task)
    txn.delete(Table.TASKS, task.id)
    txn.delete(Table.SPECS, task.id)
    emit(entry, EventKind.PURGED, task)


def put_tombstone(entry: ApplyContext, item: Task | Group, content: bytes, key: bytes | None = None) -> None:
    until_ms = entry.time_ms + entry.settings.tombstone_keep_ms
    tombstone = [content, int(item.state), item.ended_ms, until_ms, key, item.reason]
    entry.txn.put(Table.TOMBSTONES, item.id, cbor.dumps(tombstone))
    entry.txn.put(Table.TIMERS, keys.timer(Timer.TOMBSTONE, until_ms, item.id), b"")


def expire_task(entry: ApplyContext, task: Task, *, is_over_capacity: bool = False) -> None:
    """Its time is over, or there are too many."""
    if entry.state_format < WORKFLOW_RULES_FORMAT:
        is_asked = task.member is not None and inputs.find_purge_blocker(entry.txn, task) is not None
    else:
        home = retention_refs.find_outermost_group(entry, task)
        is_asked = (
            home is not None or retention_refs.find_referrer(entry, task, is_over_capacity=is_over_capacity) is not None
        )
        if (
            is_over_capacity
            and home is not None
            and home.state in FINISHED_STATES
            and not retention_refs.find_referrer(entry, home, is_over_capacity=True)
        ):
            group.purge(entry, home)  # it leaves as a whole
    if is_asked or undo.is_pending(entry.txn, task):
        extend_retention(entry, task)
    else:
        purge_task(entry, task)


def expire_tombstone(entry: ApplyContext, id: bytes) -> None:
    raw = entry.txn.get(Table.TOMBSTONES, id)
    assert raw is not None, f"tombstone {id.hex()} has a timer but is missing from the store"
    key = cbor.loads(raw)[4]
    if key is not None:
        entry.txn.delete(Table.KEYS, key)
    entry.txn.delete(Table.TOMBSTONES, id)


def enforce_retention(entry: ApplyContext, limit: int) -> int:
    """Bury, or pass over, up to ``limit`` tasks that are over their time, or over the number that is kept. Returns how
    many. Fewer, although more are due, if their payloads are large."""
    done = 0
    passed = _read_scan_positions(entry.txn)
    while done < limit and not entry.is_read_budget_spent:
        finished = entry.counts.value(keys.COUNT_FINISHED)
        id = _find_expired(entry.txn, passed, entry.settings, finished, entry.time_ms)
        if id is None:
            break
        task = must_load(entry, id)
        if not task.flags & t.OWN_RETENTION:
            is_old = task.state is State.DEAD or task.ended_ms + entry.settings.finished_keep_ms <= entry.time_ms
            expire_task(entry, task, is_over_capacity=not is_old)
            if entry.state_format < WORKFLOW_RULES_FORMAT or not task.flags & t.OWN_RETENTION:
                done += 1
                continue
        if task.ended_ms >= entry.time_ms:
            break  # in this very millisecond others may come to stand before it
        place = passed[task.state] = keys.pack_ended(task.state, task.ended_ms, id)
        entry.txn.put(Table.META, keys.RETAINED + bytes((task.state,)), place)
        done += 1
    return done


def _find_expired(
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
    passed = _read_scan_positions(txn)
    oldest = _oldest_finished(txn, passed)
    times = []
    if oldest is not None:
        times.append(oldest[0] if finished > settings.finished_keep_tasks else oldest[0] + settings.finished_keep_ms)
    dead = _oldest(txn, passed, State.DEAD)
    if dead is not None:
        times.append(dead[0] + settings.dead_keep_ms)
    return min(times, default=None)


def _read_scan_positions(txn: ReadTxn) -> dict[int, bytes]:
    return {key[-1]: place for key, place in scan(txn, Table.META, keys.RETAINED)}


def _oldest_finished(txn: ReadTxn, passed: dict[int, bytes]) -> tuple[int, bytes] | None:
    found = [row for state in FINISHED_STATES if (row := _oldest(txn, passed, state)) is not None]
    return min(found, default=None)


def _oldest(txn: ReadTxn, passed: dict[int, bytes], state: State) -> tuple[int, bytes] | None:
    place = passed.get(state)
    start = bytes((state,)) if place is None else place + b"\x00"
    row = txn.first(Table.ENDED, start, bytes((state + 1,)))
    if row is None:
        return None
    _, ended_ms, id = keys.ENDED.unpack(row[0])
    return ended_ms, id
