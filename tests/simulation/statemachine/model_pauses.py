"""The reference model for paused tasks and their resolutions."""

from dataclasses import dataclass
from typing import Any

from tests.simulation.statemachine import model_records
from tq import limits
from tq.errors import Conflict, InvalidState, TqError
from tq.model.enums import State
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task

FIRST_DELAY_MS, LONGEST_DELAY_MS = 15_000, 900_000


@dataclass
class Pause:
    """The latest divergence of a task that has made no progress since."""

    fence: int
    tries: int
    body: list[Any]
    deferred: c.Resolve | None = None  # A resolution that arrived during a try


class Pauses:
    def __init__(self, model: Model) -> None:
        self.model = model

    def pause(self, task: Task, body: list[Any]) -> None:
        model, before = self.model, task.pause
        if body[0] >= len(task.step_log):
            model.fail(task, "failed")
            return
        if before is not None and task.handovers and model.fallbacks.is_fallback(task.session):
            body = before.body
        if not (before and before.deferred) and model.fallbacks.hand_over(task):
            task.pause = before and Pause(task.fence, before.tries, body)
            return
        task.handovers = task.route = 0
        model.end_lease(task, "paused" if before is None else None)
        task.pause = Pause(task.fence, 1 if before is None else before.tries + 1, body)
        task.attempt, task.crashes, task.is_durable = task.attempt - 1, 0, True
        delay = min(FIRST_DELAY_MS * 2 ** (task.pause.tries - 1), LONGEST_DELAY_MS)
        task.state, task.reason = State.WAITING, "diverged"
        task.due_bounds = (model.time + delay * 3 // 4, model.time + delay)
        if before is not None and before.deferred and self._validate(task, before.deferred, before.body[0]) is None:
            self._apply(task, before.deferred)

    def try_again(self, task: Task) -> None:
        """Put a paused task at the end of its queue."""
        task.reason = None
        self.model.to_pending(task)

    def resolve(self, command: c.Resolve) -> Any:
        return self.model.run_once(
            command.operation, "resolve", lambda: [self._resolve_one(command, *item) for item in command.tasks]
        )

    def _resolve_one(self, command: c.Resolve, id: bytes, position: int) -> list[Any]:
        task = self.model.tasks.get(id)
        if task is None:
            return [None, self.model._not_found(id)]
        if task.pause is None:
            return [task.state, InvalidState("")]
        error = self._validate(task, command, position)
        if error is None:
            error = self._defer(task.pause, command) if task.state is State.RUNNING else self._apply(task, command)
        return [task.state, error]

    @staticmethod
    def _validate(task: Task, command: c.Resolve, position: int) -> TqError | None:
        paused_at, recorded, held, *_, may_repeat = task.pause.body
        started = {"run-new": command.call, "skip": recorded}.get(command.action)
        if (
            (position, command.recorded) != (paused_at, recorded)
            or (command.action in ("use-recorded", "run-new") and command.call not in held)
            or (started in may_repeat and not command.allow_repeat)
        ):
            return Conflict("")
        return None

    @staticmethod
    def _defer(pause: Pause, command: c.Resolve) -> TqError | None:
        first = pause.deferred
        if first and first.action != "retry" and (first.action, first.call) != (command.action, command.call):
            return Conflict("")
        pause.deferred = command
        return None

    def _apply(self, task: Task, command: c.Resolve) -> TqError | None:
        if command.action != "retry":
            if len(task.step_log) >= limits.STEP_LOG_ROWS_MAX:
                return InvalidState("")
            name = command.recorded if command.action == "skip" else command.call
            row = model_records.resolution(command.action, task.pause.body[0], name, command.by)
            task.step_log.append([self.model.time, row])
            task.pause, task.is_settled = None, False
        if task.reason == "diverged":
            self.model.waits.wake(task)
        return None
