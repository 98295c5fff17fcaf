"""The reference model for task inputs: which tasks receive which results, and how long the results are retained."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import Spec

if TYPE_CHECKING:
    from tests.simulation.statemachine.model import Model, Task


class Inputs:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.replacements: dict[bytes, bytes] = {}  # Replaced task -> replacement, until all dependents are updated

    def blocks_purge(self, id: bytes) -> bool:
        """Return whether a manual purge is blocked. Tasks that were skipped because of it do not block it."""
        is_completed = self.model.tasks[id].state is State.COMPLETED
        return id in self.replacements.values() or any(
            task.state is not State.COMPLETED and (is_completed or task.state is not State.SKIPPED)
            for task in self.model.tasks.values()
            if any(id == parent for parent, _ in task.spec.inputs)
        )

    def has_durable_owner(self, id: bytes) -> bool:
        """Return whether an unfinished durable task retains the item or a group that contains it."""
        home = self.model.groups.group_of(id)
        kept_for = self.model.retention.kept_for(id)
        return (home is not None and self.has_durable_owner(home.id)) or any(
            task.state not in FINAL_STATES and (task.spec.id == kept_for or id in task.retained_ids)
            for task in self.model.tasks.values()
        )

    def has_consumer(self, id: bytes) -> bool:
        """Return whether another task may still need this task's result."""
        return id in self.replacements.values() or any(
            task.state is not State.COMPLETED and any(id == parent for parent, _ in task.spec.inputs)
            for task in self.model.tasks.values()
        )

    def has_missing_input(self, spec: Spec) -> bool:
        """Return whether one of the task's inputs no longer exists."""
        parents = [self.model.tasks.get(parent) for parent, _ in spec.inputs]
        return any(task is None or (task.state is State.COMPLETED and task.result is None) for task in parents)

    def register(self, task: Task) -> None:
        """Record the inputs of a submitted task."""
        for parent, _ in task.spec.inputs:
            taken = self.model.tasks[parent]
            taken.has_children = True
            if taken.state in FINAL_STATES:
                taken.is_held, taken.kept_until, taken.result_until = True, None, None

    def release_all(self, task: Task, is_leaving: bool = False) -> None:
        """Release the inputs of a task that completed or was purged."""
        for parent in dict.fromkeys(parent for parent, _ in task.spec.inputs):
            self.release(parent, is_leaving)

    def release(self, id: bytes, is_leaving: bool = False) -> None:
        """Start a result's retention period once no task needs it."""
        taken = self.model.tasks.get(id)
        if taken is not None and taken.is_held and taken.kept_until is None and not self.has_consumer(id):
            keep = self.model.keep_ms(taken, taken.state)
            since = taken.ended or 0 if is_leaving else self.model.time
            taken.kept_until = max(self.model.time, since + keep)
            if taken.result is not None and taken.options.result_ttl_ms < keep:
                taken.result_until = self.model.time + taken.options.result_ttl_ms

    def inherit(self, replacement: bytes, former: bytes) -> None:
        """Record a replacement before the former task's dependents are updated."""
        if self.model.tasks[former].has_children:
            self.model.tasks[replacement].has_children = True
            self.replacements[former] = replacement
