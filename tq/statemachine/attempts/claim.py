"""CLAIM: which tasks a session gets, and what each grant says.

The order is: highest priority, then the order in which the claim names the queues, then (index, ordinal) of entering
pending, over all types that the session runs. READY is ordered so within one (queue, type); a claim over several
merges them, and looks only at pairs that have tasks and that it may run.

Nothing is taken from a paused queue, and no more than its limits let start (``statemachine/limits/queue_limits.py``);
what was granted before is told again.

A claim that grants nothing writes nothing, so the broker may park it and propose the same number again. The same
number as the last one that granted gets what is still held of that grant; a lower one gets nothing.

A worker may claim more than it can begin (``claim_ahead``). What is granted behind its free slots ends at the first
task that must not wait at a worker, which is then the first of a later claim; so the order stays.

The plain case (no timers, no unique key) is done in bulk: the front of each header is packed anew, its back kept.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Any, Final

from tq import limits
from tq.errors import InvalidRequest, SessionLost, TqError
from tq.model.enums import EventKind, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import checkpoint, priority_aging
from tq.statemachine.attempts.session_state import Session, read_leases
from tq.statemachine.commands import Claim, ClaimAhead
from tq.statemachine.durable import step_log
from tq.statemachine.limits import fairness, key_limits, queue_limits
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import FRONT_BYTES, FRONT_PARTS, HEADER_CLASS, RECORD_VERSION, Event, HeaderClass, Task
from tq.statemachine.tasks.transitions import to_running
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

Grant = list[Any]  # see answers.py
_Heads = Iterator[tuple[bytes, int]]

_CHUNK_ROWS: Final = 64
_SMALL_BATCH_ROWS: Final = 8
_BASIC_GRANT_FIELDS: Final = 7  # fields of a grant without a checkpoint
_STARTED: Final = int(EventKind.STARTED)
_PENDING: Final = int(State.PENDING)
_RUNNING: Final = int(State.RUNNING)
_GENERAL_PATH_FLAGS: Final = ~(t.FAST_PATH_FLAGS | t.OWN_RESULT_TTL | t.LIMITED)  # the result comes later
_PAIR_BYTES: Final = keys.READY_PAIR.size
_LAST_POSITION: Final = b"\xff" * keys.READY_POSITION.size


def claim(entry: ApplyContext, command: Claim) -> list[Grant] | TqError:
    return _claim(entry, command, command.max_n)


def claim_ahead(entry: ApplyContext, command: ClaimAhead) -> list[Grant] | TqError:
    return _claim(entry, command, command.slots)


def _claim(entry: ApplyContext, command: Claim, slots: int) -> list[Grant] | TqError:
    session = entry.sessions.get(command.session)
    if session is None:
        return SessionLost("cannot claim tasks: the worker session has ended. Open a new session")
    if not 1 <= command.max_n <= limits.CLAIM_TASKS_MAX:
        return InvalidRequest.of("max_n", command.max_n, f"must be between 1 and {limits.CLAIM_TASKS_MAX}")
    if len(command.queues) > limits.SESSION_QUEUES_MAX:
        return InvalidRequest.of(
            "queues", len(command.queues), f"a claim can name at most {limits.SESSION_QUEUES_MAX} queues"
        )
    if not 0 <= command.seq < 1 << 63:
        return InvalidRequest.of("seq", command.seq, "must be a non-negative integer")
    if command.seq < session.seq:
        return []
    if command.seq == session.seq:
        return _repeat_last_grants(entry, session)
    room = min(
        command.max_n, limits.SESSION_TASKS_MAX - session.held_count, limits.ENTRY_GRANTS_MAX - entry.grant_count
    )
    if room < 1:
        return []
    numbers = entry.queues.numbers
    names = dict.fromkeys(command.queues or session.queues)
    queues = [numbers[name] for name in names if name in numbers]
    types = session.claimable_lanes(entry.types)
    reply, heads = _ClaimResponse(), priority_aging.HeadCache(types)
    looks = room  # rows at a time; few where each may change who is next
    while (left := room - len(reply.grants)) and _grant_batch(
        entry, session, command.seq, queues, types, min(left, looks), slots, reply, heads
    ):
        looks = _SMALL_BATCH_ROWS
    return reply.grants


def _grant_batch(
    entry: ApplyContext,
    session: Session,
    seq: int,
    queues: list[int],
    types: set[int],
    room: int,
    slots: int,
    reply: _ClaimResponse,
    heads: priority_aging.HeadCache,
) -> bool:
    """Up to ``room`` tasks, and no more behind one with a limit of its own. Whether there may be more."""
    rules, free = entry.queue_settings, {}
    if rules.paused or rules.limited:
        free = {number: entry.queue_limits.capacity(number, entry.time_ms) for number in queues}
        queues = [number for number in queues if free[number]]
    ranked = entry.ready_index.find_candidates(queues, types)
    if not ranked:
        return False
    turn = priority_aging.AgingDecision(entry, queues, heads) if rules.wait_max_ms else None
    if turn is not None and turn.has_overdue_task:
        room = 1
    if turn is not None and turn.aged_row is not None:
        lines = [turn.aged_row]
    else:
        lines = _select_rows(entry, ranked, types, room, free)
    before = len(reply.grants)
    slots = max(0, slots - before)
    if rules.limited:
        lines = queue_limits.limit_prefetch(entry, lines, slots)
    last = lines[-1][0][_PAIR_BYTES:] if len(ranked) == 1 and lines else _LAST_POSITION
    is_limited = _grant_rows(entry, session, seq, lines, last, slots, reply)
    granted = len(reply.grants) - before
    if rules.limited:
        queue_limits.record_grants(entry, lines[:granted])
    if turn is not None:
        if granted:
            turn.record_grant(entry)
        heads.record_grants(entry, lines[:granted], is_limited=is_limited)
    if rules.fair_ordinals:
        fairness.record_grants(entry, lines[:granted])
    return is_limited or granted == room


# ---- which --------------------------------------------------------------------------------------------


def _select_rows(
    entry: ApplyContext, ranked: list[tuple[int, int]], types: set[int], room: int, free: dict[int, int]
) -> list[Pair]:
    """The first ``room`` rows of READY over these (rank, queue) and types. ``free``: how
    many of a queue, if some has a bound."""
    if len(ranked) == 1:
        queue = ranked[0][1]
        type_ = entry.ready_index.find_only_type(queue, types)
        if type_ is not None:
            return _scan_lane(entry.txn, keys.READY_PAIR.pack(queue, type_), b"", min(room, free.get(queue, room)))
    return _merge_lanes(entry, ranked, types, room, free)


def _merge_lanes(
    entry: ApplyContext, ranked: list[tuple[int, int]], types: set[int], room: int, free: dict[int, int]
) -> list[Pair]:
    """On the heap stand, as (priority, rank, place, line), the next task of each line that was begun, and for each
    queue the first task of its next line, with the heads of the lines behind that."""
    txn = entry.txn
    heap: list[tuple[int, int, bytes, bytes, _Heads | None]] = []

    def push_next_line(rank: int, queue: int, heads: _Heads) -> None:
        head = next(heads, None)
        if head is not None:
            place, type_ = head
            heapq.heappush(heap, (place[0], rank, place[1:], keys.READY_PAIR.pack(queue, type_), heads))

    for rank, queue in ranked:
        push_next_line(rank, queue, entry.ready_index.heads_in_order(txn, queue, types))
    begun: dict[bytes, list[Pair]] = {}  # rows not taken yet, the first one last
    taken: list[Pair] = []
    while heap and len(taken) < room:
        _, rank, _, line, heads = heapq.heappop(heap)
        queue = int.from_bytes(line[:4], "big")
        if free:
            if not free[queue]:
                continue
            free[queue] -= 1
        if heads is not None:
            push_next_line(rank, queue, heads)
            begun[line] = _scan_lane(txn, line, b"", min(room, _CHUNK_ROWS))[::-1]
        rows = begun[line]
        row = rows.pop()
        taken.append(row)
        if not rows:
            rows = begun[line] = _scan_lane(txn, line, row[0], min(room - len(taken), _CHUNK_ROWS))[::-1]
        if rows:
            place = rows[-1][0][_PAIR_BYTES:]
            heapq.heappush(heap, (place[0], rank, place[1:], line, None))
    return taken


def _scan_lane(txn: ReadTxn, line: bytes, key: bytes, limit: int) -> list[Pair]:
    """Rows of one (queue, type) behind ``key``, all of them where it is empty."""
    return txn.scan(Table.READY, key + b"\x00" if key else line, keys.prefix_end(line), limit)


# ---- what is granted ----------------------------------------------------------------------------------


class _ClaimResponse:
    """What a claim has granted so far."""

    __slots__ = ("_bytes", "_counted_grants", "grants")

    def __init__(self) -> None:
        self.grants: list[Grant] = []
        self._counted_grants = 0
        self._bytes = 0

    def count_bytes(self) -> int:
        """At most."""
        for grant in self.grants[self._counted_grants :]:
            self._bytes += len(grant[0]) + (limits.CHECKPOINT_BYTES_MAX if len(grant) > _BASIC_GRANT_FIELDS else 0)
        self._counted_grants = len(self.grants)
        return self._bytes


def _grant_rows(
    entry: ApplyContext, session: Session, seq: int, lines: list[Pair], last: bytes, slots: int, reply: _ClaimResponse
) -> bool:
    """Whether one had a limit of its own: others may have taken its place in line. It ends where one comes before
    ``last``, the place up to which ``lines`` has all."""
    txn = entry.txn
    entry.first_ready_change = _LAST_POSITION
    t.check_transition(State.PENDING, Event.CLAIM, State.RUNNING)
    ids = [id for _, id in lines]
    headers = txn.get_many(Table.TASKS, ids)
    if len(ids) > slots:
        ids = _limit_prefetch(ids, headers, slots)
    if not ids:
        return False
    ids = _limit_bytes(ids, headers, reply)
    grants = reply.grants
    specs = txn.get_many(Table.SPECS, ids)
    fence = fence_first = entry.index * limits.FENCE_ORDINALS + entry.grant_count
    tail, session_id = session.header_suffix, session.id
    lease_ms = entry.settings.lease_ms
    unpack, pack, u64 = FRONT_PARTS.unpack_from, FRONT_PARTS.pack, keys.pack_u64
    started_at, not_ended = u64(entry.time_ms), u64(0)
    begin_events = entry.events.start_run
    puts: list[tuple[bytes, bytes]] = []
    held: list[tuple[bytes, bytes]] = []
    lines_left: list[bytes] = []
    known: dict[bytes, HeaderClass | None] = {}  # by the first part of the header; None: not plain
    here: HeaderClass | None = None  # whose run of events goes on
    started: list[bytes] = []
    fences: list[int] = []
    is_limited = False
    for n, id in enumerate(ids):
        raw = headers[id]
        first, attempt, crashes, counts, _, _, _, size = unpack(raw)
        if first not in known:
            known[first] = _parse_header_class(first, id)
        kind = known[first]
        if kind is None:
            task = t.unpack(id, raw)
            if task.limits is not None:
                is_limited = True
                if not key_limits.admit_or_block(entry, id, task.limits, *_split_ready_key(lines[n][0])):
                    ids = ids[:n]
                    break
            to_running(entry, task, session_id, session.name, fence)
            grants.append(_build_grant(entry, task, specs[id]))
            here = None
            fence += 1
            if entry.first_ready_change < last:
                ids = ids[: n + 1]
                break
            continue
        if kind.is_limited:
            is_limited = True
            own = t.unpack_limits(raw)
            if own.counted_ids:
                line = _split_ready_key(lines[n][0])
                if not key_limits.admit_or_block(entry, id, own, *line):
                    ids = ids[:n]
                    break
                key_limits.leave_subqueue(entry, id, own, *line)
        attempt += 1
        lines_left.append(lines[n][0])
        kind.count += 1
        front = pack(kind.new_prefix, attempt, crashes, counts, fence, started_at, not_ended, size)
        puts.append((id, front + raw[FRONT_BYTES : kind.header_bytes] + tail))
        held.append((session_id + id, u64(fence)))
        grants.append([specs[id], attempt, crashes, fence, lease_ms, None, None])
        if kind is not here:
            here = kind
            started, fences = begin_events(_STARTED, kind.queue, kind.type)
        started.append(id)
        fences.append(fence)
        fence += 1
        if is_limited and entry.first_ready_change < last:
            ids = ids[: n + 1]
            break
    if not ids:
        return is_limited
    entry.grant_runs.append((session_id, fence_first, ids))
    txn.delete_many(Table.READY, lines_left)
    txn.put_many(Table.TASKS, puts)
    txn.put_many(Table.HELD, held)
    add = entry.counts.add
    for kind in known.values():
        if kind is not None and kind.count:  # else the only one has stepped back
            entry.ready_index.remove((kind.queue, kind.type), kind.count)
            add(keys.count_state(kind.queue, _PENDING, kind.band), -kind.count)
            add(keys.count_state(kind.queue, _RUNNING, kind.band), kind.count)
    entry.grant_count += len(ids)
    session.held_count += len(ids)
    if session.seq == seq:
        session.grant_count += len(ids)
    else:
        session.seq, session.first_fence, session.grant_count = seq, fence_first, len(ids)
    session.save_last_claim(txn)
    return is_limited


def _parse_header_class(first: bytes, id: bytes) -> HeaderClass | None:
    version, state, flags, _, priority, queue, type_ = HEADER_CLASS.unpack(first)
    assert (version, state) == (RECORD_VERSION, _PENDING), f"task {id.hex()} is in the ready index but is not pending"
    return None if flags & _GENERAL_PATH_FLAGS else HeaderClass(_RUNNING, flags, 0, priority, queue, type_)


def _split_ready_key(key: bytes) -> tuple[bytes, bytes]:
    """Pair and place of a row of READY."""
    return key[:_PAIR_BYTES], key[_PAIR_BYTES:]


def _limit_prefetch(ids: list[bytes], headers: dict[bytes, bytes], slots: int) -> list[bytes]:
    """Those for the free slots, and the ones right behind them that may wait at the worker."""
    for n, id in enumerate(ids[slots:], slots):
        if not t.is_prefetchable(headers[id]):
            return ids[:n]
    return ids


def _limit_bytes(ids: list[bytes], headers: dict[bytes, bytes], reply: _ClaimResponse) -> list[bytes]:
    """As many as fit into one reply with those that are in it; one at least."""
    total = reply.count_bytes()
    size = keys.U32.unpack_from
    at = FRONT_BYTES - 4
    for n, id in enumerate(ids):
        raw = headers[id]
        total += size(raw, at)[0]
        if raw[t.FLAGS_OFFSET] & t.CHECKPOINT_BIT:
            total += limits.CHECKPOINT_BYTES_MAX
        if total > limits.GRANT_BYTES_MAX and (n or reply.grants):
            return ids[:n]
    return ids


def _build_grant(entry: ApplyContext, task: Task, spec: bytes) -> Grant:
    grant = [
        spec, task.attempt, task.crashes, task.fence, entry.settings.lease_ms, task.timeout_ms or None, task.deadline_ms or None
    ]  # fmt: skip
    kept = checkpoint.load(entry.txn, task)
    taken = inputs.next_attempt_inputs(entry.txn, task)
    if step_log.count_records(entry.txn, task):
        return [*grant, kept, taken or None, entry.time_ms]
    if taken:
        return [*grant, kept, taken]
    return grant if kept is None else [*grant, kept]


def _repeat_last_grants(entry: ApplyContext, session: Session) -> list[Grant]:
    """What is still held of the session's last grant, in its order."""
    txn, last = entry.txn, session.first_fence + session.grant_count
    held = sorted((fence, id) for id, fence in read_leases(txn, session.id) if session.first_fence <= fence < last)
    ids = [id for _, id in held]
    headers = txn.get_many(Table.TASKS, ids)
    specs = txn.get_many(Table.SPECS, ids)
    return [_build_grant(entry, t.unpack(id, headers[id]), specs[id]) for id in ids]
