"""The reference model for tasks that take turns after reaching ``crashes_max`` beside other tasks."""

from tq.model.enums import State
lazy from tests.simulation.statemachine.model import Model, Task

SECOND_MS, HOUR_MS = 1_000, 3_600_000


class Suspects:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.holder: bytes | None = None
        self.held_until = self.last_check = 0

    def lose_worker(self, session: bytes) -> None:
        model = self.model
        tasks = [task for task in model.tasks.values() if task.state is State.RUNNING and task.session == session]
        spared = {task.spec.id for task in tasks if self._is_spared(task, [t for t in tasks if t is not task])}
        for task in tasks:  # The session's declarations end with it.
            model.unwindings.begin_history(task)
        model.session_end(session, lambda task: model.crash(task, is_spared=task.spec.id in spared))

    def _is_spared(self, task: Task, neighbours: list[Task]) -> bool:
        limit = self.model.cluster_settings.crashes_max
        if limit == 1 or not neighbours or not limit <= task.crashes + 1 < limit + 5:
            return False
        if task.crashes < limit or _has_outlasted_turn(task, self.model.time):
            return True
        return any(
            task.crashes == limit
            or other.crashes < limit
            or other.fence > task.fence
            or not _has_outlasted_turn(other, task.started)
            for other in neighbours
            if other.crashes or other.batch_max
        )

    def wait(self, task: Task) -> None:
        check, latest = max(self.last_check, self.model.time) + SECOND_MS, task.crashed_at + self._patience(task)
        if check <= latest:
            self.last_check = check
        self.model.to_scheduled(task, min(check, latest))

    def on_due(self, task: Task) -> None:
        model = self.model
        if task.is_crash_reported:
            pass  # Its own child process has crashed, so it needs no turn.
        elif not self._is_turn_taken():
            self.holder, self.held_until = task.spec.id, model.time + self._patience(task)
        elif model.time < task.crashed_at + self._patience(task):
            self.wait(task)
            return
        task.state, task.ready_since, task.due = State.PENDING, task.due, None
        model.fairness.keep_position(task)
        model.named_limits.pending(task)

    def _is_turn_taken(self) -> bool:
        task, now = self.model.tasks.get(self.holder), self.model.time
        if task is None or not task.crashes or now >= self.held_until:
            return False
        return task.state is State.PENDING or (task.state is State.RUNNING and not _has_outlasted_turn(task, now))

    def _patience(self, task: Task) -> int:
        return HOUR_MS * 2 ** min(5, max(0, task.crashes - self.model.cluster_settings.crashes_max))


def is_waiting_for_turn(task: Task) -> bool:
    return task.crashes > 0 and task.history[-1] == (task.fence, task.attempt + 1, "crashed")


def _has_outlasted_turn(task: Task, time: int) -> bool:
    return time - task.started >= 2 * task.lost_run_ms
