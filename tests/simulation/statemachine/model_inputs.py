"""The reference model for task inputs: which tasks receive which results, and how long the results are retained."""

from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import Spec
lazy from tests.simulation.statemachine.model import Model, Task


class Inputs:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.replacements: dict[bytes, bytes] = {}  # Replaced task -> replacement, until all dependents are updated

    def blocks_purge(self, id: bytes) -> bool:
        """Return whether a task needs the result of this task, or of a group that contains it."""
        home = self.model.groups.group_of(id)
        return self.is_result_needed(id) or (home is not None and self.blocks_purge(home.id))

    def is_result_needed(self, id: bytes) -> bool:
        """Return whether a task needs the item's result. Tasks that were skipped because of the item do not."""
        is_completed = self.model.edges.item(id).state is State.COMPLETED
        return self._is_reserved(id) or any(
            _needs_inputs(task) and (is_completed or task.state is not State.SKIPPED)
            for task in self.model.tasks.values()
            if any(self.model.groups.original_of(parent) == id for parent, _ in task.spec.inputs)
        )

    def _is_reserved(self, id: bytes) -> bool:
        return id in self.replacements.values() or self.model.hooks.is_needed(id)

    def has_durable_owner(self, id: bytes) -> bool:
        """Return whether an unfinished durable task retains the item or a group that contains it."""
        home = self.model.groups.group_of(id)
        return self.is_owned(id) or (home is not None and self.has_durable_owner(home.id))

    def is_owned(self, id: bytes) -> bool:
        ids = self.model.groups.with_mirrors(id)
        return any(self.model.references.blocks_purge(task, one) for task in self.model.tasks.values() for one in ids)

    def has_consumer(self, id: bytes) -> bool:
        """Return whether another task may still need this task's result."""
        return self._is_reserved(id) or any(
            _needs_inputs(task) and any(id == parent for parent, _ in task.spec.inputs)
            for task in self.model.tasks.values()
        )

    def has_missing_input(self, spec: Spec) -> bool:
        """Return whether one of the task's inputs no longer exists."""
        return any(self._is_result_gone(id) for id, _ in spec.inputs if id not in self.model.groups.new)

    def _is_result_gone(self, id: bytes) -> bool:
        task, group = self.model.tasks.get(id), self.model.groups.groups.get(self.model.groups.original_of(id))
        if task is not None:
            return task.state is State.COMPLETED and task.result is None
        return group is None or len(group.rows) < len(group.members)

    def register(self, task: Task) -> None:
        """Record the inputs of a submitted task."""
        for parent, _ in task.spec.inputs:
            taken = self.model.edges.item(parent)
            taken.has_children = True
            if parent in self.model.tasks and taken.state in FINAL_STATES:
                taken.is_held, taken.kept_until, taken.result_until = True, None, None

    def release_all(self, task: Task, is_leaving: bool = False) -> None:
        """Release the inputs of a task that completed or was purged."""
        watched = self.model.tasks.get(task.watched)
        parents, task.watched = [*[parent for parent, _ in task.spec.inputs], task.watched], None
        for parent in dict.fromkeys(filter(None, parents)):
            self.release(parent, is_leaving)
        if watched is not None and watched.keeps_inputs and not self.model.hooks.is_needed(watched.id):
            watched.keeps_inputs = False
            self.release_all(watched)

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


def _needs_inputs(task: Task) -> bool:
    return task.state is not State.COMPLETED or task.keeps_inputs
