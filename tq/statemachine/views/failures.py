"""Failures that are alike, joined: by queue, type, class of the error, and place in the code.

Theory. They are made when somebody asks, out of the dead tasks that ended last and of those that wait for their next
attempt; LOOKED_MAX of each are looked at, and it is said how far that went. The place is read from the traceback: the
innermost frame that is neither of Python nor of an installed package, so an error inside a library is named by the line
that called it.

To read a task and its traceback costs fifty times as much as its row in an index, so what was read
of an attempt is kept for the next search.

Rejected: to count them in the state as they happen (each outcome of a task that had failed before would have to look up
where it was counted, for a page that few have open).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import attrs

from tq.model.enums import State
from tq.statemachine import format_version, stored_text
from tq.statemachine.attempts import history
from tq.statemachine.commands import END_ERRORS_FORMAT, Timer
from tq.statemachine.durable import step_log
from tq.statemachine.queues.interning import find_name
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SCANNED_MAX: Final = 10_000
TASKS_PER_YIELD: Final = 20
"""That are read; KNOWN_COST of those that are known."""
CACHED_COST: Final = 1 / 25
PAGE_TASKS: Final = 500
GROUPS_MAX: Final = 1_000
MESSAGE_CHARS_MAX: Final = 200
STEP_MS: Final = 300_000

_FRAME: Final = re.compile(r'File "([^"\n]+)", line \d+, in ([^\n]+)')
_LIBRARY_PATH: Final = re.compile(r"site-packages|dist-packages|[/\\]lib[/\\]python3|^<frozen|[/\\]Lib[/\\]")
_SLASHES: Final = re.compile(r"[/\\]")


def error_location(traceback: str) -> str:
    """``shop/mail.py:send``; empty: it tells none, as those of other languages."""
    frames = [(path, name) for path, name in _FRAME.findall(traceback) if _LIBRARY_PATH.search(path) is None]
    if not frames:
        return ""
    path, name = frames[-1]
    return f"{'/'.join(_SLASHES.split(path)[-2:])}:{name}"


@attrs.define
class FailureGroup:
    """Alike. ``first_ms``, ``last_ms``: ends of attempts. ``example``: the latest of them. ``retrying``: will be tried
    again. ``steps``: how many by time, in steps of STEP_MS."""

    queue: str
    type: str
    error: str
    place: str
    dead: int = 0
    retrying: int = 0
    compensated: int = 0
    first_ms: int = 0
    last_ms: int = 0
    message: str = ""
    example: bytes = b""
    steps: dict[int, int] = attrs.field(factory=dict)

    def add(self, one: Failure) -> None:
        if one.is_dead:
            self.dead += 1
            self.compensated += one.is_compensated
        else:
            self.retrying += 1
        step = one.at_ms // STEP_MS
        self.steps[step] = self.steps.get(step, 0) + 1
        self.first_ms = min(self.first_ms or one.at_ms, one.at_ms)
        if one.at_ms >= self.last_ms:
            self.last_ms, self.example, self.message = one.at_ms, one.id, one.message


@attrs.frozen
class Failure:
    """Of one task. ``kind``: queue, type, error and place. ``may_change``: a dead task with steps can be
    compensated later, so this record must not be reused."""

    kind: tuple[str, str, str, str]
    is_dead: bool
    at_ms: int
    id: bytes
    message: str
    is_compensated: bool = False
    may_change: bool = False


@attrs.define
class FailureSearch:
    """``found``: the groups, by what is alike. ``is_whole``: all that failed was looked at. ``known``: by key of the
    index, what a search before this one has read; None: that is no failure."""

    cache: Mapping[bytes, Failure | None] = attrs.field(factory=dict)
    groups: dict[tuple[str, str, str, str], FailureGroup] = attrs.field(factory=dict)
    is_complete: bool = True
    next_cache: dict[bytes, Failure | None] = attrs.field(factory=dict)

    def run(self, txn: ReadTxn) -> Iterator[None]:
        """Yields after each piece; the state may change in between."""
        cost = 0.0
        dead = scan_range(txn, Table.ENDED, *_DEAD_RANGE, PAGE_TASKS, is_reversed=True)  # the last ones first
        scheduled = scan_range(txn, Table.TIMERS, *_SCHEDULED_RANGE, PAGE_TASKS)
        for rows in (dead, scheduled):
            for place, (key, _) in enumerate(rows):
                if place == SCANNED_MAX:
                    self.is_complete = False
                    break
                one = self.cache.get(key)
                if key in self.cache and (one is None or not one.may_change):
                    cost += CACHED_COST
                else:
                    one = _read_failure(txn, key[9:])
                    cost += 1
                self.next_cache[key] = one
                if one is not None:
                    self._add(one)
                if cost >= TASKS_PER_YIELD:
                    cost = 0
                    yield

    def _add(self, one: Failure) -> None:
        known = self.groups.get(one.kind)
        if known is None:
            if len(self.groups) == GROUPS_MAX:
                self.is_complete = False
                return
            known = self.groups[one.kind] = FailureGroup(*one.kind)
        known.add(one)


def _read_failure(txn: ReadTxn, id: bytes) -> Failure | None:
    raw = txn.get(Table.TASKS, id)
    if raw is None or raw[t.STATE_OFFSET] not in _FAILED_STATES:
        return None
    task = t.unpack(id, raw)
    row = find_last_error(txn, task)
    if row is not None:
        at_ms, error = row[4], stored_text.reword_error(row[7], task.timeout_ms)
    elif task.state is State.DEAD and format_version.load(txn) >= END_ERRORS_FORMAT:
        at_ms, error = task.ended_ms, t.final_state_error(task)
    else:
        return None
    queue, type_ = find_name(txn, keys.KIND_QUEUE, task.queue), find_name(txn, keys.KIND_TYPE, task.type)
    kind = (queue, type_, error[0], error_location(error[2]))
    is_dead, steps = task.state is State.DEAD, step_log.read_header(txn, task)
    may_change = is_dead and bool(task.flags & t.HAS_CHECKPOINT) and not steps.is_undone
    return Failure(kind, is_dead, at_ms, id, error[1][:MESSAGE_CHARS_MAX], steps.is_undone, may_change)


def find_last_error(txn: ReadTxn, task: t.Task) -> list[Any] | None:
    """The row of the last attempt that ended with an error."""
    return next((row for row, _bytes in history.read_rows_reversed(txn, task) if row[7] is not None), None)


_FAILED_STATES: Final = (State.DEAD, State.SCHEDULED)
_DEAD_RANGE: Final = bytes((State.DEAD,)), bytes((State.DEAD + 1,))
_SCHEDULED_RANGE: Final = bytes((Timer.DUE,)), bytes((Timer.DUE + 1,))
