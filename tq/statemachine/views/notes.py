"""Finds the notes of ``tq doctor``: doubtful declarations, tables that are filling up, and work that will not run.

A declaration is doubtful if the broker cannot tell it from a deploy. Pending tasks are covered by the queues' counts.

The generators yield None after each small piece of work. The caller may apply log entries between any two items.

No index lists tasks by type, because every submission would pay for it. The scans are limited instead.
"""

from collections.abc import Iterator
from itertools import chain, groupby, islice
from typing import Final

from tq import limits
from tq.auth.permissions import QueueScope
from tq.model import cbor
from tq.model.enums import Reason, State
from tq.model.explain_facts import is_argument_error
from tq.model.manifest import DeclarationNote
from tq.model.notices import NOTICE_QUEUE
from tq.model.task_spec import parse
from tq.statemachine.attempts.feature_queues import NEEDS_STEPS
from tq.statemachine.commands import Timer
from tq.statemachine.limits import limit_changes
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.schedules import crons, pools
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.duplicates import scan_shared_keys
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn
lazy from tq.statemachine.apply import StateMachine

UNENFORCED_AGE_MS_MAX: Final = limits.DAY_MS  # This covers a nightly job.
NEARLY_FULL_SHARE: Final = 0.8
DROP_AGE_MS_MAX: Final = limits.DAY_MS  # This covers a nightly job.
SCANNED_ROWS_MAX: Final = 50_000  # For each index.
_CHEAP_ROWS_PER_ITEM: Final = 8

_Notes = Iterator[DeclarationNote | None]


def scan_declaration_notes(
    machine: StateMachine, txn: ReadTxn, scope: QueueScope, now_ms: int
) -> Iterator[DeclarationNote | None]:
    """Yield the notes about the queues and limits in ``scope``."""
    if scope.is_unrestricted:
        yield from _check_tables(machine, txn)
    yield from [note for note in _check_limits(machine, now_ms) if note["name"] in scope]
    yield from _check_schedules(txn, scope)
    for type_ in sorted(machine.hooks.by_type):
        yield _check_hook(machine, type_, scope)
    for type_ in sorted(machine.manifests.published):
        yield _check_task(machine, type_, scope)


def _check_tables(machine: StateMachine, txn: ReadTxn) -> Iterator[DeclarationNote]:
    index, versions = machine.named_limits, machine.manifests.versions.values()
    usage = {
        "hooks": (machine.hooks.route_count, limits.HOOKS_MAX),
        "limits": (len(index.definitions), limits.NAMED_LIMITS_MAX),
        "schedules": (keys.unpack_u64(txn.get(Table.KEYS, keys.CRONS)), limits.CRONS_MAX),
        "manifests": (len(versions), limits.MANIFESTS_MAX),
        "manifest_bytes": (sum([version.size for version in versions]), limits.MANIFESTS_BYTES_MAX),
    }
    if any(definition.is_offered for definition in index.definitions.values()):
        usage["offers"] = limit_changes.count_for_offers(index, machine.format), limit_changes.OFFERED_NAMES_MAX
    for name, (used, maximum) in usage.items():
        if used >= NEARLY_FULL_SHARE * maximum:
            yield DeclarationNote(kind="table", name=name, used=used, maximum=maximum)


def _check_limits(machine: StateMachine, now_ms: int) -> Iterator[DeclarationNote]:
    index = machine.named_limits
    for definition in index.definitions.values():
        if len(definition.versions) > 1 and definition.override is None:
            yield DeclarationNote(kind="limit", name=definition.name, values=list(definition.versions))
    for name, time_ms in index.unenforced_ms.items():
        if now_ms - time_ms < UNENFORCED_AGE_MS_MAX and not index.is_enforced(name):
            kind = "retired_limit" if limit_id(name) in index.definitions else "undeclared_limit"
            yield DeclarationNote(kind=kind, name=name, age_ms=max(0, now_ms - time_ms))


