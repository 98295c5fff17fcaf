"""The reference model for the runs in which a task leaves its ``finally`` and ``with`` blocks."""

from dataclasses import dataclass
from typing import Any

import cbor2

from tests.simulation.statemachine.model_records import FIRST_ROWS
from tq import limits
from tq.errors import InvalidRequest
from tq.model.enums import FINAL_STATES, Feature, Outcome, State
from tq.model.task_spec import Retry
lazy from tests.simulation.statemachine.model import Model, Task

ENDING = cbor2.dumps([14, b"", "", 0])
PRELUDE = cbor2.dumps([6, b"", "", 0, [], {"prelude": True}])
SETTLED = cbor2.dumps([6, b"", "", 0, [], "starting", {"settled": True}])
SETTLED_MARK = bytes(16)
ENDS = (Outcome.CANCELLED, Outcome.COMPLETE, Outcome.CONTINUE)
POLICY = Retry(25)
TIMEOUTS_MAX = 3


@dataclass
class Unwinding:
    """What a task gets back when it has unwound."""

    attempt: int
    crashes: int
    snoozes: int
    retry: Retry


def has_begun(task: Task) -> bool:
    """Return whether a record follows the task's ENDING row."""
    number = task.cleanup and task.cleanup.ending_number
    return bool(number) and len(task.step_log) > number + 1


class Unwindings:
    def __init__(self, model: Model) -> None:
        self.model = model

    def begin_history(self, task: Task) -> None:
        """Let a durable task unwind although the broker cuts it off before its first record."""
        session = self.model.sessions.get(task.session)
        if task.state is State.RUNNING and session and task.spec.type in session.durable_types and not task.step_log:
            task.step_log, task.is_durable = [[self.model.time, row] for row in FIRST_ROWS], True

    @staticmethod
    def is_due(task: Task) -> bool:
        rows = [row for _time, row in task.step_log]
        has_no_open_block = task.is_settled or rows[-1] == SETTLED or PRELUDE in rows[:3]
        return bool(task.fence) and not (task.cleanup.has_unwound or task.is_undone or has_no_open_block)

    def start(self, task: Task) -> None:
        model, cleanup = self.model, task.cleanup
        cleanup.has_unwound = True
        workers = [session for session in model.sessions.values() if task.spec.type in session.types]
        is_unsupported = workers and all(Feature.UNWINDS not in session.types for session in workers)
        is_full = len(task.step_log) >= limits.STEP_LOG_ROWS_MAX + limits.RESERVES_MAX * limits.RESERVE_ROWS
        if task.skips_unwinding or is_unsupported or is_full:
            model.cleanups.continue_later(task)
            return
        cleanup.ending_number, task.is_settled = len(task.step_log), False
        task.step_log.append([model.time, ENDING])
        task.unwinding = Unwinding(task.attempt, task.crashes, task.snoozes, task.options.retry)
        task.options = task.options._replace(retry=POLICY)
        task.attempt = task.crashes = task.snoozes = 0
        if cleanup.reason == "poison" and not task.has_steps:
            task.crashes = model.cluster_settings.crashes_max - 1
        task.reason, task.wake_ids = None, set()
        if task.limits is not None:
            task.limits.is_resumed = True
        due = cleanup.started + model.cluster_settings.lease_ms
        has_crashed = cleanup.may_be_running and [what for *_, what in task.history if what != "stale"][-1] == "crashed"
        if (has_crashed or any(overrun.spec.id == task.id for overrun in model.overruns)) and due > model.time:
            model.to_scheduled(task, due)
        else:
            model.waits.wake(task)

    def end(self, task: Task, *, may_be_running: bool) -> None:
        saved, cleanup, task.unwinding = task.unwinding, task.cleanup, None
        task.attempt, task.crashes, task.snoozes = saved.attempt, saved.crashes, saved.snoozes
        task.options = task.options._replace(retry=saved.retry)
        if not has_begun(task):
            cleanup.ending_number = 0
            task.step_log.pop()
        cleanup.has_cancelled = False
        self.model.cleanups.start(task, cleanup, may_be_running=may_be_running)

    def skip(self, id: bytes, grace: int) -> list[Any]:
        model = self.model
        if id in model.groups.groups:
            return [model.groups.groups[id].state, InvalidRequest("")]
        if (task := model.tasks.get(id)) is not None and task.state not in FINAL_STATES:
            if task.unwinding:
                model.stop(task, grace)
            elif task.cleanup:
                task.cleanup.has_unwound = True
            else:
                task.skips_unwinding = True
        return model.withdraw(id, grace)
