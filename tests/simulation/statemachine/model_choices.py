"""The decisions that the specification leaves to the state machine, and the rules that each of them must obey.

Head starts are only bounded, and they affect fair rounds and priority aging. In a queue that has had named limits or
batches, the model therefore does not predict a claim. It follows the actual grants, and checks that each one was
allowed, that none overtook a task that had to start first, and that no such task was left behind. The IDs of hooks are
also adopted.

The same applies once a claim's own grants have uncovered an overdue task, because that claim need not notice it.
"""

from typing import Any

from tests.simulation.statemachine.model_named_limits import Uses, needs_of, open_requests
from tq.model.positions import GRANT_BATCH, GRANT_SPEC
from tq.model.task_spec import parse
lazy from tests.simulation.statemachine.model import Model, Session, Task


class Choices:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.queues: set[str] = set()  # The queues whose order is not predicted
        # The harness supplies these.
        self.response: Any = None  # The state machine's response to the current command
        self.requests: dict[bytes, Uses] = {}  # The request with which each task that the entry released is queued
        self.hooks: list[tuple[int, bytes, bytes]] = []  # The due time, ID and watched task of each stored hook

    def next_tasks(self, session: Session, queues: list[str], count: int, *, has_slot: bool) -> list[Task]:
        """Return the task or the items of the batch that follow ``count`` grants."""
        model, ready = self.model, self.model.ready_tasks(session, queues)
        unblocked = [task for task in ready if model.named_limits.must_start(needs_of(task), task)]
        required = [task for task in unblocked if model.batches.is_ready(session, task, unblocked)]
        if count == len(self.response):
            assert not (required and has_slot), f"the claim left {required[0].id!r} behind"
            return []
        batch = self.response[count][GRANT_BATCH:]
        grants = [grant for grant in self.response if batch and grant[GRANT_BATCH:] == batch] or [self.response[count]]
        task, *_ = tasks = [model.tasks[parse(grant[GRANT_SPEC]).id] for grant in grants]
        assert task in ready, f"{task.id!r} started although it could not"
        if not any("wait_max_ms" in model.settings(queue) for queue in queues):
            overtaken = [other.id for other in required if self._rank(other, queues) < self._rank(task, queues)]
            assert not overtaken, f"{task.id!r} overtook {overtaken}"
            assert model.batches.is_ready(session, task, ready), f"the batch of {task.id!r} started early"
        if batch:
            assert has_slot, "a batch was prefetched"
            model.batches.join(session, tasks, ready, model.next_fence)
        return tasks

    def _rank(self, task: Task, queues: list[str]) -> tuple[Any, ...]:
        queue = task.spec.queue
        is_unknown = queue in self.queues and queue in self.model.fairness.next_ordinals
        return -task.spec.priority, queues.index(queue), () if is_unknown else task.position

    def hook_id(self, task: Task, time: int) -> bytes:
        """Return the ID of the hook that a task has just triggered, which is due at ``time``."""
        used = self.model.hooks.used_ids
        ids = sorted((at != time, id) for at, id, watched in self.hooks if watched == task.id and id not in used)
        assert ids, f"{task.id!r} has lost its hook"
        return ids[0][1]

    def request(self, task: Task) -> Uses:
        """Return the open request with which a released task waits, which is the one that can start first."""
        requests, chosen = open_requests(task), self.requests.get(task.id)
        if chosen not in requests:  # The task has dropped it within the entry, so the choice has no effect.
            return requests[0] if requests else ()
        limits = self.model.named_limits
        assert limits.may_start(chosen) or not any(map(limits.must_start, requests)), "an open request was passed over"
        return chosen
