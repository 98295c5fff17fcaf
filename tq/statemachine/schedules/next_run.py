"""Keeps the default retries of a scheduled run, which last for hours, from blocking its schedule's next run.

A run without an explicit ``max_attempts`` is not retried after the time that ``find_run_limit_ms`` returns. The
leader adds that time to the grant, and the worker decides (``tq/durable/retries.py``), so that ``will_retry`` is exact.
The state machine decides about timeouts, and about the failures of workers that have not.

Rejected alternative: ending a run that is waiting for a retry when the next one is due, as format 14 does. The run's
last attempt then cannot know that it is the last.
"""

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.model.enums import CRON_HEADER, DEFAULT_ATTEMPTS_HEADER
from tq.model.task_spec import Spec
from tq.statemachine.attempts import checkpoint
from tq.statemachine.attempts.default_policy import has_default_policy
from tq.statemachine.durable import step_log
from tq.statemachine.manifests.manifest_index import ManifestIndex
from tq.statemachine.schedules import crons
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.workflows import records
from tq.store.txn import ReadTxn

NESTING_MAX: Final = 8
_RUN_BYTES_MAX: Final = 2 * limits.CRON_TASK_BYTES_MAX  # One report can fail a thousand tasks with larger specs.

type SpecReader = Callable[[bytes], Spec]


def find_run_limit_ms(txn: ReadTxn, manifests: ManifestIndex, task: Task, read_spec: SpecReader) -> int | None:
    """Return the time of the next run that a scheduled run's retries must not block, or None if there is none."""
    if task.attempts_max != limits.ATTEMPTS_DEFAULT or task.is_unwinding or not crons.has_any(txn):
        return None
    spec = read_spec(task.id) if task.spec_bytes <= _RUN_BYTES_MAX else None
    if spec is None or (schedule := _find_schedule(txn, spec)) is None:
        return None
    overlap = schedule.plan.overlap
    holds_key = spec.unique is not None and spec.unique_ms is None
    is_blocking = overlap in ("skip", "queue") or (overlap == "allow" and holds_key)
    if not (is_blocking and schedule.is_next_known and _has_default_attempts(manifests, task, spec)):
        return None
    return None if step_log.read_header(txn, task).undo_count else schedule.timer_ms


def has_made_progress(txn: ReadTxn, task: Task) -> bool:
    """Return whether a running attempt has saved a checkpoint, or has steps and is the first since their progress."""
    return checkpoint.is_from_attempt(txn, task) or (task.attempt == 1 and step_log.has_steps(txn, task))


def _find_schedule(txn: ReadTxn, spec: Spec) -> crons.Schedule | None:
    name = dict(spec.headers).get(CRON_HEADER)
    schedule = None if name is None else crons.find(txn, name)
    return schedule if schedule is not None and spec.id in schedule.last_ids else None


def _has_default_attempts(manifests: ManifestIndex, task: Task, spec: Spec) -> bool:
    if has_default_policy(task) or DEFAULT_ATTEMPTS_HEADER in dict(spec.headers):
        return True
    version = manifests.find(spec.type, spec.queue)
    published = None if version is None else version.options.get(spec.type)
    return published is not None and published.has_default_attempts and published.spec.retry == spec.retry


# ---- Workflows of scheduled runs ----


def find_member_limit_ms(txn: ReadTxn, task: Task, read_spec: SpecReader) -> int | None:
    """Like ``find_run_limit_ms``, for a task in a workflow that a run has returned. It gets a few attempts first."""
    if task.attempt < limits.ATTEMPTS_SHORT or not has_default_policy(task) or not crons.has_any(txn):
        return None
    run = _find_returner(txn, task)
    if run is None or (schedule := _find_schedule(txn, read_spec(run.id))) is None:
        return None
    is_queue_taken = schedule.plan.overlap == "queue" and run.id != schedule.last_id
    return schedule.timer_ms if schedule.plan.overlap == "skip" or is_queue_taken else None


def _find_returner(txn: ReadTxn, task: Task) -> Task | None:
    """Return the outermost task that has returned this one, unless any of them has steps to finish or undo."""
    returner: Task | None = None
    for _ in range(NESTING_MAX):
        if step_log.has_steps(txn, task):
            return None
        workflow = records.find_creator(txn, task)
        if workflow is None or not workflow.owner or (owner := read_task(txn, workflow.owner)) is None:
            return returner
        task = returner = owner
    return None
