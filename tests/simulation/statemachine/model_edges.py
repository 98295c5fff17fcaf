"""The reference model for dependencies: which tasks wait, are skipped, or are revived by a retry."""

import copy
from typing import Any

from tests.simulation.statemachine.model_unwinding import has_begun
from tq.errors import InvalidRequest, InvalidState, TqError
from tq.model.enums import FINAL_STATES, State, SubmitOutcome
from tq.model.task_spec import ON_SUCCESS, Spec
lazy from tests.simulation.statemachine.model import Model, Task

ACCEPTED = (SubmitOutcome.CREATED, SubmitOutcome.DUPLICATE)


class Edges:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.notifications: list[tuple[str, bytes, State, str | None, int]] = []
        self.last_position = 0

    def next_position(self) -> int:
        self.last_position += 1
        return self.last_position

    # ---- submit ------------------------------------------------------------------------------------

    def submit(self, specs: list[Spec | None], one: Any, groups: Any = None) -> list[Any]:
        """Process a submission with dependencies, and return one response for each item.

        ``specs`` contains None for each unreadable item. ``one(position, spec, rejected)`` validates a single task,
        where ``rejected`` indicates that one of its dependencies was rejected.
        """
        named: dict[bytes, list[bytes]] = {}
        for spec in specs:
            if spec is not None and spec.depends_on:
                named.setdefault(spec.id, []).extend(parent for parent, _ in spec.depends_on)
        named |= groups.named if groups else {}
        items: dict[int, Any] = {}
        became: dict[bytes, bytes | None] = {}
        visited: set[bytes] = set()

        def validate_spec(place: int, spec: Spec | None, refused: bool = False) -> None:
            items[place] = item = one(place, spec, refused)
            if spec is not None and not became.get(spec.id):
                outcome, id = (SubmitOutcome.CREATED, spec.id) if item == 0 else (item[0], item[2])
                became[spec.id] = id if outcome in ACCEPTED else None

        def visit(id: bytes) -> None:
            visited.add(id)
            for parent in named[id]:
                if parent in named and parent not in visited:
                    visit(parent)
            if groups and id in groups.named:
                if id in self._ancestors(named, id):
                    groups.reject(id, InvalidRequest(""))
                    became[id] = None
                else:
                    became[id] = groups.validate(id, became)
                return
            for place, spec in enumerate(specs):
                if spec is None or spec.id != id or not spec.depends_on:
                    continue
                if id in self._ancestors(named, id):
                    items[place] = [SubmitOutcome.INVALID, None, None, InvalidRequest("")]
                    became.setdefault(id, None)
                    continue
                successor = self.model.key_limits.find_replacement
                meant = {(successor(became.get(parent) or parent), on) for parent, on in spec.depends_on}
                refused = any(became.get(parent, parent) is None for parent, _ in spec.depends_on)
                taken = tuple((successor(became.get(parent) or parent), to) for parent, to in spec.inputs)
                validate_spec(place, spec._replace(depends_on=tuple(sorted(meant)), inputs=taken), refused)

        for place, spec in enumerate(specs):
            if spec is None or not spec.depends_on:
                validate_spec(place, spec)
        for id in named:
            if id not in visited:
                visit(id)
        return [items[place] for place in range(len(specs))]

    @staticmethod
    def _ancestors(named: dict[bytes, list[bytes]], id: bytes) -> set[bytes]:
        ancestors: set[bytes] = set()
        new = set(named[id])
        while new:
            ancestors |= new
            new = {there for here in new for there in named.get(here, ())} - ancestors
        return ancestors

    def has_unknown_parent(self, spec: Spec) -> bool:
        model = self.model
        existing_ids = model.tasks.keys() | model.tombstones.keys() | model.groups.groups.keys() | model.groups.new
        return any(parent not in existing_ids for parent, _ in spec.depends_on)

    def item(self, id: bytes | None) -> Any:
        """Return an existing task or group."""
        return self.model.tasks.get(id) or self.model.groups.groups.get(id)  # type: ignore[arg-type]

    # ---- life --------------------------------------------------------------------------------------

    def evaluate(self, task: Task) -> Any:
        """Return the undecided dependencies, or (parent, reason) if one can never be satisfied."""
        left = []
        successor = self.model.key_limits.find_replacement
        for parent, on in sorted({(successor(parent), on) for parent, on in task.spec.depends_on}):
            parent_item = self.item(parent) or self.model.tombstones.get(parent)
            if parent_item is None:
                return None, "unmet"
            if parent_item.state not in FINAL_STATES:
                left.append((parent, on))
            elif skip_cause := skip_reason(on, parent_item.state, parent_item.reason):
                return parent, skip_cause
        return left

    def wait(self, task: Task, delay: int | None = None) -> None:
        self.apply_replacements(task)
        evaluation = self.evaluate(task)
        task.wait_order = self.next_position()
        if isinstance(evaluation, tuple):
            self.skip(task, *evaluation)
        elif evaluation:
            task.state, task.unresolved_edges = State.WAITING, set(evaluation)
            for parent, _ in evaluation:
                self.item(parent).has_children = True
        else:
            self.release(task, delay)

    def release(self, task: Task, delay: int | None = None) -> None:
        model, rules = self.model, task.options
        task.released, task.unresolved_edges = True, set()
        model.start_expiry(task, delay or 0)
        due = model.time + (rules.delay_ms if delay is None else delay)
        if delay is None and rules.not_before_ms:
            due = rules.not_before_ms
        if delay is None and task.postponed_until > model.time:
            model.to_scheduled(task, max(due, model.time))
            model.undos.apply_postponement(task)
        elif due > model.time:
            model.to_scheduled(task, due)
        elif not model.waits.wait_for_predecessor(task, model.time):
            model.to_pending(task)

    def skip(self, task: Task, parent: bytes, why: str) -> None:
        self.record_skip_cause(task, parent)
        self.model.to_final(task, State.SKIPPED, why)

    def record_skip_cause(self, task: Task, parent: bytes | None) -> None:
        task.wait_order, task.unresolved_edges, task.skip_cause = self.next_position(), set(), parent
        if self.item(parent) is not None:
            self.item(parent).has_children = True

    def is_unreleased(self, task: Task) -> bool:
        return bool(task.spec.depends_on) and not task.released

    def needs_stopping_task(self, task: Task) -> bool:
        """Return whether a task needs the success of one that was cancelled on its own, and has yet to stop."""
        needed = [self.model.tasks.get(id) for id, on in task.spec.depends_on if on == ON_SUCCESS]
        return self.is_unreleased(task) and any(each and each.cancelling and each.is_withdrawn for each in needed)

    def validate_retry(self, task: Task) -> TqError | None:
        is_skipped = self.is_unreleased(task) and isinstance(self.evaluate(task), tuple)
        return InvalidState("") if is_skipped or task.is_undone or has_begun(task) else None

    # ---- news --------------------------------------------------------------------------------------

    def deliver_notification(self) -> None:
        """Apply the outcome of one task or group to its dependents."""
        what, parent, state, reason, until = self.notifications.pop(0)
        tasks = sorted(self.model.tasks.values(), key=lambda task: task.wait_order)
        if what == "retried":
            for task in [t for t in tasks if t.state is State.SKIPPED and t.skip_cause == parent]:
                self.restore_skipped(task)
            return
        for task in tasks:
            if parent in task.wake_ids and task.wait_order <= until:
                self.model.waits.wake(task)
            for edge in sorted(task.unresolved_edges):
                if edge[0] != parent or task.state is not State.WAITING or task.wait_order > until:
                    continue
                task.unresolved_edges.discard(edge)
                if reason == "replaced":
                    self.follow_replacement(
                        task, edge, self.model.key_limits.find_replacement(self.model.inputs.replacements[parent])
                    )
                elif skip_cause := skip_reason(edge[1], state, reason):
                    self.skip(task, parent, skip_cause)
                elif not task.unresolved_edges:
                    self.release(task)
        if reason == "replaced":
            self.model.inputs.release(self.model.inputs.replacements.pop(parent))

    def follow_replacement(self, task: Task, edge: tuple[bytes, int], successor: bytes) -> None:
        """Point a dependency at the task that replaced its parent."""
        edges = set(task.spec.depends_on) - {edge}
        is_double = (successor, edge[1]) in edges
        taken = tuple((successor if id == edge[0] else id, to) for id, to in task.spec.inputs)
        before = copy.copy(task)
        task.spec = task.spec._replace(depends_on=tuple(sorted(edges | {(successor, edge[1])})), inputs=taken)
        if taken != before.spec.inputs:
            self.model.inputs.release_all(before)
            self.model.inputs.register(task)
        replacement = self.model.tasks[successor]
        if not is_double and replacement.state not in FINAL_STATES:
            task.unresolved_edges.add((successor, edge[1]))
            replacement.has_children = True
        elif not is_double and (skip_cause := skip_reason(edge[1], replacement.state, replacement.reason)):
            self.skip(task, successor, skip_cause)
        elif not task.unresolved_edges:
            self.release(task)

    def apply_replacements(self, task: Task, with_inputs: bool = False) -> None:
        successor = self.model.key_limits.find_replacement
        if with_inputs:
            task.spec = task.spec._replace(inputs=tuple((successor(parent), to) for parent, to in task.spec.inputs))
        task.spec = task.spec._replace(
            depends_on=tuple(sorted({(successor(parent), on) for parent, on in task.spec.depends_on}))
        )

    def restore_skipped(self, task: Task) -> None:
        evaluation = self.evaluate(task)
        if not isinstance(evaluation, tuple):
            self.model.restart_task(task, None)
        elif evaluation[0] is None:
            task.skip_cause = None
        else:
            task.reason = evaluation[1]
            self.record_skip_cause(task, evaluation[0])


def skip_reason(on: int, state: State, reason: str | None) -> str | None:
    if on == 2:
        return None
    if reason == "unneeded":
        return "unneeded"
    if on == 0:
        return None if state is State.COMPLETED else "unmet"
    return "unneeded" if state is State.COMPLETED else None
