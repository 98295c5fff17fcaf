"""The reference model for which finished tasks are still needed, and for the size limit, computed by full scans."""

from typing import Any

from tq import limits
from tq.model.enums import FINAL_STATES, State
lazy from tests.simulation.statemachine.model import Model, Task
lazy from tests.simulation.statemachine.model_groups import Group

DAY = 86_400_000


class Retention:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.size_limit = 0
        self.measured_until = -1  # The time at which the limit was set, until all older tasks are measured
        self.last_measured: tuple[Any, ...] = ()
        # The harness supplies these, because the model has no encoding and no order of blocks.
        self.sizes: dict[bytes, int] = {}  # Before the current entry
        self.stored_tombstones: dict[bytes, int] = {}  # After the current entry

    def set_size_limit(self, size: int) -> None:
        if not self.size_limit:
            self.measured_until, self.last_measured = self.model.time, ()
        self.size_limit = size

    def enforce_size_limit(self, limit: int) -> int:
        """Purge or set aside the oldest tasks until the rest fit, and return how many were measured or handled."""
        if not self.size_limit:
            return 0
        model, count = self.model, self._measure(limit)
        while count < limit:
            counted = sorted((t.ended, id) for id, t in model.tasks.items() if t.is_counted and t.recount_at is None)
            if sum(self.sizes[id] for _, id in counted) <= self.size_limit:
                break
            self._evict(model.tasks[counted[0][1]])
            count += 1
        return count

    def _measure(self, limit: int) -> int:
        """Start counting some of the tasks that had finished when the limit was set, and return their number."""
        tasks = self.model.tasks
        finished = sorted((t.state, t.ended, id) for id, t in tasks.items() if t.state in FINAL_STATES - {State.DEAD})
        rows = [row for row in finished if row[1] <= self.measured_until and row > self.last_measured][:limit]
        for row in rows:
            self.last_measured = row
            tasks[row[2]].is_counted |= not self._is_exempt(tasks[row[2]])
        if len(rows) < limit:
            self.measured_until = -1
        return len(rows)

    def _is_exempt(self, task: Task) -> bool:
        """Return whether the task has its queue's retention, or is a promise that was completed in advance."""
        is_early = task.spec.promise and task.state is State.COMPLETED and task.created == task.ended
        has_rule = is_early or self.model._own_keep_ms(task, task.state) is not None
        return has_rule and (task.is_held or task.kept_until is not None)

    def _evict(self, task: Task) -> None:
        model, id = self.model, task.spec.id
        outermost = self.outermost_group(id)
        is_blocked = model.inputs.blocks_purge(id) or model.inputs.has_durable_owner(id) or model.undos.is_pending(task)
        if self._is_exempt(task):
            task.is_counted = False
        elif outermost or is_blocked or self.has_referrer(id, True):
            task.recount_at = model.time + min(max(model.time - task.ended, 1_000), 3_600_000)
            if outermost and outermost.state is not State.DEAD and not self.has_referrer(outermost.id, True):
                model.groups.purge(outermost)
        else:
            model._purge_task(id)

    def outermost_group(self, id: bytes) -> Group | None:
        """Return the group together with which the item is purged."""
        home = self.model.groups.group_of(id)
        return None if home is None or home.is_purging else self.outermost_group(home.id) or home

    def has_referrer(self, id: bytes, is_over_capacity: bool = False) -> bool:
        """Return whether a task that refers to this one is unfinished or finished recently."""
        seen, new = {id}, self._direct_referrers(id)
        while new - seen:
            seen |= new
            new = {referrer for here in new for referrer in self._direct_referrers(here)}
        return any(self._is_retained(referrer, is_over_capacity) for referrer in seen - {id})

    def _direct_referrers(self, id: bytes) -> set[bytes]:
        model = self.model
        referrers = {task.id for task in model.tasks.values() if model.references.retains(task, id)}
        if id in model.groups.groups:
            referrers |= {self._group_owner(id), *model.groups.with_mirrors(model.groups.original_of(id))}
        elif id in model.tasks and model.tasks[id].spec.kept_for in model.groups.groups:
            referrers.add(model.tasks[id].spec.kept_for)
        referrers |= {task.id for task in model.tasks.values() if task.watched == id}
        referrers |= {former for former, successor in model.inputs.replacements.items() if successor == id}
        home, task = model.groups.group_of(id), model.tasks.get(id)
        referrers |= {home.id} if home else set()
        if task is not None and task.state is State.SKIPPED and task.reason == "unmet" and task.skip_cause:
            referrers.add(task.skip_cause)
        items = [model.edges.item(referrer) for referrer in referrers]
        return {item.id for item in items if item is not None and not getattr(item, "is_purging", False)}

    def _group_owner(self, id: bytes) -> bytes | None:
        """Return the task that has submitted the group's first member, unless it has released that member."""
        model = self.model
        while id in model.groups.groups and model.groups.groups[id].calls:
            id = model.groups.groups[id].calls[0].id
        owner_id = model.tasks[id].spec.kept_for if id in model.tasks else None
        owner = model.tasks.get(owner_id)
        is_released = owner and id in owner.outlived_ids and id not in owner.references.keys() | owner.retained_ids
        return None if is_released else owner_id

    def _is_retained(self, id: bytes, is_crowded: bool) -> bool:
        item = self.model.edges.item(id)
        if item.state not in FINAL_STATES or (is_crowded and item.state is not State.DEAD):
            return item.state not in FINAL_STATES
        return bool(item.ended + self.keep_ms(item) > self.model.time)

    def keep_ms(self, item: Any) -> int:
        """Return the retention period. A group uses the longest period among its members."""
        if item not in self.model.groups.groups.values():
            return self.model.keep_ms(item, item.state)
        name = "dead_keep_ms" if item.state is State.DEAD else "finished_keep_ms"
        own = [self.model.settings(queue).get(name) for queue in item.queues]
        default = self.model.default_keep_ms(item.state)
        return max([default if ms is None else ms for ms in own], default=default)

    def recheck_delay_ms(self, item: Any) -> int:
        return max(self.keep_ms(item), limits.NEEDED_KEEP_MS_MIN, min(self.model.time - item.ended, DAY))

    def expire(self, id: bytes) -> None:
        task = self.model.tasks[id]
        if self.outermost_group(id) or self.has_referrer(id) or self.model.undos.is_pending(task):
            task.is_held, task.kept_until, task.result_until = True, self.model.time + self.recheck_delay_ms(task), None
        else:
            self.model._purge_task(id)
