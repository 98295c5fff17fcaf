"""An actor that manages a periodic task."""

from typing import Any, Final

from tq.errors import from_wire
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import SCHEDULE_QUEUE, Workload

PERIOD_MS: Final = 1_000
TASK: Final = Spec(bytes(16), "work", b"tick", SCHEDULE_QUEUE)


class ScheduleAdmin(Actor):
    """An actor that creates a schedule, redeclares it occasionally as a deployment would, and removes it at the end."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._pending: tuple[bytes, str] | None = None  # The (operation ID, action) of the unconfirmed request.
        self._is_created = self._is_removed = False

    @property
    def unconfirmed_count(self) -> int:
        """1 until the schedule has been removed, because the simulation must not end before that."""
        return 0 if self._is_removed else 1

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
        elif not self._is_created or self.chance(1):  # In 1% of the calls.
            self._change(self.random.bytes(16), "set")

    def _change(self, operation: bytes, action: str) -> None:
        """Send a request to "set" or "remove" the schedule. ``operation`` is the ID that makes repeating it safe."""
        self._pending = (operation, action)
        plan = {"expression": f"@every {PERIOD_MS // 1_000}s", "task": encode(TASK), "overlap": "allow"}

        def on_reply(reply: Any) -> None:
            is_gone = isinstance(reply, m.ErrorReply) and from_wire(reply.error).code == "NOT_FOUND"
            if isinstance(reply, m.SetCronReply) or is_gone:
                self._pending = None
                self._is_created = action == "set"
                self._is_removed = action == "remove"
            else:
                # Some nodes have not yet announced support for schedules.
                is_unsupported = from_wire(reply.error).code == "UNSUPPORTED"
                assert from_wire(reply.error).retryable or is_unsupported, (
                    f"the schedule change {action!r} was rejected: {reply.error}"
                )
                # The request had no effect, so drop it. ``act`` sends a new one later.
                if is_unsupported:
                    self._pending = None

        self.request(on_reply, m.SetCron, operation, self.name, action, {"plan": plan} if action == "set" else {})
