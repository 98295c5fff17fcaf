"""An actor that manages a periodic task."""

from __future__ import annotations

from typing import Any, Final

from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import SCHEDULE_QUEUE, Workload

PERIOD_MS: Final = 1_000
TASK: Final = Spec(bytes(16), "work", b"tick", SCHEDULE_QUEUE)


class ScheduleAdmin(Actor):
    """An actor that creates a schedule, redeclares it occasionally as a deployment would, and removes it at the end."""

    def __init__(self, workload: Workload, by: str) -> None:
        super().__init__(workload, by)
        self._pending: tuple[bytes, str] | None = None  # The unconfirmed request
        self._is_set = self._is_removed = False

    @property
    def _unsure(self) -> list[Any]:
        """A non-empty list until the schedule has been removed. The scenario does not end until this is empty."""
        return [] if self._is_removed else [self]

    def act(self) -> None:
        """Create the schedule, occasionally declare it again, and remove it when the run is winding down.

        An unconfirmed request is repeated first, so that changes apply in order.
        """
        if self.in_flight:
            return
        if self._pending is not None:
            self._change(*self._pending)
        elif self.workload.is_draining:
            if not self._is_removed:
                self._change(self.random.bytes(16), "remove")
        elif not self._is_set or self.chance(1):
            self._change(self.random.bytes(16), "set")

    def _change(self, operation: bytes, action: str) -> None:
        """Send a request to "set" or "remove" the schedule. ``operation`` is the ID that makes repeating it safe."""
        self._pending = (operation, action)
        plan = {"expression": f"@every {PERIOD_MS // 1_000}s", "task": encode(TASK), "overlap": "allow"}

        def then(reply: Any) -> None:
            """Record a confirmed change. After a retryable error (``error[2]``), the request stays pending and is
            repeated.
            """
            is_gone = isinstance(reply, m.ErrorReply) and reply.error[0] == "NOT_FOUND"
            if isinstance(reply, m.SetCronReply) or is_gone:
                self._pending = None
                self._is_set = action == "set"
                self._is_removed = action == "remove"
            else:
                is_early = reply.error[0] == "UNSUPPORTED"  # Some nodes have not yet announced support for schedules.
                assert reply.error[2] or is_early, f"the schedule change {action!r} was rejected: {reply.error}"
                if is_early:
                    self._pending = None

        self.request(then, m.SetCron, operation, self.by, action, {"plan": plan} if action == "set" else {})
