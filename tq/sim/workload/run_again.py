"""An actor that reruns finished tasks as new tasks."""

from __future__ import annotations

from typing import Any, Final

from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import LIVE, Workload

RECENT: Final = 100


class Rerunner(Actor):
    """An actor that reruns tasks from the beginning, and repeats a request with the same new ID if it gets no reply.

    It does not reuse steps, because a client cannot tell which steps have compensations.
    """

    def __init__(self, workload: Workload, by: str) -> None:
        super().__init__(workload, by)
        self._pending: tuple[bytes, bytes, tuple[str, int]] | None = None  # (new ID, old ID, history key)

    @property
    def _unsure(self) -> list[Any]:
        """A non-empty list while a request is unconfirmed. The scenario does not end until this is empty."""
        return [] if self._pending is None else [self]

    def act(self) -> None:
        """Repeat an unconfirmed rerun. Otherwise, often read a random recent task, to rerun it if it has finished."""
        if self.in_flight:
            return
        if self._pending is not None:
            self._run_again(*self._pending)
        elif self.workload.ids and not self.workload.is_draining and self.chance(60):
            ids = self.workload.ids[-RECENT:]
            self.request(self._on_task, m.GetTask, ids[self.random.below(len(ids))], 1)

    def _on_task(self, reply: Any) -> None:
        """Handle the response to a task lookup by rerunning the task under a new ID, if it has finished.

        The rerun is recorded as a submission, so that the history checkers expect the new task. The record exempts it
        from the queue order check, and allows it to expire or miss a deadline. Tasks with dependencies are not rerun,
        because the record would omit their inputs.
        """
        if not isinstance(reply, m.GetReply) or reply.task["state"] in LIVE or reply.task["depends_on"]:
            return
        task, new_id = reply.task, self.random.bytes(16)
        content = bytes(task["payload"]).decode()
        possible_endings = {"expires": True, "deadline": True}
        row = [new_id.hex(), content, task["type"], task["queue"], task["priority"], True, possible_endings]
        self.workload.ids.append(new_id)
        self._run_again(new_id, bytes(task["id"]), self.workload.recorder.call(self.by, "submit", tasks=[row]))

    def _run_again(self, new_id: bytes, old_id: bytes, key: tuple[str, int]) -> None:
        """Request a rerun of task ``old_id`` as ``new_id``, which stays pending until its outcome is certain.

        ``key`` identifies the request in the recorded history.
        """
        self._pending = new_id, old_id, key

        def then(reply: Any) -> None:
            if isinstance(reply, m.RunAgainReply):
                self.workload.recorder.answered(key, index=reply.index, answers=["created"])
                self._pending = None
            elif not reply.error[2]:  # The error is not retryable, so the request had no effect.
                self.workload.recorder.answered(key, error=reply.error[0])
                self._pending = None

        self.request(then, m.RunAgain, new_id, old_id, [])
