"""The reference model for tasks that finish only after their children and compensations."""

from dataclasses import dataclass
from fnmatch import fnmatchcase

from tests.simulation.statemachine import model_records
from tests.simulation.statemachine.model_deadlocks import find_waiters, would_deadlock
from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import ON_DONE
lazy from tests.simulation.statemachine.model import Model, Task

ID_TIME_BYTES = 6


@dataclass
class Cleanup:
    state: State
    reason: str | None
    may_be_running: bool
    grace: int
    started: int
    has_unwound: bool = False  # It has reached that phase, or is to skip it.
    ending_number: int = 0
    has_cancelled: bool = False
    stopped_count: int = 0
    has_child_stopped: bool = False


class Cleanups:
    def __init__(self, model: Model) -> None:
        self.model = model
        self._parents: dict[bytes, bytes] = {}

    def on_step(self, task: Task, row: bytes) -> None:
        ids, queues = model_records.awaited_children(row)
        for id in ids if task.is_durable else ():
            if id != task.id and id[:ID_TIME_BYTES] == task.id[:ID_TIME_BYTES]:
                task.awaited_children.append((id, queues))
                self._parents[id] = task.id

    def children_of(self, task: Task) -> set[bytes]:
        """Return the children that no other task has recorded since."""
        return {id for id, _queues in task.awaited_children if self._parents[id] == task.id}

    @staticmethod
    def is_needed(task: Task, state: State, reason: str | None) -> bool:
        has_failed = state in (State.CANCELLED, State.EXPIRED, State.DEAD) and reason != "replaced"
        return has_failed and not task.cleanup and any(model_records.asks_for_cleanup(r) for _, r in task.step_log[:1])

    def start(self, task: Task, cleanup: Cleanup, *, may_be_running: bool) -> None:
        model = self.model
        task.state, task.reason, task.cleanup, task.cancelling = State.WAITING, "cleanup", cleanup, False
        task.checkpoint = task.pause = task.due = task.due_bounds = task.expires = task.deadline = None
        task.unresolved_edges, task.wake_ids, task.wait_order = set(), set(), model.edges.next_position()
        if task.limits is not None:
            task.limits.wake_at = None
        model.references.close_promises(task)
        if may_be_running:
            model.undos.hold(task)
        self.continue_later(task)

    def continue_later(self, task: Task) -> None:
        task.wake_ids = set()
        self.model.groups.work_queue.append(("undo", task.id, [], None))

    def advance(self, task: Task) -> None:
        model, cleanup = self.model, task.cleanup
        children = task.cancelled_children[cleanup.stopped_count :]
        if not cleanup.has_cancelled or (cleanup.has_child_stopped and not children):
            cleanup.has_cancelled, cleanup.has_child_stopped = True, False
            ids = [id for id, queues in task.awaited_children[::-1] if self._may_cancel(id, queues)]
            model.groups.work_queue.append(("abandon", b"", ids, (task.created, cleanup.grace, task.id)))
            self.continue_later(task)
        elif children:
            for id in children:
                if self._wait(task, id):
                    return
                cleanup.stopped_count += 1
                if self._is_unfinished(id):
                    break
                cleanup.has_child_stopped = True
            self.continue_later(task)
        elif model.unwindings.is_due(task):
            model.unwindings.start(task)
        elif task.undos and not task.is_undone:
            model.undos.schedule(task, was_interrupted=False)
        elif not self._wait(task, last := model.undos.last(task)):
            self._compensate_or_finish(task, last)

    def on_compensation(self, task: Task, compensation: Task) -> None:
        """Start a compensation although its task is unfinished."""
        holder = self.model.key_limits.order_key_holder(compensation)
        compensation.borrows_key = holder is not None and holder.id in find_waiters(self.model, task)
        compensation.unresolved_edges.discard((task.id, ON_DONE))
        if not compensation.unresolved_edges:
            self.model.edges.release(compensation)

    def _compensate_or_finish(self, task: Task, last: bytes | None) -> None:
        model, cleanup = self.model, task.cleanup
        if self._is_unfinished(last):  # It is waiting for the task.
            model.tasks[last].borrows_key &= model.tasks[last].order_position is not None
        elif task.undos_left:
            model.undos.submit_pending(task.id)
            self.continue_later(task)
            return
        model.to_final(task, cleanup.state, cleanup.reason, was_interrupted=cleanup.may_be_running)
        if task.undos_left:
            self.continue_later(task)

    def _wait(self, task: Task, id: bytes | None) -> bool:
        if not self._is_unfinished(id) or would_deadlock(self.model, task, [id]):
            return False
        task.wake_ids, self.model.edges.item(id).has_children = {id}, True
        return True

    def _may_cancel(self, id: bytes, patterns: list[str]) -> bool:
        if not self._is_unfinished(id):
            return False
        item = self.model.edges.item(id)
        queues = [item.spec.queue] if id in self.model.tasks else item.queues
        return all(any(fnmatchcase(queue, pattern) for pattern in patterns or ["*"]) for queue in queues)

    def _is_unfinished(self, id: bytes | None) -> bool:
        item = self.model.edges.item(id)
        return item is not None and item.state not in FINAL_STATES
