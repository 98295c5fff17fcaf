"""The reference model for which finished tasks are still needed, and for the size limit, computed by full scans."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tq import limits
from tq.model.enums import FINAL_STATES, State

if TYPE_CHECKING:
    from tests.simulation.statemachine.model import Model

DAY = 86_400_000


class Retention:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.size_limit = 0
        self.unmeasured = 0  # The tasks that had finished when the limit was set
        # The harness supplies these, because the model has no encoding and no order of blocks.
        self.sizes: dict[bytes, int] = {}  # Before the current entry
        self.stored_tombstones: dict[bytes, int] = {}  # After the current entry

    def set_size_limit(self, size: int) -> None:
        if not self.size_limit:
            self.unmeasured = sum(t.state in FINAL_STATES - {State.DEAD} for t in self.model.tasks.values())
        self.size_limit = size

    def enforce_size_limit(self, limit: int) -> int:
        """Purge or set aside the oldest tasks until the rest fit, and return how many were measured or handled."""
        if not self.size_limit:
            return 0
        model, count = self.model, min(self.unmeasured, limit)
        self.unmeasured -= count
        while count < limit:
            counted = sorted(
                (task.ended, id)
                for id, task in model.tasks.items()
                if task.state in FINAL_STATES - {State.DEAD}
                and task.recount_at is None
                and model._own_keep_ms(task, task.state) is None
            )
            if sum(self.sizes[id] for _, id in counted) <= self.size_limit:
                break
            ended, id = counted[0]
            task = model.tasks[id]
            if self.has_referrer(id, True) or model.inputs.blocks_purge(id) or model.undos.is_pending(task):
                task.recount_at = model.time + min(max(model.time - ended, 1_000), 3_600_000)
            else:
                model._purge_task(id)
            count += 1
        return count

    def has_referrer(self, id: bytes, is_over_capacity: bool = False) -> bool:
        """Return whether a task that refers to this one is unfinished or finished recently."""
        seen, new = {id}, self._direct_referrers(id)
        while new - seen:
            seen |= new
            new = {referrer for here in new for referrer in self._direct_referrers(here)}
        return any(self._is_retained(referrer, is_over_capacity) for referrer in seen - {id})

    def _direct_referrers(self, id: bytes) -> set[bytes]:
        model = self.model
        referrers = {t.spec.id for t in model.tasks.values() if any(id == parent for parent, _ in t.spec.depends_on)}
        referrers |= {t.spec.id for t in model.tasks.values() if id in t.retained_ids}
        referrers |= {kept_for for kept_for in [self.kept_for(id)] if kept_for is not None}
        referrers |= {former for former, successor in model.inputs.replacements.items() if successor == id}
        home, task = model.groups.group_of(id), model.tasks.get(id)
        referrers |= {home.id} if home else set()
        if task is not None and task.state is State.SKIPPED and task.reason == "unmet" and task.skip_cause:
            referrers.add(task.skip_cause)
        return {referrer for referrer in referrers if model.edges.item(referrer) is not None}

    def kept_for(self, id: bytes) -> bytes | None:
        """Return the task that an item is retained for. A group uses its first member's value."""
        while id in self.model.groups.groups:
            calls = self.model.groups.groups[id].calls
            if not calls:
                return None
            id = calls[0].id
        return self.model.tasks[id].spec.kept_for if id in self.model.tasks else None

    def _is_retained(self, id: bytes, is_crowded: bool) -> bool:
        item = self.model.edges.item(id)
        if item.state not in FINAL_STATES or (is_crowded and item.state is not State.DEAD):
            return item.state not in FINAL_STATES
        return bool(item.ended + self.keep_ms(item) > self.model.time)

    def keep_ms(self, item: Any) -> int:
        """Return the retention period. A group uses the longest period among its members."""
        from tests.simulation.statemachine.model import keep_ms

        if item not in self.model.groups.groups.values():
            return self.model.keep_ms(item, item.state)
        name = "dead_keep_ms" if item.state is State.DEAD else "finished_keep_ms"
        own = [self.model.settings(queue).get(name) for queue in item.queues]
        return max([keep_ms(item.state) if ms is None else ms for ms in own], default=keep_ms(item.state))

    def recheck_delay_ms(self, item: Any) -> int:
        return max(self.keep_ms(item), limits.NEEDED_KEEP_MS_MIN, min(self.model.time - item.ended, DAY))

    def is_retained_by_group(self, id: bytes) -> bool:
        """Return whether the item is only removed together with its group."""
        home = self.model.groups.group_of(id)
        return home is not None and not home.is_purging

    def expire(self, id: bytes) -> None:
        task = self.model.tasks[id]
        if self.is_retained_by_group(id) or self.has_referrer(id) or self.model.undos.is_pending(task):
            task.is_held, task.kept_until, task.result_until = True, self.model.time + self.recheck_delay_ms(task), None
        else:
            self.model._purge_task(id)