def _check_schedules(txn: ReadTxn, scope: QueueScope) -> Iterator[DeclarationNote | None]:
    rows = (cbor.loads(raw) for _key, raw in scan(txn, Table.KEYS, keys.declared(b"")))
    for name, definitions in groupby(rows, key=lambda row: row[0]):
        queues = [queue for _name, plan, *_ in definitions if (queue := parse(plan["task"]).queue) in scope]
        is_conflict = len(queues) > 1 and (schedule := crons.find(txn, name)) is not None and not schedule.is_manual
        yield DeclarationNote(kind="schedule", name=name, queues=sorted(set(queues))) if is_conflict else None


def _check_hook(machine: StateMachine, type_: str, scope: QueueScope) -> DeclarationNote | None:
    queues = sorted(
        queue
        for queue, versions in machine.hooks.by_type.get(type_, {}).items()
        if len(versions) > 1 and not scope.find_hidden([queue, *[parse(one.template).queue for one in versions]])
    )
    return DeclarationNote(kind="hook", name=type_, queues=queues) if queues else None


def _check_task(machine: StateMachine, type_: str, scope: QueueScope) -> DeclarationNote | None:
    """Report connected versions with different options, unless their API keys keep them out of each other's queues."""
    variants = {
        (task.queue, task.options, version.scope)
        for version in machine.manifests.by_type.get(type_, ())
        if version.is_connected and (task := version.tasks[type_]).queue in scope
    }
    queues: set[str] = set()
    for queue, options, _scope in variants:
        for other_queue, other_options, other_scope in variants:
            if options != other_options and queue in other_scope:
                queues |= {queue, other_queue}
    return DeclarationNote(kind="task", name=type_, queues=sorted(queues)) if queues else None


# ---- Work that will not run ----


def scan_work_notes(machine: StateMachine, txn: ReadTxn, scope: QueueScope, now_ms: int) -> _Notes:
    """Yield at most one note of each kind for each task type or schedule, about the queues in ``scope``."""
    coverage = _Coverage(machine, scope)
    reported: set[tuple[str, str]] = set()
    # Yielding after each cheap row would take so many turns that a busy broker could not respond in time.
    for notes, rows_per_item in (
        (_list_drops(machine, now_ms), _CHEAP_ROWS_PER_ITEM),
        (_check_schedule_workers(machine, txn, coverage), 1),
        (_check_covers(txn, now_ms), _CHEAP_ROWS_PER_ITEM),
        (_check_double_runs(txn), _CHEAP_ROWS_PER_ITEM),
        (_check_future_tasks(machine, txn, coverage), _CHEAP_ROWS_PER_ITEM),
        (_check_unique_keys(machine, txn), _CHEAP_ROWS_PER_ITEM),
    ):
        for count, note in enumerate(notes):
            if note is not None and (note["kind"], note["name"]) not in reported and _is_visible(note, scope):
                reported.add((note["kind"], note["name"]))
                yield note
            elif count % rows_per_item == 0:
                yield None


def needs_worker_later(task: Task) -> bool:
    """Return whether a task is scheduled or waiting. No worker runs a promise, or a task that is cleaning up."""
    return task.state in (State.SCHEDULED, State.WAITING) and task.reason not in (Reason.UNANSWERED, Reason.CLEANUP)


class _Coverage:
    """The task types that the connected workers run in each queue."""

    def __init__(self, machine: StateMachine, scope: QueueScope) -> None:
        self._sessions = [one for one in machine.list_sessions() if any(queue in scope for queue in one.queues)]
        self._renamed_hooks = set(chain.from_iterable(machine.hooks.orphaned.values()))
        self._fallbacks = machine.fallbacks
        self._is_served: dict[tuple[str, str], bool] = {}

    def lacks(self, queue: str, type_: str) -> bool:
        """Return whether workers are connected, but none of them would run this task."""
        if not self._sessions or type_ in self._renamed_hooks:
            return False
        if (queue, type_) not in self._is_served:
            self._is_served[queue, type_] = any(
                queue in one.queues
                and type_ in one.types
                and self._fallbacks.may_claim(one.id, queue, type_, NEEDS_STEPS)
                for one in self._sessions
            )
        return not self._is_served[queue, type_]


