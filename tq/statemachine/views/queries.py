"""Questions about the state, answered from a transaction alone: they change nothing and need no machine.

Each is bounded: by a task, by a page (``listing.py``, ``queue_pages``), by the number of names, sessions or leases.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, Final

from tq import limits
from tq.model import cbor
from tq.model.enums import STATE_NAMES, State
from tq.model.task_spec import Spec, parse
from tq.statemachine.attempts import feature_queues
from tq.statemachine.attempts.session_state import read_leases
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_log
from tq.statemachine.queues import queue_settings
from tq.statemachine.queues.interning import find_name
from tq.statemachine.settings import Settings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import bulk_jobs, retention, unique_ttl
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.views.explain import explain as explain
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.group_view import group_members as group_members
from tq.statemachine.views.group_view import group_view
from tq.statemachine.views.listing import list_tasks as list_tasks
from tq.statemachine.views.task_view import PART_HISTORY as PART_HISTORY
from tq.statemachine.views.task_view import PART_PAYLOAD as PART_PAYLOAD
from tq.statemachine.views.task_view import PART_RESULT as PART_RESULT
from tq.statemachine.views.task_view import TASK_FIELDS as TASK_FIELDS
from tq.statemachine.views.task_view import task_view
from tq.statemachine.workflows import dependency_edges, group, parent_results
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

list_unfinished_jobs = bulk_jobs.list_unfinished
attach_inputs = parent_results.attach_inputs
read_more_inputs = parent_results.read_more
read_steps = step_log.read
count_undos = step_log.count_undos
has_workflow_work = dependency_edges.has_workflow_work
has_workflows = dependency_edges.has_workflows

BANDS: Final = ("low", "normal", "high")
READY_TYPES_MAX: Final = 10
PAGE_READS: Final = 300  # at first tasks of lines, for a page of queues
QUEUE_COST: Final = 6  # a queue without ready tasks, in such looks


# ---- tasks --------------------------------------------------------------------------------------------


def get_task(txn: ReadTxn, id: bytes, parts: int) -> dict[str, Any]:
    """TASK_FIELDS of one task; ``parts`` as in show.py; or a group (show_group.py).
    Raises NotFound, with ``detail["purged"]``."""
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        found = group.read(txn, id)
        if found is None:
            raise task_not_found(txn, id)
        return group_view(found)
    return task_view(txn, t.unpack(id, raw), parts)


def state_of(txn: ReadTxn, id: bytes) -> str | None:
    """The word for that of a task or a group; None: there is no such one."""
    raw = txn.get(Table.TASKS, id)
    if raw is not None:
        return STATE_NAMES[t.state_of(raw)]
    found = group.read(txn, id)
    return None if found is None else found.state.name.lower()


def queues_of(txn: ReadTxn, id: bytes) -> Sequence[str] | None:
    """That of a task, those of the members of a group; None: it is not there."""
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        found = group.read(txn, id)
        return None if found is None else found.queues
    return [find_name(txn, keys.KIND_QUEUE, keys.U32.unpack_from(raw, t.QUEUE_OFFSET)[0])]


def purged_content(txn: ReadTxn, id: bytes) -> bytes | None:
    """Return the content hash of a purged task or group, or None if it has no tombstone."""
    raw = txn.get(Table.TOMBSTONES, id)
    return None if raw is None else bytes(cbor.loads(raw)[0])


def unique_holder(txn: ReadTxn, spec: Spec, now_ms: int) -> bytes | None:
    """Return the id of the task that a submission of ``spec`` would duplicate because of its unique key, if any."""
    if spec.unique is None or state_of(txn, spec.id) is not None or purged_content(txn, spec.id) is not None:
        return None
    if spec.idempotency_key is not None and txn.get(Table.KEYS, keys.idempotency(spec.idempotency_key)) is not None:
        return None
    first = unique_ttl.find_holder(txn, spec.unique[0], now_ms)
    if first is not None and (state_of(txn, first) is not None or purged_content(txn, first) is not None):
        return first
    prefix = keys.unique_prefix(keys.hash_key(spec.unique[0]))
    held = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1)
    return held[0][0][len(prefix) :] if held else None


def id_of_spec(spec: bytes) -> bytes:
    """The id in the bytes of a task that the machine accepted."""
    return parse(spec).id


def filter_to_command(fields: dict[str, Any]) -> list[object]:
    """A filter as on the wire to a filter as in JOB_START. Raises InvalidRequest, naming the field."""
    return Filter.from_map(fields).to_command()


# ---- the cluster --------------------------------------------------------------------------------------


def log_time_ms(txn: ReadTxn) -> int:
    """Of the last entry applied; 0 in a new store."""
    return keys.unpack_u64(txn.get(Table.META, keys.LOG_TIME))


def next_due_ms(txn: ReadTxn, kind: Timer, settings: Settings) -> int | None:
    """When ``Advance(kind)`` has something to do, in log time; maybe long over. None: nothing waits."""
    if kind is Timer.RETENTION:
        return retention.next_due_ms(txn, settings, keys.unpack_u64(txn.get(Table.COUNTS, keys.COUNT_FINISHED)))
    row = txn.first(Table.TIMERS, bytes((kind,)), bytes((kind + 1,)))
    return None if row is None else int.from_bytes(row[0][1:9], "big")


# ---- sessions and leases ------------------------------------------------------------------------------


SessionRecord = tuple[str, list[str], list[str], str | None]
"""Of a session: name, types, queues, and the id of the key whose it is."""


def iter_sessions(txn: ReadTxn) -> Iterator[tuple[bytes, SessionRecord]]:
    """Each open session, in the order of their ids."""
    for key, value in scan(txn, Table.SESSIONS):
        if len(key) == limits.ID_BYTES:
            yield key, _decode_session(value)


def worker_coverage(txn: ReadTxn) -> Container[tuple[str, ...]]:
    """``(queue, type)`` of all tasks that open sessions would take, and ``(queue, type, feature)`` of those that know
    one: sessions are of the log, so every node knows them. Looked up when it is asked for a pair."""
    return _WorkerCoverage(txn)


class _WorkerCoverage:
    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn

    def __contains__(self, pair: object) -> bool:
        assert isinstance(pair, tuple)
        queue, type_, *features = pair
        queue_bytes, type_bytes = cbor.dumps(queue), cbor.dumps(type_)
        for key, raw in scan(self._txn, Table.SESSIONS):
            if len(key) == limits.ID_BYTES and type_bytes in raw and queue_bytes in raw:  # most need not be decoded
                _, types, queues, _ = _decode_session(raw)
                if queue in queues and {type_, *features} <= set(types):
                    return True
        return False


def session_record(txn: ReadTxn, session: bytes) -> SessionRecord | None:
    """None: not open."""
    raw = txn.get(Table.SESSIONS, session)
    return None if raw is None else _decode_session(raw)


def _decode_session(raw: bytes) -> SessionRecord:
    name, types, queues, *key = cbor.loads(raw)
    return name, types, queues, key[0] if key else None


def last_seq(txn: ReadTxn, session: bytes) -> int:
    """The number of the session's last claim that granted something; -1: none did."""
    raw = txn.get(Table.SESSIONS, session + keys.LAST_CLAIM_MARK)
    return -1 if raw is None else int(keys.LAST_CLAIM.unpack(raw)[0])


