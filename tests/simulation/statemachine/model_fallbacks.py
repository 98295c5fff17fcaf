"""The reference model for handovers to fallback workers. It assumes that no deploy withdraws a task type."""

from typing import Any

from tq.model.enums import FALLBACK_MARK, Outcome
lazy from tests.simulation.statemachine.model import Model, Session, Task

ROUTES, HANDOVERS_MAX = 3, 8
ARGUMENT_ERROR = "tq.app.definition.BadArguments"


class Fallbacks:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.timers: set[int] = set()  # When fallback workers have connected

    def is_fallback(self, session: bytes | None) -> bool:
        return session in self.model.sessions and FALLBACK_MARK in self.model.sessions[session].types

    def _serving(self, task: Task) -> list[Session]:
        return [
            session
            for id, session in sorted(self.model.sessions.items())
            if self.is_fallback(id) and task.spec.type in session.types and task.spec.queue in session.queues
        ]

    def may_claim(self, session: Session, task: Task) -> bool:
        serving = self._serving(task) if task.handovers else []
        if FALLBACK_MARK not in session.types:
            return not serving
        if task.route and len(serving) >= ROUTES:
            serving = [one for rank, one in enumerate(serving) if rank % ROUTES + 1 == task.route]
        elif task.route and serving:
            serving = [serving[(task.route - 1) % len(serving)]]
        return any(one is session for one in serving)

    def on_step(self, task: Task) -> None:
        task.handovers, task.route = (1, task.route) if task.handovers and self.is_fallback(task.session) else (0, 0)
        task.may_return = True  # It counts only while the task is handed over.

    def hand_over(self, task: Task) -> bool:
        """Hand a running task to the next fallback worker, or return False if all have tried it."""
        model, serving = self.model, self._serving(task)
        ranks = [rank for rank, one in enumerate(serving) if one is model.sessions[task.session]]
        tried = max(task.handovers, len(ranks))
        task.may_return &= task.handovers > 0
        have_all_tried = not serving or tried >= (min(len(serving), HANDOVERS_MAX) if ranks else HANDOVERS_MAX)
        if have_all_tried and not (task.may_return and self.is_fallback(task.session)):
            return False
        model.end_lease(task, None if task.handovers or task.pause else "paused")
        task.handovers, task.route = tried + 1, (ranks[0] + 1) % min(len(serving), ROUTES) + 1 if ranks else 0
        if have_all_tried:
            task.handovers = task.route = 0
        task.attempt, task.crashes, task.is_durable = task.attempt - 1, 0, bool(task.step_log)
        task.reason = "diverged"
        model.waits.wake(task)
        return True

    def hand_over_unstarted(self, task: Task, outcome: Outcome, body: Any) -> bool:
        """Hand over a running task without steps if this outcome rejects its arguments."""
        is_failed = outcome is Outcome.FAIL and body[0][0] == ARGUMENT_ERROR
        is_postponed = outcome is Outcome.SNOOZE and task.snooze_error == (task.fence, ARGUMENT_ERROR)
        if not (is_failed or is_postponed) or task.step_log or task.cancelling or task.batch is not None:
            return False
        if self.hand_over(task):
            return True
        if any(map(self.is_fallback, self.model.sessions)):
            task.handovers = task.route = 0
        return False

    def on_finished(self, task: Task) -> None:
        if not task.step_log:
            task.handovers = task.route = 0

    def hand_over_paused(self) -> None:
        self.timers.remove(min(self.timers))
        for _id, task in sorted(self.model.tasks.items()):
            if task.reason == "diverged" and self._serving(task):
                task.pause, task.handovers, task.route, task.may_return = None, 1, 0, True
                self.model.waits.wake(task)
