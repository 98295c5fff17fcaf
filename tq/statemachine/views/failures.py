"""Group failures by queue, task type, error class and code location, and tell which of them need no operator.

Groups are computed on request from the most recent dead tasks and the tasks that wait for a retry. At most SCANNED_MAX
of each are scanned, and the result says whether that covered everything. The location is the innermost traceback frame
outside Python and installed packages, so an error in a library is attributed to the code that called it.

Reading a task and its traceback costs fifty times as much as reading its index row, so results are cached for the next
search.

Rejected alternative: counting failures in the state. Every outcome of a task that failed before would have to look up
where it was counted, for a page that is rarely open.

A failure is *handled* if the application has provided for it. Only the children that a parent with ``wait_for_cleanup``
has awaited are indexed. A child that was merely submitted must not count as handled, so the children of other parents
never do.

A *rollback* is a saga that the application has ended with ``Fatal``, and whose compensations have run. It is a
business outcome, such as a declined card, so it needs no operator. The task is still dead. Exhausted attempts,
deadlines, ``give_up_on`` and tq's own subclasses of ``Fatal`` are not rollbacks. Neither is the failure of a
compensation, or of a task without compensations, which could have returned a value instead.
"""

import re
from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Any, Final

import attrs

from tq import limits
from tq.model.enums import CRON_HEADER, STEP_HEADER, Reason, State
from tq.model.reports import FATAL_REASON
from tq.model.task_spec import ON_DONE, parse
from tq.model.workflow_parts import DELEGATED_MARKER, GROUP_MARKERS
from tq.statemachine import replay_only, stored_text
from tq.statemachine.apply_context import ReadContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import Timer
from tq.statemachine.durable import awaited_children, compensated_children, step_log, suspension_record
from tq.statemachine.explanation.cleanup import has_open_blocks, is_cleanup_complete
from tq.statemachine.limits import overtaking
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.queues.interning import find_name
from tq.statemachine.schedules import crons
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.duplicates import is_key_held
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import futile_retries, inputs, records
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.group import read as read_group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SCANNED_MAX: Final = 10_000
TASKS_PER_YIELD: Final = 20
"""The number of tasks read between yields. A cached task counts as CACHED_COST."""
CACHED_COST: Final = 1 / 25
KEY_CHECK_COST: Final = 1 / 5
TASK_COST_BYTES: Final = 64 * limits.KIB
"""Searching this much of a task's earlier attempts counts as reading another task."""
PAGE_TASKS: Final = 500
GROUPS_MAX: Final = 1_000
MESSAGE_CHARS_MAX: Final = 200
COMPARED_MESSAGES_MAX: Final = 50
STEP_MS: Final = 300_000

_FRAME: Final = re.compile(r'File "([^"\n]+)", line \d+, in ([^\n]+)')
_LIBRARY_PATH: Final = re.compile(r"site-packages|dist-packages|[/\\]lib[/\\]python3|^<frozen|[/\\]Lib[/\\]")
_GENERATED_PATHS: Final = ("<string>", "<attrs generated", "<sqlalchemy generated")
_SLASHES: Final = re.compile(r"[/\\]")
RECEIVERS_MAX: Final = 8  # The tasks that are examined for each group.


def error_location(traceback: str, state_format: int = FORMAT) -> str:
    """Return where in the application's code an error was raised, such as ``shop/mail.py:send``.

    That is the traceback's innermost frame outside the standard library and installed packages. The result is an empty
    string if there is no such frame. Bulk operations filter by it, so every node must compute the same result.
    """
    frames = [(path, name) for path, name in _FRAME.findall(traceback) if _LIBRARY_PATH.search(path) is None]
    if not frames:
        return ""
    skipped = () if state_format < replay_only.GENERATED_FRAMES_FORMAT else _GENERATED_PATHS
    path, name = ([(path, name) for path, name in frames if not path.startswith(skipped)] or frames)[-1]
    return f"{'/'.join(_SLASHES.split(path)[-2:])}:{name}"


