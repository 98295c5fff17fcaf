"""The reference model for which tasks may still request a finished task's result, computed by a full scan."""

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
