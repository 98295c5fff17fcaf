"""Somebody who has a task submitted by the clock."""

from __future__ import annotations

from typing import Any, Final

from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import SCHEDULE_QUEUE, Workload

PERIOD_MS: Final = 1_000
TASK: Final = Spec(bytes(16), "work", b"tick", SCHEDULE_QUEUE)


class ScheduleAdmin(Actor):
    """Makes a schedule, and says it again now and then, as each new version of a
    program does. In the end it removes it."""

    def __init__(self, stage: Workload, by: str) -> None:
        super().__init__(stage, by)
        self._pending: tuple[bytes, str] | None = None  # what may not be done yet
        self._is_set = self._is_removed = False

    @property
    def _unsure(self) -> list[Any]:
        """What keeps a story from its end."""
        return [] if self._is_removed else [self]

    def act(self) -> None:
        """What it does not know to be done is repeated before anything else: else it might be done later."""
        if self.in_flight:
            return
        if self._pending is not None:
            self._change(*self._pending)
        elif self.workload.is_draining:
            if not self._is_removed:
                self._change(self.random.bytes(16), "remove")
        elif not self._is_set or self.chance(1):
            self._change(self.random.bytes(16), "set")

    def _change(self, operation: bytes, verb: str) -> None:
        self._pending = (operation, verb)
        plan = {"expression": f"@every {PERIOD_MS // 1_000}s", "task": encode(TASK), "overlap": "allow"}

        def then(reply: Any) -> None:
            is_gone = isinstance(reply, m.ErrorReply) and reply.error[0] == "NOT_FOUND"
            if isinstance(reply, m.SetCronReply) or is_gone:
                self._pending = None
                self._is_set = verb == "set"
                self._is_removed = verb == "remove"
            else:
                is_early = reply.error[0] == "UNSUPPORTED"  # not all nodes have said yet that they know schedules
                assert reply.error[2] or is_early, f"{verb} was refused: {reply.error}"
                if is_early:
                    self._pending = None

        self.request(then, m.SetCron, operation, self.by, verb, {"plan": plan} if verb == "set" else {})
