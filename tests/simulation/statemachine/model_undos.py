"""The reference model for compensation, and for the operations that compensation rules out."""

from tq import limits
from tq.errors import InvalidState, TqError
from tq.model.enums import FINAL_STATES, STEP_HEADER, State, SubmitOutcome
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task


class Undos:
    def __init__(self, model: Model) -> None:
        self.model = model

    def spec(self, undo: Spec, id: bytes, before: bytes | None) -> Spec:
        """Return the compensation task as it is submitted."""
        model = self.model
        existing_ids = model.tasks.keys() | model.tombstones.keys() | model.groups.groups.keys()
        after = {id, *[other for other, _on in undo.depends_on if other in existing_ids]} | (
            {before} if before else set()
        )
        return undo._replace(depends_on=tuple((one, ON_DONE) for one in sorted(after)), inputs=((id, ""),))

    def schedule(self, task: Task, *, was_interrupted: bool) -> None:
        if not task.undos or task.is_undone:
            return
        wait = max(self.model.cluster_settings.lease_ms if was_interrupted else 0, task.held_until - self.model.time)
        if not task.cleanup and not self._is_failure_final(task):
            own = task.options.undo_after_ms
            wait = max(wait, limits.DAY_MS if own is None else own)
        if wait:
            task.undo_at = self.model.time + wait
        else:
            self.start(task)

    def hold(self, task: Task) -> None:
        if task.reason == "cleanup" and task.is_undone:
            task.held_until = self.model.time + self.model.cluster_settings.lease_ms
            if (current := self.last(task)) is not None:
                self._postpone(self.model.tasks[current], task.held_until)
            return
        while task.successor in self.model.tasks:
            task = self.model.tasks[task.successor]
        if task.undos and not task.is_undone and task.state is not State.COMPLETED:
            task.held_until = self.model.time + self.model.cluster_settings.lease_ms
            if task.undo_at is not None:
                task.undo_at = max(task.undo_at, task.held_until)

    def _postpone(self, compensation: Task, until: int) -> None:
        step_id = dict(compensation.spec.headers).get(STEP_HEADER, "").replace("-", "")
        if not compensation.fence and step_id in [id.hex() for id, _on in compensation.spec.depends_on]:
            compensation.postponed_until = until
            self.apply_postponement(compensation)

    def apply_postponement(self, task: Task) -> None:
        """Move a scheduled compensation to the end of its hold, together with its time limits."""
        if task.state is State.SCHEDULED and (added := task.postponed_until - task.due) > 0:
            task.due += added
            task.expires = task.expires and task.expires + added
            task.deadline = task.deadline and task.deadline + added

    def start(self, task: Task) -> None:
        task.undo_at, task.is_undone = None, True
        task.undos_left = task.undos_left or sorted(task.undos, reverse=True)
        self.model.groups.work_queue.append(("undo", task.spec.id, [], None))

    def start_early(self, task: Task) -> None:
        if task.undo_at is None or task.is_undone or self._is_failure_final(task):
            return
        assert task.ended is not None
        lease_over = task.ended + self.model.cluster_settings.lease_ms
        noticed = max(task.held_until, lease_over if task.timed_out == task.ended else 0)
        if noticed > self.model.time:
            task.undo_at = noticed
        else:
            self.start(task)

    def submit_pending(self, id: bytes) -> None:
        model, task = self.model, self.model.tasks[id]
        before, is_cleanup = self.last(task), task.reason == "cleanup"
        for number in task.undos_left[: 1 if is_cleanup else None]:
            undo = task.undos[number]
            command = c.Submit([encode(self.spec(undo, id, before))])
            outcome, _, existing_id, _ = model.submit(command, fills=False, may_overfill=is_cleanup)[0]
            if is_cleanup and outcome == SubmitOutcome.CREATED:
                self._postpone(model.tasks[existing_id], task.held_until)
                model.cleanups.on_compensation(task, model.tasks[existing_id])
            if outcome == SubmitOutcome.QUEUE_FULL:
                assert task.ended is not None
                task.undo_at = model.time + min(max((model.time - task.ended) // 10, 1_000), 60_000)
                return
            if outcome in (SubmitOutcome.CREATED, SubmitOutcome.DUPLICATE):
                before, task.undos[number] = existing_id, undo._replace(id=existing_id)
            else:
                task.rejected_undos.add(number)
                del task.undos[number]
            task.undos_left.remove(number)

    def last(self, task: Task) -> bytes | None:
        """Return the last compensation that was submitted."""
        done = [undo.id for number, undo in sorted(task.undos.items()) if number not in task.undos_left]
        return done[0] if done and done[0] in self.model.tasks else None

    def is_pending(self, task: Task) -> bool:
        return task.undo_at is not None or bool(task.undos_left)

    def validate_reuse(self, task: Task, rows: list[int]) -> TqError | None:
        """Return an error if a new task cannot reuse these step rows, or None if it can."""
        undone = task.undos.keys() | task.rejected_undos
        is_owed = self.is_pending(task)
        successor = task
        while successor.successor in self.model.tasks:
            successor = self.model.tasks[successor.successor]
        if (
            (is_owed and (task.is_undone or self._is_failure_final(task)))
            or (task.is_undone and undone & set(rows))
            or (successor is not task and (successor.state not in FINAL_STATES or self.is_pending(successor)))
            or (is_owed and undone - set(rows))
        ):
            return InvalidState("")
        return None

    def transfer(self, task: Task, successor: Task, rows: list[int]) -> None:
        successor.undos = {number: task.undos[row] for number, row in enumerate(rows) if row in task.undos}
        if successor.undos and not task.is_undone:
            task.undo_at, task.is_undone, task.successor = None, True, successor.spec.id
            successor.held_until = task.held_until

    @staticmethod
    def _is_failure_final(task: Task) -> bool:
        return task.state is State.CANCELLED or task.reason in ("permanent", "deadline")
