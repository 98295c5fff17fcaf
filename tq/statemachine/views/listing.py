"""LIST: a page of tasks that match a filter, newest or oldest first, out of the rows that are fewest for it.

Theory. A page has one order, whatever it is read from, so that a cursor is a place in that order and nothing else:

- only ends are asked for (by state, or by the time of the end): by the time of the end, then id;
- else: by id. Ids that clients make (UUIDv7) rise with the time of submission.

| asked for                                        | rows that are looked at                                      |
|--------------------------------------------------|--------------------------------------------------------------|
| the first digits of an id                        | TASKS, those ids                                             |
| ends, maybe within times                         | ENDED, merged over the states                                |
| live states, and few such tasks (GATHERED_MAX)   | their ids out of READY (by queue and type), HELD (by worker), TIMERS; sorted |
| all else                                         | TASKS                                                        |

What has no index (type of ended tasks, tag, payload, error, time of submission, worker of what does not run) is a predicate over
headers, and then over history and spec. Rejected: an index each. It would cost every submit or report a row, for
questions that people ask now and then; a million headers are looked at in about a second, in pieces.

Who sees some queues alone gets the pages of a cluster that has no others: neither a short page nor a cursor tells of a
task that is hidden from him.

A page does a bounded amount of work and reads a bounded number of bytes, so that nobody waits behind it; it may be
short or empty and have a cursor. What a walk from page to page promises: a task that matches all the while and keeps
its place (by id all do; by end until a retry) is seen once, and none twice at one place. What changes meanwhile may be
seen or not.
"""  # noqa: W505 - a table

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.errors import InvalidRequest
from tq.model.cursors import BY_END, BY_ID, OLDEST_FIRST
from tq.model.enums import FINAL_STATES, State
from tq.statemachine.attempts import feature_queues
from tq.statemachine.attempts.session_state import read_worker_name
from tq.statemachine.commands import Timer
from tq.statemachine.limits import key_limits
from tq.statemachine.table_scan import scan, scan_range
from tq.statemachine.tasks import task as t
from tq.statemachine.views.filters import Filter, Matcher
from tq.statemachine.views.task_view import task_view, view_bytes
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

GATHERED_MAX: Final = 4_000  # ids that are sorted for one page
COUNTS_MAX: Final = 2_000  # rows of counts that are added up to find out how many there are
ROW_READ_COST: Final = 8  # a row of another table, in headers
VIEW_COST: Final = 16  # a task that is shown, in headers
_CHUNK: Final = 256

_INDEXED_STATES: Final = frozenset({State.SCHEDULED, State.PENDING, State.RUNNING})

_Row = tuple[bytes, bytes, bytes]
"""(place in the order, id, header)"""


@attrs.frozen
class _Cursor:
    """An order, and from where on: ``place`` is the last one looked at, empty at the beginning."""

    order: int
    position: bytes

    @property
    def is_oldest_first(self) -> bool:
        return bool(self.order & OLDEST_FIRST)

    @property
    def is_by_end(self) -> bool:
        return self.order & ~OLDEST_FIRST == BY_END

    def remaining_range(self, prefix: bytes, start: bytes, stop: bytes | None) -> tuple[bytes, bytes | None]:
        """What is left of a range of keys that are ``prefix`` and place."""
        if not self.position:
            return start, stop
        key = prefix + self.position
        if self.is_oldest_first:
            return max(start, key + b"\x00"), stop
        return start, key if stop is None else min(stop, key)


def list_tasks(
    txn: ReadTxn,
    fields: dict[str, Any],
    limit: int,
    cursor: bytes | None,
    *,
    oldest_first: bool = False,
    payload_bytes: int = 0,
) -> tuple[list[dict[str, Any]], bytes | None]:
    """Up to ``limit`` tasks that match the filter (as on the wire), without
    payload (but for its first ``payload_bytes``), result and history; and the cursor.

    Raises InvalidRequest: the filter or the cursor is not one.
    """
    found, cursor, _is_hidden = _read_page(txn, fields, limit, cursor, ALL_QUEUES, oldest_first, payload_bytes)
    return found, cursor


