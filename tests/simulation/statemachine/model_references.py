"""The reference model for the tasks and promises that a step history refers to, also after continue-as-new."""

from dataclasses import dataclass

from tests.simulation.statemachine.model_records import is_handed_over, referenced_ids
from tq.model.enums import FINAL_STATES, State, SubmitOutcome
from tq.model.task_spec import Spec
lazy from tests.simulation.statemachine.model import Model, Task

ID_TIME_BYTES = 6
KEYED_PREFIX = b"prom"
SEARCHED_MAX = 20
KEYED_KEEP_MS = 365 * 86_400_000


@dataclass
class Reference:
    runs_ago: int  # 0 if the current run has recorded the item
    time: int | None  # None in the first run, whose references count from its end


def is_keyed_promise(spec: Spec) -> bool:
    return spec.promise and spec.idempotency_key is None and spec.id.startswith(KEYED_PREFIX)


class References:
    def __init__(self, model: Model) -> None:
        self.model = model

    def on_step(self, task: Task, row: bytes) -> None:
        self._refer(task, referenced_ids(row))

    def on_children(self, command, response):
        """Let the parent refer to everything accepted that is not a member or dependency of something else."""
        if isinstance(response, list):
            specs = list(map(self.model.read_spec, command.specs))
            inner = [id for group in command.groups for id in group[3] + group[4]]
            inner += [id for spec in specs if spec for id, _on in spec.depends_on]
            ids = [spec and spec.id for spec in specs] + [group[1] is not None and group[0] for group in command.groups]
            for id, item in zip(ids, response[0] + response[1] if command.groups else response, strict=True):
                if id and id not in inner and (item == 0 or item[3] is None):
                    self._refer_from(command.parent, (item and item[2]) or id)
            task_items = response[0] if command.groups else response
            self.model.waits.wake_successors(
                [item[2] for item in task_items if item and item[0] == SubmitOutcome.CREATED]
            )
        return response

    def on_signal(self, command, response):
        if isinstance(response, list):
            self._refer_from(command.parent, response[0])
        return response

    def _refer_from(self, parent: bytes, id: bytes) -> None:
        if parent in self.model.tasks:
            self.model.tasks[parent].has_children = True
            self._refer(self.model.tasks[parent], [id])

    def _refer(self, task: Task, ids: list[bytes]) -> None:
        for id in ids:
            item = self.model.edges.item(id)
            if item is None or item is task:
                continue
            self._add(task, id)
            if id in self.model.tasks:
                item.has_children = True
                if item.reason == "unanswered" and item.spec.kept_for == task.id:
                    task.own_promises[id] = False

    def on_submit(self, spec: Spec) -> None:
        """Let a running task refer to its new child or promise, even if no step record will name it."""
        owner = self.model.tasks.get(spec.kept_for)
        if owner is not None and owner.state is State.RUNNING and (spec.promise or _is_child(owner, spec.id)):
            self._add(owner, spec.id)

    def _add(self, task: Task, id: bytes) -> None:
        task.references[id] = Reference(0, None if task.first_spec is None else self.model.time)

    def begin_run(self, task: Task) -> None:
        """Keep what the new run may still need, and cancel the promises that it cannot request."""
        now, abandoned = self.model.time, []
        for id, reference in sorted(task.references.items()):
            if task.step_log and is_handed_over(task.step_log[-1][1], id):
                task.references[id] = Reference(0, now)
                continue
            if task.own_promises.pop(id, None) is not None and self._is_open(id):
                abandoned.append(id)
            task.outlived_ids.add(id)
            task.references[id] = reference = Reference(reference.runs_ago + 1, reference.time or now)
            if reference.runs_ago > 1 and not (self._holds_keyed(id) and now - reference.time < KEYED_KEEP_MS):
                del task.references[id]
        self._cancel(task, abandoned)

    def _holds_keyed(self, id: bytes) -> bool:
        """Return whether the item is a promise with a key, or has not failed and contains or depends on one."""
        item = self.model.edges.item(id)
        has_failed = item is not None and item.state in FINAL_STATES and item.state is not State.COMPLETED
        found = [id]
        for part in [] if has_failed else found:
            if part in self.model.tasks:
                parts = [parent for parent, _ in self.model.tasks[part].spec.depends_on]
            else:
                group = self.model.groups.groups.get(part)
                parts = [] if group is None else [member.id for member in group.members]
            found[:] = list(dict.fromkeys(found + parts[:SEARCHED_MAX]))[:SEARCHED_MAX]
        return any(part.startswith(KEYED_PREFIX) for part in found)

    def retains(self, task: Task, id: bytes) -> bool:
        """Return whether the task refers to, awaits, depends on or has submitted the item."""
        item, reference = self.model.edges.item(id), task.references.get(id)
        if reference is not None:
            return not reference.runs_ago or item.state not in (State.EXPIRED, State.CANCELLED)
        is_linked = self._is_kept_for(task, id) or any(id == parent for parent, _ in task.spec.depends_on)
        return id in task.retained_ids or (is_linked and id not in task.outlived_ids)

    def is_referenced(self, id: bytes) -> bool:
        """Return whether a task's current run has submitted or awaited the item, or a group around it."""
        tasks, home = self.model.tasks, self.model.groups.group_of(id)
        owner = tasks[id].spec.kept_for if id in tasks else None
        if owner is not None and (owner not in tasks or id not in tasks[owner].outlived_ids):
            return True
        if any(id in task.references and not task.references[id].runs_ago for task in tasks.values()):
            return True
        return home is not None and self.is_referenced(home.id)

    def blocks_purge(self, task: Task, id: bytes) -> bool:
        """Return whether the task is unfinished, and its current run has submitted or last awaited the item."""
        return task.state not in FINAL_STATES and (id in task.retained_ids or self._owns(task, id))

    def _owns(self, task: Task, id: bytes) -> bool:
        reference, group = task.references.get(id), self.model.groups.groups.get(id)
        return (
            (self._is_kept_for(task, id) and id not in task.outlived_ids)
            or (reference is not None and not reference.runs_ago and _is_child(task, id))
            or (group is not None and bool(group.calls) and self._owns(task, group.calls[0].id))
        )

    def _is_kept_for(self, task: Task, id: bytes) -> bool:
        return id in self.model.tasks and self.model.tasks[id].spec.kept_for == task.id

    # ---- promises without a key --------------------------------------------------------------------

    def close_promises(self, task: Task) -> None:
        """Cancel the open promises that only this task can request."""
        open_ids = sorted(filter(self._is_open, task.own_promises))
        task.own_promises |= dict.fromkeys(open_ids, True)
        self._cancel(task, open_ids)

    def reopen_promises(self, task: Task) -> None:
        for id in sorted(id for id, was_closed in task.own_promises.items() if was_closed):
            task.own_promises[id] = False
            promise = self.model.tasks.get(id)
            if promise is not None and promise.state is State.CANCELLED:
                self.model.restart_task(promise, 0)

    def _is_open(self, id: bytes) -> bool:
        return id in self.model.tasks and self.model.tasks[id].reason == "unanswered"

    def _cancel(self, task: Task, ids: list[bytes]) -> None:
        if ids:
            self.model.groups.work_queue.append(("abandon", b"", ids, (task.created, 0)))


def _is_child(task: Task, id: bytes) -> bool:
    """Return whether the task submitted the item itself, which gives both IDs the same timestamp."""
    return id[:ID_TIME_BYTES] == task.id[:ID_TIME_BYTES]
