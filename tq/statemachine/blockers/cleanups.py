"""Why a task that a cleanup needs is not making progress."""

from typing import Final

from tq.limits import MINUTE_MS
from tq.model.enums import Reason, State
from tq.model.explain_facts import CleanupObstacle
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.find import find_blockers
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.durable import cleanup_record, pause_record
from tq.statemachine.tasks.task import Task
from tq.store.txn import ReadTxn

REPLAY_MS_MAX: Final = MINUTE_MS


def find_obstacle(txn: ReadTxn, task: Task, now_ms: int, workers: Workers | None) -> CleanupObstacle | None:
    """``task`` is a child, a compensation or an unwinding task."""
    if task.reason == Reason.DIVERGED:
        return "paused"
    if task.state is State.SCHEDULED and (task.attempt or (task.is_unwinding and task.snoozes)):
        return "in_backoff"
    is_replay_long = task.is_unwinding and task.state is State.RUNNING and now_ms - task.started_ms > REPLAY_MS_MAX
    if is_replay_long and not cleanup_record.has_begun_unwinding(txn, task):
        return "not_reached"
    if task.state is State.PENDING:
        for blocker in find_blockers(txn, task, now_ms, workers):
            if isinstance(blocker, kinds.QueuePaused):
                return "queue_paused"
            if isinstance(blocker, kinds.WorkerBlocker):
                return "no_worker"
            if isinstance(blocker, kinds.LimitWait) and blocker.is_paused:
                return "limit_paused"
    return "paused" if task.is_unwinding and pause_record.read(txn, task.id) is not None else None