def leases_of_claim(txn: ReadTxn, session: bytes, seq: int) -> list[tuple[bytes, int]]:
    """``(id, fence)`` of what the session still holds of its claim ``seq``, if no later one has granted anything."""
    raw = txn.get(Table.SESSIONS, session + keys.LAST_CLAIM_MARK)
    last, first, n = (-1, 0, 0) if raw is None else keys.LAST_CLAIM.unpack(raw)
    if last != seq:
        return []
    return [(id, fence) for id, fence in read_leases(txn, session) if first <= fence < first + n]


def iter_leases(txn: ReadTxn) -> Iterator[tuple[bytes, bytes, int, int | None]]:
    """``(session, id, fence, grace)`` of each running task; ``grace``: ms left in
    log time where it is being cancelled."""
    now_ms = log_time_ms(txn)
    for key, value in scan(txn, Table.HELD):
        id = key[16:]
        raw = txn.get(Table.TASKS, id)
        assert raw is not None, f"leased task {id.hex()} is missing from the store"
        grace_ms = None
        if int.from_bytes(raw[2:4], "big") & t.CANCELLING:
            grace_ms = max(0, t.unpack(id, raw).state_value - now_ms)
        yield key[:16], id, keys.unpack_u64(value), grace_ms


# ---- numbers ------------------------------------------------------------------------------------------


def count_tasks(txn: ReadTxn) -> dict[str, int]:
    """Tasks by the name of their state; every state is there. Where there is a
    machine, its ``tasks`` says it at once."""
    found = {state.name.lower(): 0 for state in State}
    for key, value in scan(txn, Table.COUNTS, b"s"):
        found[State(keys.COUNT_STATE.unpack(key)[2]).name.lower()] += keys.unpack_u64(value)
    return found


