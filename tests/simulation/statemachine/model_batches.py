"""The reference model for batch tasks: which items may start together, what they are charged, and halving."""

from typing import Any

from tests.simulation.statemachine.model_key_limits import keys_of
from tests.simulation.statemachine.model_named_limits import lane_of, needs_of, waits_for_step
from tq.errors import InvalidRequest, SessionLost
from tq.model.enums import State
from tq.model.named_limits import TASK_CHARGE
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Session, Task


class Batches:
    def __init__(self, model: Model) -> None:
        self.model = model

    def declare(self, command: c.BatchesDeclare) -> Any:
        session = self.model.sessions.get(command.session)
        if session is None:
            return SessionLost("")
        if any(type_ not in session.types for type_, *_ in command.declarations):
            return InvalidRequest("")
        session.batches = {type_: rule for type_, *rule in command.declarations}
        return None

    def is_ready(self, session: Session, task: Task, ready: list[Task]) -> bool:
        """Return whether the tasks in ``ready`` let the lane of a task start, which needs a batch for some types."""
        if task.spec.type not in session.batches:
            return True
        size, wait_ms, _summed = session.batches[task.spec.type]
        lane = [other for other in ready if lane_of(other) == lane_of(task)]
        return (
            len(lane) >= size
            or any(_size_max(other, size) < size for other in lane)
            or any(other.ready_since + wait_ms <= self.model.time for other in lane)
        )

    def join(self, session: Session, items: list[Task], ready: list[Task], first_fence: int) -> None:
        """Check that the items may form a batch, and move their costs to the first one."""
        first, named_limits = items[0], self.model.named_limits
        size, _wait_ms, summed = session.batches[first.spec.type]
        assert all(item in ready and lane_of(item) == lane_of(first) for item in items), "a batch mixes lanes"
        assert len(items) <= min(_size_max(item, size) for item in items), "a batch is too large"
        assert len(items) <= self.model.queue_limits.capacity(first.spec.queue), "a batch exceeds its queue's limits"
        charged = []
        for use in needs_of(first):
            costs = [other.cost for item in items for other in needs_of(item) if other.name == use.name]
            charged.append(use._replace(cost=sum(costs) if use.name in summed or set(costs) != {1} else 1))
            assert named_limits.billable(use[:2], charged[-1].cost) in (0, charged[-1].cost), "a cost is cut off"
        first.carries = (first.spec.id, first_fence)
        for item in items:
            item.batch = (first_fence, len(items))
            named_limits.attach(item).needed_own = tuple(charged) if item is first else ()

    def hand_over(self, task: Task) -> None:
        """Move a batch's charge to another running item, because a timer is ending the lease of the one that has it."""
        others = [other for other in self.model.tasks.values() if other.batch == task.batch and other is not task]
        if task.carries is not None and others:
            successor = max(others, key=lambda other: other.spec.id)
            successor.carries = task.carries
            if TASK_CHARGE in task.limits.charges:
                successor.limits.charges[TASK_CHARGE] = task.limits.charges.pop(TASK_CHARGE)

    def carrier(self, id: bytes, fence: int) -> Task | None:
        return next((task for task in self.model.tasks.values() if task.carries == (id, fence)), None)

    def halve(self, task: Task, delay: int | None = None) -> bool:
        """Release an item without blaming it, unless it ran alone or is being cancelled. Return whether it was."""
        if task.batch is None or task.cancelling:
            return False
        _first_fence, size = task.batch
        self.model.end_lease(task, "released")
        task.attempt, task.batch_max = task.attempt - 1, (size + 1) // 2
        if delay:
            task.limits.own_delay, task.limits.is_resumed = delay, False
            self.model.to_scheduled(task, self.model.time + delay)
        else:
            task.state = State.PENDING
            self.model.named_limits.pending(task)
        return True


def _size_max(task: Task, size: int) -> int:
    has_key = keys_of(task.spec) or any(use.key for use in needs_of(task))
    return 1 if has_key or waits_for_step(task) else min(size, task.batch_max or size)