@attrs.define
class FailureGroup:
    """Failures with the same queue, type, error class and location.

    ``first_ms`` and ``last_ms`` are the end times of attempts, and ``example`` is the latest task. ``steps`` counts the
    failures in each interval of STEP_MS. ``differing`` counts the tasks with another message than the latest one,
    and ``other_message`` is one of their messages. ``held_keys`` counts the tasks that a retry would make a second
    holder of their unique key. ``handled`` and ``handled_steps`` are the parts of ``dead`` and ``steps`` that need no
    operator. ``compensations`` counts the dead tasks that are compensations or have left a cleanup block unfinished,
    and ``latest_runs`` those that are stranded, or are the most recently finished runs of their schedules.
    ``rolled_back`` counts the rollbacks, which are part of ``handled``.
    """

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
    differing: int = 0
    other_message: str = ""
    held_keys: int = 0
    overtaken: int = 0
    compensations: int = 0
    latest_runs: int = 0
    handled: int = 0
    rolled_back: int = 0
    has_only_rollbacks: bool = False
    handled_steps: dict[int, int] = attrs.field(factory=dict)
    unique_hashes: set[bytes] = attrs.field(factory=set)
    members: list[Failure] = attrs.field(factory=list)

    def add(self, failure: Failure) -> None:
        """Add a failure to the group's counts. The most recent failure becomes the group's example.

        ``steps`` counts the failures in each period of ``STEP_MS``. ``compensated`` counts the dead tasks whose
        work was undone, by their own compensations or by those of a parent.
        """
        if failure.is_dead:
            self.dead += 1
            self.compensated += failure.is_compensated
            self.handled += failure.is_handled
            self.rolled_back += failure.is_rolled_back
            self.compensations += failure.is_failed_cleanup
            self.latest_runs += failure.is_stranded
            if failure.is_overtaken and not failure.is_compensated:
                self.overtaken += 1
            elif failure.unique_hash and not failure.is_compensated:
                self.held_keys += failure.is_key_held or failure.unique_hash in self.unique_hashes
                self.unique_hashes.add(failure.unique_hash)
        else:
            self.retrying += 1
        self.members.append(failure)
        bucket = failure.at_ms // STEP_MS
        self.steps[bucket] = self.steps.get(bucket, 0) + 1
        if failure.is_handled:
            self.handled_steps[bucket] = self.handled_steps.get(bucket, 0) + 1
        self.first_ms = min(self.first_ms or failure.first_ms, failure.first_ms)
        if failure.at_ms >= self.last_ms:
            self.last_ms, self.example, self.message = failure.at_ms, failure.id, failure.message

    def compare_messages(self) -> None:
        """Set ``differing`` and ``other_message``, after all failures have been added.

        Many messages differ only in an ID. The one that shares the fewest words is likeliest to show another cause.
        """
        latest = next(member for member in self.members if member.id == self.example)
        others = [member.message for member in self.members if member.message_hash != latest.message_hash]
        sample, words = others[:: len(others) // COMPARED_MESSAGES_MAX + 1], set(self.message.split())
        self.differing = len(others)
        self.other_message = min(sample, key=lambda other: len(words.intersection(other.split())), default="")


@attrs.frozen
class Failure:
    """One task's failure. ``kind`` is ``(queue, type, error class, location)``.

    ``first_ms`` and ``at_ms`` are the first and the last time that the task failed in this way. ``may_change`` means
    that the record must not be reused, because a compensation can still change it.
    """

    kind: tuple[str, str, str, str]
    is_dead: bool
    first_ms: int
    at_ms: int
    id: bytes
    message: str
    is_compensated: bool = False
    may_change: bool = False
    bytes_searched: int = 0
    message_hash: bytes = b""  # The hash also covers the part that was cut from a long message.
    is_handled: bool = False
    is_rolled_back: bool = False
    unique_hash: bytes = b""  # Set for a dead task with a key that it holds while it runs.
    is_key_held: bool = False
    is_overtaken: bool | None = None  # None unless the task is dead and can be overtaken, or has awaited such a task.
    is_failed_cleanup: bool = False
    is_stranded: bool = False
    schedule: str = ""  # The name of the schedule that has submitted a dead task.
    ended_ms: int = 0


class HandledFailures:
    """Classifies the failures of one search. Many tasks can share a group, so the results for groups are kept."""

    def __init__(self) -> None:
        self._is_tolerant: dict[bytes, bool] = {}

    def is_handled(self, txn: ReadTxn, task: t.Task) -> bool:
        """Return whether a group tolerates the task's failure, or the task is dead and its parent has continued."""
        groups = list(_iter_groups(txn, task))
        if any(self._tolerates(txn, id) for id in groups):
            return True
        if task.state is not State.DEAD:
            return False
        items = [task.id, *groups]
        parents = filter(None, (awaited_children.find_parent(txn, id) for id in items))
        return awaited_children.is_marked_as_handled(txn, task) or any(_has_passed(txn, id, items) for id in parents)

    def _tolerates(self, txn: ReadTxn, group_id: bytes) -> bool:
        if group_id not in self._is_tolerant:
            self._is_tolerant[group_id] = any(
                _accepts_failures(txn, id, group_id) for id in _list_receivers(txn, group_id)
            )
        return self._is_tolerant[group_id]


@attrs.define
class FailureSearch:
    """One search for failures. ``is_complete`` means that every failed task was scanned.

    ``cache`` holds the previous search's results by index key, with None for a task that is not a failure.
    ``next_cache`` collects this search's results for the next one.
    """

    cache: Mapping[bytes, Failure | None] = attrs.field(factory=dict)
    groups: dict[tuple[str, str, str, str], FailureGroup] = attrs.field(factory=dict)
    is_complete: bool = True
    next_cache: dict[bytes, Failure | None] = attrs.field(factory=dict)
    _undo_cache: compensated_children.UndoCache = attrs.field(factory=dict)
    _handled: HandledFailures = attrs.field(factory=HandledFailures)

    def run(self, txn: ReadTxn) -> Iterator[None]:
        """Group the dead tasks and the tasks that await a retry by their error, and store the result in ``groups``.

        This generator yields periodically so that it does not block the broker. The state may change at each yield.
        """
        # The work done since the last yield, in tasks read. A cached task counts as a small fraction of one.
        cost = 0.0
        dead = scan_range(txn, Table.ENDED, *_DEAD_RANGE, PAGE_TASKS, is_reversed=True)  # Newest first.
        scheduled = scan_range(txn, Table.TIMERS, *_SCHEDULED_RANGE, PAGE_TASKS)
        for rows in (dead, scheduled):
            for position, (key, _) in enumerate(rows):
                if position == SCANNED_MAX:
                    self.is_complete = False
                    break
                failure = self.cache.get(key)
                # A cached None means that the task has no failure to report.
                if key in self.cache and (failure is None or not failure.may_change):
                    cost += CACHED_COST
                    if failure is not None and failure.unique_hash:
                        failure = attrs.evolve(failure, is_key_held=is_key_held(txn, failure.unique_hash))
                        cost += KEY_CHECK_COST
                    if failure is not None and failure.is_overtaken is not None:
                        failure = attrs.evolve(failure, is_overtaken=overtaking.is_overtaken(txn, failure.id))
                        cost += KEY_CHECK_COST
                else:
                    # A timer's key has the same layout.
                    failure = _read_failure(txn, key[keys.ENDED_ID], self._undo_cache, self._handled)
                    cost += 1 + (0 if failure is None else failure.bytes_searched / TASK_COST_BYTES)
                self.next_cache[key] = failure
                if failure is not None:
                    self._add(failure)
                if cost >= TASKS_PER_YIELD:
                    cost = 0
                    yield
        for group in self.groups.values():
            group.compare_messages()
            if group.differing:
                yield

    def _add(self, failure: Failure) -> None:
        group = self.groups.get(failure.kind)
        if group is None:
            if len(self.groups) == GROUPS_MAX:
                self.is_complete = False
                return
            group = self.groups[failure.kind] = FailureGroup(*failure.kind)
        group.add(failure)


def _read_failure(
    txn: ReadTxn, id: bytes, undo_cache: compensated_children.UndoCache, handled: HandledFailures
) -> Failure | None:
    """Return the latest failure of a task that is dead or awaits a retry, or None if it has none."""
    raw = txn.get(Table.TASKS, id)
    if raw is None or raw[t.STATE_OFFSET] not in _FAILED_STATES:
        return None
    task = t.unpack(id, raw)
    row = find_last_error(txn, task)
    if row is not None:
        at_ms = row[history.ROW_ENDED_MS]
        error = stored_text.render_attempt_error(row[history.ROW_ERROR], task.timeout_ms, stored_text.hide_all)
    # A task can be dead without a failed attempt, for example after its deadline. Report why it ended instead.
    elif task.state is State.DEAD:
        at_ms, error = task.ended_ms, t.final_state_error(task)
    else:
        return None
    queue, type_ = find_name(txn, keys.KIND_QUEUE, task.queue), find_name(txn, keys.KIND_TYPE, task.type)
    error_type, message, traceback = error
    place = error_location(traceback)
    kind = (queue, type_, error_type, place)  # Failures are grouped by this key.
    is_dead, steps = task.state is State.DEAD, step_log.read_header(txn, task)
    # The steps of a dead task may still be compensated later.
    may_change = is_dead and bool(task.flags & t.HAS_CHECKPOINT_OR_STEPS) and not steps.is_undone
    is_undone_child = is_dead and compensated_children.find_compensation(txn, task, undo_cache) is not None
    may_change |= is_dead and not is_undone_child and compensated_children.has_parent(txn, task)
    is_handled = handled.is_handled(txn, task)
    may_change |= is_handled and is_dead and compensated_children.has_parent(txn, task)
    is_chosen = has_chosen_rollback(txn, task)
    is_rolled_back = is_chosen and is_cleanup_complete(txn, task)
    may_change |= is_chosen and not is_rolled_back
    is_overtaken = overtaking.is_overtaken(txn, id) if is_dead and overtaking.has_rank(txn, task) else None
    ctx = ReadContext(txn) if is_dead and task.flags & t.HAS_CHECKPOINT_OR_STEPS and not steps.is_undone else None
    if ctx is not None and futile_retries.awaits_overtaken(ctx, task):  # Such a task is never cached.
        is_overtaken = True
    unique_hash = task.unique_hash if is_dead and task.flags & t.UNIQUE_RUNNING else b""
    first_ms, bytes_searched = _find_first_occurrence(txn, task, error_type, place)
    bytes_searched += 0 if ctx is None else ctx.read_bytes
    message_hash = blake2b(message.encode(errors="replace"), digest_size=8).digest()
    message = message[:MESSAGE_CHARS_MAX]
    needs_headers = is_dead and (task.flags & t.HAS_PARENTS or crons.has_any(txn))
    spec = (txn.get(Table.SPECS, id) if needs_headers else None) or b""
    headers = dict(parse(spec).headers) if spec else {}
    return Failure(
        kind,
        is_dead,
        first_ms or at_ms,
        at_ms,
        id,
        message,
        is_compensated=steps.is_undone or is_undone_child,
        may_change=may_change,
        bytes_searched=bytes_searched + len(spec) + is_chosen * steps.undo_count * step_log.RECORD_COST_BYTES,
        message_hash=message_hash,
        is_handled=is_handled or is_rolled_back,
        is_rolled_back=is_rolled_back,
        unique_hash=unique_hash,
        is_key_held=bool(unique_hash) and is_key_held(txn, unique_hash),
        is_overtaken=is_overtaken,
        is_failed_cleanup=STEP_HEADER in headers or (is_dead and steps.record_count > 0 and has_open_blocks(txn, task)),
        is_stranded=task.reason == Reason.STRANDED,
        schedule=headers.get(CRON_HEADER, ""),
        ended_ms=task.ended_ms if is_dead else 0,
    )


def _find_first_occurrence(txn: ReadTxn, task: t.Task, error_type: str, place: str) -> tuple[int | None, int]:
    """Return the end time of the oldest stored attempt with this error and location, and the bytes that were read."""
    bytes_searched = 0
    for row, size in history.read_rows_lazily(txn, task):
        bytes_searched += size
        if row[history.ROW_ERROR] is not None:
            other_type, _message, traceback = row[history.ROW_ERROR]
            # Only the first and the latest error keep their location.
            if other_type == error_type and (not traceback or error_location(traceback) == place):
                return row[history.ROW_ENDED_MS], bytes_searched
    return None, bytes_searched


def find_last_error(txn: ReadTxn, task: t.Task) -> list[Any] | None:
    """Return the history row of the last attempt that ended with an error."""
    return next(
        (
            row
            for row, _bytes in history.read_rows_lazily(txn, task, is_reversed=True)
            if row[history.ROW_ERROR] is not None
        ),
        None,
    )


_FAILED_STATES: Final = (State.DEAD, State.SCHEDULED)
_DEAD_RANGE: Final = bytes((State.DEAD,)), bytes((State.DEAD + 1,))
_SCHEDULED_RANGE: Final = bytes((Timer.DUE,)), bytes((Timer.DUE + 1,))


# ---- Handled failures ----


def _iter_groups(txn: ReadTxn, task: t.Task) -> Iterator[bytes]:
    """Yield the IDs of the groups around a task, innermost first."""
    member = task.member
    while member is not None:
        yield member.group
        outer = read_group(txn, member.group)
        member = None if outer is None else outer.member


def _list_receivers(txn: ReadTxn, group_id: bytes) -> list[bytes]:
    prefix = keys.dependent(group_id)
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), RECEIVERS_MAX)
    record = read_group(txn, group_id)
    workflow = None if record is None else records.find_creator(txn, record)
    owners = [workflow.owner] if workflow is not None and workflow.owner else []
    return [*[key[keys.DEPENDENT_ID] for key, _ in rows], *inputs.list_consumers(txn, group_id, RECEIVERS_MAX), *owners]