def _is_visible(note: DeclarationNote, scope: QueueScope) -> bool:
    # Notices are internal tasks, which are meant to expire if their queue has no worker.
    return all(queue in scope and queue != NOTICE_QUEUE for queue in note["queues"])


def _list_drops(machine: StateMachine, now_ms: int) -> _Notes:
    for drop in list(machine.dropped_work.latest.values()):
        if (age_ms := max(0, now_ms - drop.time_ms)) < DROP_AGE_MS_MAX:
            yield DeclarationNote(kind=drop.kind, name=drop.type, queues=[drop.queue], ids=[drop.id], age_ms=age_ms)


def _check_schedule_workers(machine: StateMachine, txn: ReadTxn, coverage: _Coverage) -> _Notes:
    for schedule in crons.iter_all(txn):
        spec = parse(machine.manifests.preview(schedule.plan.task))
        if schedule.timer_ms is not None and not spec.promise and coverage.lacks(spec.queue, spec.type):
            yield DeclarationNote(kind="unserved_schedule", name=spec.type, queues=[spec.queue], schedule=schedule.name)
        yield None


def _check_covers(txn: ReadTxn, now_ms: int) -> _Notes:
    for schedule in crons.iter_all(txn):
        if (cover := schedule.cover) is None or now_ms - cover.noted_ms >= DROP_AGE_MS_MAX:
            yield None
            continue
        queues = [parse(each.plan.task).queue for each in (schedule, *crons.select(txn, cover.rival))]
        period_ms = [cover.first_ms, cover.last_ms]
        yield DeclarationNote(
            kind="covered_runs", name=schedule.name, queues=queues, schedule=cover.rival, period_ms=period_ms
        )


def _check_double_runs(txn: ReadTxn) -> _Notes:
    for pair in pools.scan_double_runs(txn):
        if pair is None:
            yield None
            continue
        old, new = sorted(pair, key=lambda each: each.created_ms)
        queues = [parse(each.plan.task).queue for each in pair]
        yield DeclarationNote(kind="double_runs", name=new.name, queues=queues, schedule=old.name)


def _check_future_tasks(machine: StateMachine, txn: ReadTxn, coverage: _Coverage) -> _Notes:
    scheduled = (key[keys.TIMER_ID] for key in _scan_keys(txn, Table.TIMERS, bytes((Timer.DUE,))))
    prefix = keys.parents(b"")  # Suspended tasks also have this row.
    waiting = (key.removeprefix(prefix) for key in _scan_keys(txn, Table.KEYS, prefix))
    for id in chain(scheduled, waiting):
        task = t.read_task(txn, id)
        kind = None if task is None else _classify(machine, task, coverage)
        yield None if task is None or kind is None else _build_note(machine, kind, task)


def _classify(machine: StateMachine, task: Task, coverage: _Coverage) -> str | None:
    """Return the kind of note that a scheduled or waiting task needs, or None."""
    if not needs_worker_later(task):
        return None
    if coverage.lacks(machine.queue_name(task.queue), machine.type_name(task.type)):
        return "unserved_task"
    if task.named is not None and is_argument_error(task.named.snooze_error_in(task.fence)):
        return "bad_arguments"
    return "never_due" if task.state is State.SCHEDULED and not task.fence and task.ends_before_due else None


def _check_unique_keys(machine: StateMachine, txn: ReadTxn) -> _Notes:
    return (None if pair is None else _build_note(machine, "shared_key", *pair) for pair in scan_shared_keys(txn))


def _build_note(machine: StateMachine, kind: str, *tasks: Task) -> DeclarationNote:
    queues = [machine.queue_name(task.queue) for task in tasks]
    return DeclarationNote(
        kind=kind, name=machine.type_name(tasks[0].type), queues=queues, ids=[task.id for task in tasks]
    )


def _scan_keys(txn: ReadTxn, table: Table, prefix: bytes) -> Iterator[bytes]:
    return (key for key, _value in islice(scan(txn, table, prefix), SCANNED_ROWS_MAX))