def list_visible_tasks(
    txn: Callable[[], ReadTxn],
    fields: dict[str, Any],
    limit: int,
    cursor: bytes | None,
    seen: QueueScope,
    *,
    oldest_first: bool = False,
    payload_bytes: int = 0,
) -> Generator[None, None, tuple[list[dict[str, Any]], bytes | None]]:
    """The same for who sees these queues alone. Yields after each piece of work: there may be many others."""
    found: list[dict[str, Any]] = []
    page_bytes = 0
    while True:
        left = limit - len(found)
        more, cursor, is_hidden = _read_page(txn(), fields, left, cursor, seen, oldest_first, payload_bytes, page_bytes)
        found += more
        if cursor is None or not is_hidden:
            return found, cursor
        page_bytes += sum(map(view_bytes, more))
        yield


def _read_page(
    txn: ReadTxn,
    fields: dict[str, Any],
    limit: int,
    cursor: bytes | None,
    seen: QueueScope,
    oldest_first: bool,
    payload_bytes: int,
    read_bytes: int = 0,
) -> tuple[list[dict[str, Any]], bytes | None, bool]:
    """Return tasks, the cursor, and whether the cursor points at a task that is hidden from the caller.

    ``read_bytes`` is the weight of the tasks that are already on the page.
    """
    if not 1 <= limit <= limits.LIST_TASKS_MAX:
        raise InvalidRequest.of("limit", limit, f"must be between 1 and {limits.LIST_TASKS_MAX}")
    wanted = _restrict_to_ended(Filter.from_map(fields))
    matcher = Matcher(txn, wanted, seen)
    walk = _parse_cursor(wanted, cursor, oldest_first)
    if matcher.is_empty:
        return [], None, False
    found: list[dict[str, Any]] = []
    each = 2 if walk.is_by_end else 1  # those are read one by one
    for headers, (place, id, raw) in enumerate(_choose_scan(txn, wanted, matcher, walk), 1):
        if matcher.matches(id, raw):
            task = t.unpack(id, raw)
            found.append(task_view(txn, task, 0, payload_bytes))
            read_bytes += task.spec_bytes + view_bytes(found[-1])
        cost = headers * each + ROW_READ_COST * matcher.row_reads + VIEW_COST * len(found)
        if (
            len(found) >= limit
            or cost >= limits.LIST_HEADERS_MAX
            or read_bytes + matcher.spec_bytes + matcher.history_bytes >= limits.LIST_READ_BYTES_MAX
        ):
            return found, bytes((walk.order,)) + place, not matcher.is_visible(raw)
    return found, None, False


def _restrict_to_ended(wanted: Filter) -> Filter:
    """A time of the end means ended tasks only."""
    if wanted.ended_since_ms is None and wanted.ended_before_ms is None:
        return wanted
    states = tuple(state for state in wanted.states or tuple(State) if state in FINAL_STATES)
    return attrs.evolve(wanted, states=states)


def _parse_cursor(wanted: Filter, cursor: bytes | None, oldest_first: bool) -> _Cursor:
    by_end = wanted.states is not None and wanted.id_prefix is None and FINAL_STATES.issuperset(wanted.states)
    mark = (BY_END if by_end else BY_ID) + (OLDEST_FIRST if oldest_first else 0)
    if cursor is None:
        return _Cursor(mark, b"")
    if cursor[:1] != bytes((mark,)) or len(cursor) != 1 + limits.ID_BYTES + (8 if by_end else 0):
        raise InvalidRequest.of(
            "cursor", cursor, "must come from the previous page of a list with the same filter and order"
        )
    return _Cursor(mark, cursor[1:])


def _choose_scan(txn: ReadTxn, wanted: Filter, matcher: Matcher, walk: _Cursor) -> Iterator[_Row]:
    if walk.is_by_end:
        assert wanted.states is not None
        return _scan_ended(txn, wanted, wanted.states, walk)
    if wanted.id_prefix is None and wanted.states is not None:
        ids = _gather_ids(txn, wanted, wanted.states, matcher)
        if ids is not None:
            return _scan_ids(txn, ids, walk)
    return _scan_tasks(txn, wanted.id_prefix or "", walk)


# ---- the ways to walk ---------------------------------------------------------------------------------


def _scan_tasks(txn: ReadTxn, prefix: str, walk: _Cursor) -> Iterator[_Row]:
    """TASKS, maybe those whose id begins so."""
    start = bytes.fromhex(prefix.ljust(32, "0"))
    stop = keys.prefix_end(bytes.fromhex(prefix.ljust(32, "f")))
    for id, raw in scan_range(
        txn, Table.TASKS, *walk.remaining_range(b"", start, stop), _CHUNK, is_reversed=not walk.is_oldest_first
    ):
        yield id, id, raw