def _accepts_failures(txn: ReadTxn, id: bytes, group_id: bytes) -> bool:
    """Return whether a task has returned the group or receives its results, and does so even if members fail."""
    if inputs.read_delegate(txn, id) in [(group_id, DELEGATED_MARKER + marker) for marker in GROUP_MARKERS]:
        return True
    return (group_id, ON_DONE) in read_edges(txn, id) and group_id in dict(inputs.read_inputs(txn, id))


def _has_passed(txn: ReadTxn, parent_id: bytes, items: list[bytes]) -> bool:
    """Return whether a parent has completed, or is healthy and no longer waits for any of these tasks and groups."""
    parent = t.read_task(txn, parent_id)
    if parent is None:
        return False
    if parent.state is State.COMPLETED:
        return True
    if parent.state not in (State.PENDING, State.RUNNING) and not suspension_record.is_suspended(parent):
        return False
    suspension = suspension_record.read(txn, parent_id)
    return suspension is None or set(items).isdisjoint(suspension.ids)


# ---- Rollbacks ----


def has_chosen_rollback(txn: ReadTxn, task: Task) -> bool:
    """Return whether a task is dead because it raised ``Fatal``, and has begun to run its compensations."""
    if task.state is not State.DEAD or task.reason != Reason.PERMANENT:
        return False
    header = step_log.read_header(txn, task)
    if not header.undo_count or header.has_successor or not (header.is_undone or header.undo_ms):
        return False
    rows = (row for row, _size in history.read_rows_lazily(txn, task, is_reversed=True) if row[history.ROW_ERROR])
    if history.failure_facts(next(rows, None)).no_retry_reason != FATAL_REASON:
        return False
    is_compensation = STEP_HEADER in dict(parse(txn.get(Table.SPECS, task.id) or b"").headers)
    return not is_compensation and not step_log.read_rejected_undos(txn, task.id, 1)