def queue_pages(
    txn: ReadTxn, now_ms: int, numbers: Iterable[int] | None = None
) -> Iterator[list[tuple[int, dict[str, Any]]]]:
    """``(number, row)`` of each queue that has tasks, ended ones too, or settings: its counts by state (``pending`` by
    band), and since when the one that has been ready longest waits: ``oldest_ready_ms`` (log time) and
    ``oldest_ready_age_ms``; null and 0: none. ``settings``: what was decided for it, as in ``QueueSettings.shown``.
    ``ready_types``: of tasks that can run now, some of them.

    In pages of about a millisecond of work, some of them empty, in no order by name. Entries may be applied between two
    pages: each queue is shown as it was when it was looked at.

    now_ms: log time of this moment, and not of the last entry: a queue that is stuck
    grows older. numbers: of these queues alone.
    """
    page: list[tuple[int, dict[str, Any]]] = []
    looks = 0
    for number in _iter_queue_numbers(txn) if numbers is None else numbers:
        looks += QUEUE_COST
        if not has_queue(txn, number):
            continue
        row = _read_queue(txn, number)
        oldest_ms = None
        types: dict[int, str] = {}
        start: bytes | None = keys.U32.pack(number)
        stop = keys.U32.pack(number + 1)
        while start is not None:
            if looks >= PAGE_READS:
                yield page
                page, looks = [], 0
            since_ms, type_, start = _read_head(txn, start, stop)
            looks += 1
            if type_ is not None and type_ not in types and len(types) < READY_TYPES_MAX:
                types[type_] = find_name(txn, keys.KIND_TYPE, type_)
            if since_ms is not None and (oldest_ms is None or since_ms < oldest_ms):
                oldest_ms = since_ms
        row["ready_types"] = list(types.values())
        row["oldest_ready_ms"] = oldest_ms
        row["oldest_ready_age_ms"] = 0 if oldest_ms is None else max(0, now_ms - oldest_ms)
        page.append((number, row))
    yield page


def has_queue(txn: ReadTxn, number: int) -> bool:
    """Whether it has tasks or settings."""
    return _next_queue(txn, number) == number


def _iter_queue_numbers(txn: ReadTxn) -> Iterator[int]:
    """Of all queues there are."""
    number = _next_queue(txn, 0)
    while number is not None:
        yield number
        number = _next_queue(txn, number + 1)


def _next_queue(txn: ReadTxn, least: int) -> int | None:
    """The first number from ``least`` on of a queue that has tasks or settings."""
    counted = txn.first(Table.COUNTS, keys.count_state(least, 0, 0), b"t")
    decided = txn.first(Table.META, keys.QUEUE_SETTINGS + keys.U32.pack(least), _SETTINGS_RANGE_END)
    found = []
    if counted is not None:
        found.append(keys.COUNT_STATE.unpack(counted[0])[1])
    if decided is not None:
        found.append(keys.U32.unpack(decided[0][len(keys.QUEUE_SETTINGS) :])[0])
    return min(found, default=None)


def _read_queue(txn: ReadTxn, number: int) -> dict[str, Any]:
    row: dict[str, Any] = {"name": find_name(txn, keys.KIND_QUEUE, number)}
    row |= _NO_TASKS
    pending = row["pending"] = dict.fromkeys(BANDS, 0)
    row["settings"] = queue_settings.read(txn, number).to_view()
    start, stop = keys.count_state(number, 0, 0), keys.count_state(number + 1, 0, 0)
    for key, value in txn.scan(Table.COUNTS, start, stop, len(State) * len(BANDS) + 1):
        _, _, state, band = keys.COUNT_STATE.unpack(key)
        if state == State.PENDING:
            pending[BANDS[band]] = keys.unpack_u64(value)
        else:
            row[STATE_NAMES[state]] += keys.unpack_u64(value)
        if band == keys.SUSPENDED_BAND:
            row["asleep"] = keys.unpack_u64(value)
    return row


def _read_head(txn: ReadTxn, start: bytes, stop: bytes) -> tuple[int | None, int | None, bytes | None]:
    """Since when the first task of READY from ``start`` on waits, its type, and where the next type or priority begins.
    Only the first of each can be the oldest of a queue."""
    found = txn.first(Table.READY, start, stop)
    if found is None:
        return None, None, None
    key, id = found
    raw = txn.get(Table.TASKS, id)
    assert raw is not None, f"ready task {id.hex()} is missing from the store"
    type_ = feature_queues.type_of(keys.READY_PAIR.unpack_from(key)[1])
    return keys.U64.unpack_from(raw, t.DUE_OFFSET)[0], type_, keys.prefix_end(key[: keys.READY_PAIR.size + 1])


_NO_TASKS: Final = dict.fromkeys((*STATE_NAMES, "asleep"), 0)
_SETTINGS_RANGE_END: Final = keys.prefix_end(keys.QUEUE_SETTINGS) or b""