def _scan_ended(txn: ReadTxn, wanted: Filter, states: Iterable[State], walk: _Cursor) -> Iterator[_Row]:
    """ENDED, the states merged by the time of the end."""
    since, before = wanted.ended_since_ms, wanted.ended_before_ms
    ranges = []
    for state in states:
        one = bytes((state,))
        start = one if since is None else one + keys.pack_u64(since)
        stop = bytes((state + 1,)) if before is None else one + keys.pack_u64(before)
        bounds = walk.remaining_range(one, start, stop)
        ranges.append(scan_range(txn, Table.ENDED, *bounds, _CHUNK, is_reversed=not walk.is_oldest_first))
    places = [(key[1:] for key, _ in pages) for pages in ranges]
    merged = places[0] if len(places) == 1 else heapq.merge(*places, reverse=not walk.is_oldest_first)
    while chunk := list(islice(merged, _CHUNK)):
        headers = txn.get_many(Table.TASKS, [place[8:] for place in chunk])
        for place in chunk:
            yield place, place[8:], headers[place[8:]]


def _scan_ids(txn: ReadTxn, ids: set[bytes], walk: _Cursor) -> Iterator[_Row]:
    start, stop = walk.remaining_range(b"", b"", None)
    left = sorted([id for id in ids if id >= start and (stop is None or id < stop)], reverse=not walk.is_oldest_first)
    for at in range(0, len(left), _CHUNK):
        chunk = left[at : at + _CHUNK]
        headers = txn.get_many(Table.TASKS, chunk)
        for id in chunk:
            yield id, id, headers[id]


# ---- few tasks of live states -------------------------------------------------------------------------


def _gather_ids(txn: ReadTxn, wanted: Filter, states: tuple[State, ...], matcher: Matcher) -> set[bytes] | None:
    """The ids of all tasks in these states (what else is asked of them is looked at
    later), None if they may be many."""
    if not _INDEXED_STATES.issuperset(state for state in states if state is not State.WAITING):
        return None
    holders = None if wanted.worker is None or State.RUNNING not in states else _find_sessions(txn, wanted.worker)
    rows = _count_index_rows(txn, states, matcher.queue, are_running_few=holders is not None)
    if rows is None or rows > GATHERED_MAX:
        return None
    ids: set[bytes] = set()  # a task with limits has a row of its own besides
    if State.PENDING in states:
        prefixes = [b"" if matcher.queue is None else keys.U32.pack(matcher.queue)]
        if prefixes[0] and matcher.type is not None:
            prefixes = [prefixes[0] + keys.U32.pack(line) for line in feature_queues.lanes_of(matcher.type)]
        ids.update(id for prefix in prefixes for _, id in scan(txn, Table.READY, prefix))
        limited = key_limits.list_limited_tasks(txn, GATHERED_MAX)
        if len(limited) == GATHERED_MAX:
            return None
        ids.update(limited)
    if State.SCHEDULED in states:
        ids.update(key[9:] for key, _ in scan(txn, Table.TIMERS, bytes((Timer.DUE,))))
    if State.RUNNING in states:
        for holder in [b""] if holders is None else holders:
            ids.update(key[16:] for key, _ in scan(txn, Table.HELD, holder))
    return ids


def _find_sessions(txn: ReadTxn, worker: str) -> list[bytes] | None:
    """Open sessions of this name or id, None if they may be many."""
    found = []
    rows = txn.scan(Table.SESSIONS, b"\x00", None, COUNTS_MAX)
    if len(rows) == COUNTS_MAX:
        return None
    for key, _ in rows:
        if len(key) == limits.ID_BYTES and worker in (key.hex(), read_worker_name(txn, key)):
            found.append(key)
    return found if len(found) * limits.SESSION_TASKS_MAX <= GATHERED_MAX else None


def _count_index_rows(
    txn: ReadTxn, states: tuple[State, ...], queue: int | None, *, are_running_few: bool
) -> int | None:
    """Rows that ``_gather`` would read; None: that is too many to count."""
    rows = txn.scan(Table.COUNTS, b"s", keys.prefix_end(b"s"), COUNTS_MAX)
    if len(rows) == COUNTS_MAX:
        return None
    total = 0
    for key, value in rows:
        _, at, state, _ = keys.COUNT_STATE.unpack(key)
        if state not in states or (state == State.RUNNING and are_running_few):
            continue
        if state == State.WAITING:
            return None  # they stand in no other table
        if state != State.PENDING or queue is None or queue == at:
            total += keys.unpack_u64(value)
    return total
