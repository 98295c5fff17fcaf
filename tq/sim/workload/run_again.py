"""Somebody who runs ended tasks again, as new ones."""

from __future__ import annotations

from typing import Any, Final

from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import LIVE, Workload

RECENT: Final = 100


class Rerunner(Actor):
    """From their beginning: nobody outside knows which of their steps can be undone. Asks again for the same new task
    when it heard nothing."""

    def __init__(self, stage: Workload, by: str) -> None:
        super().__init__(stage, by)
        self._pending: tuple[bytes, bytes, tuple[str, int]] | None = None  # new, old, and where that is recorded

    @property
    def _unsure(self) -> list[Any]:
        """What keeps a story from its end."""
        return [] if self._pending is None else [self]

    def act(self) -> None:
        if self.in_flight:
            return
        if self._pending is not None:
            self._run_again(*self._pending)
        elif self.workload.ids and not self.workload.is_draining and self.chance(60):
            ids = self.workload.ids[-RECENT:]
            self.request(self._on_task, m.GetTask, ids[self.random.below(len(ids))], 1)

    def _on_task(self, reply: Any) -> None:
        """Those that take results of others would need more of a record."""
        if not isinstance(reply, m.GetReply) or reply.task["state"] in LIVE or reply.task["depends_on"]:
            return
        task, new = reply.task, self.random.bytes(16)
        content = bytes(task["payload"]).decode()
        may_end = {"expires": True, "deadline": True}
        row = [new.hex(), content, task["type"], task["queue"], task["priority"], True, may_end]
        self.workload.ids.append(new)
        self._run_again(new, bytes(task["id"]), self.workload.recorder.call(self.by, "submit", tasks=[row]))

    def _run_again(self, new: bytes, old: bytes, key: tuple[str, int]) -> None:
        self._pending = new, old, key

        def then(reply: Any) -> None:
            if isinstance(reply, m.RunAgainReply):
                self.workload.recorder.answered(key, index=reply.index, answers=["created"])
                self._pending = None
            elif not reply.error[2]:  # nothing was done, and never will be
                self.workload.recorder.answered(key, error=reply.error[0])
                self._pending = None

        self.request(then, m.RunAgain, new, old, [])
