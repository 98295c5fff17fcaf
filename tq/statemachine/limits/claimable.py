"""The gated lanes from which one claim may take tasks."""

from typing import Final

from tq import limits
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.limits import key_limits
from tq.statemachine.tasks.task import Task

_SELECTION_ROWS_MIN: Final = 8
_SELECTION_GROWTH: Final = 4


class ClaimableLanes:
    """A session's ordinary lanes, together with the open gated lanes that it can run.

    A grant can close a lane, so each task is checked again before it starts. A lane that opens during the claim is left
    to a later claim.

    Attributes:
        lanes: The lanes from which the claim selects tasks.
        aging_lanes: The same, plus the lanes that only wait for a head start, which priority aging ignores.
        aged_id: The task that priority aging has selected.
    """

    def __init__(self, ctx: ApplyContext, queues: list[int], bases: set[int]) -> None:
        self._ctx = ctx
        self._gates = gates = key_limits.gates(ctx)
        self._gated = {lane.number for lane in gates.open_lanes(queues, bases)}
        self.lanes = self.aging_lanes = bases | self._gated
        if ctx.queue_settings.wait_max_ms:
            self._gated.update([lane.number for lane in gates.open_lanes(queues, bases, has_head_starts=False)])
            self.aging_lanes = bases | self._gated
        self.has_open_lanes = bool(self._gated)
        self.aged_id: bytes | None = None
        self._blocked_count = 0
        self._granted_count = 0

    def next_selection_rows(self, granted_count: int) -> int:
        """Return how many tasks the claim selects next, now that it has granted ``granted_count`` in total.

        A task with named limits can end a selection early, which wastes the rest. Selections therefore start small,
        and grow with the grants of the last one, so that one such task does not slow down many ordinary ones.
        """
        last_count, self._granted_count = granted_count - self._granted_count, granted_count
        return max(_SELECTION_ROWS_MIN, _SELECTION_GROWTH * last_count)

    def admit(self, task: Task, lane_key: bytes, position: bytes) -> bool:
        """Return whether a selected task with named limits may start. If not, the claim does not select it again."""
        ctx = self._ctx
        assert task.named is not None
        assert task.limits is not None
        lane = ctx.named_limits.lanes.by_number[task.named.lane]
        if not (self._gates.is_uncontested(lane) or self._gates.is_open(lane, has_head_starts=task.id != self.aged_id)):
            self.lanes.discard(lane.number)
            if not self._gates.is_open(lane, has_head_starts=False):
                self.aging_lanes.discard(lane.number)
        elif key_limits.admit_or_block(ctx, task.id, task.limits, lane_key, position):
            return True
        # A changed value can close any number of keys, and each blocked task costs a selection.
        self._blocked_count += 1
        if self._blocked_count >= limits.KEY_LIMIT_SLICE_TASKS:
            self.lanes -= self._gated
            self.aging_lanes -= self._gated
        return False
