"""An actor that reruns finished tasks as new tasks."""

from typing import Any, Final

from tq.errors import from_wire
from tq.model.task_spec import Spec
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import UNFINISHED_STATES, Workload, submission_row

RECENT: Final = 100
PAYLOAD_PART: Final = 1  # The bit that makes a task lookup include the payload


class Rerunner(Actor):
    """An actor that reruns tasks from the beginning, and repeats a request with the same new ID if it gets no reply.

    It does not reuse steps, because a client cannot tell which steps have compensations.
    """

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._pending: tuple[bytes, bytes, tuple[str, int]] | None = None  # (new ID, old ID, history key)

    @property
    def unconfirmed_count(self) -> int:
        """The number of reruns whose outcome is still unknown (0 or 1). The simulation cannot end until it is 0."""
        return 0 if self._pending is None else 1

    def act(self) -> None:
        """Repeat an unconfirmed rerun, or else sometimes look up a recent task and rerun it if it has finished."""
        if self.in_flight:
            return
        if self._pending is not None:
            self._run_again(*self._pending)
        elif self.workload.ids and not self.workload.is_draining and self.chance(60):
            ids = self.workload.ids[-RECENT:]
            self.request(self._on_task, m.GetTask, ids[self.random.below(len(ids))], PAYLOAD_PART)

    def _on_task(self, reply: Any) -> None:
        """Handle the response to a task lookup. If the task has finished, rerun it under a new ID.

        The simulation's checkers accept only tasks that were submitted, so the rerun is recorded as a submission. That
        record cannot describe the options that the rerun inherits. It therefore allows the task to run out of order, to
        expire and to miss a deadline. Tasks with dependencies are not rerun, because the record would omit their
        inputs.
        """
        if not isinstance(reply, m.GetReply) or reply.task["state"] in UNFINISHED_STATES or reply.task["depends_on"]:
            return
        task, new_id = reply.task, self.random.bytes(16)
        content = bytes(task["payload"]).decode()
        spec = Spec(new_id, task["type"], b"", task["queue"], task["priority"])
        row = submission_row(spec, content, is_order_exempt=True, expires=True, deadline=True)
        self.workload.ids.append(new_id)
        self._run_again(new_id, bytes(task["id"]), self.workload.recorder.call(self.name, "submit", tasks=[row]))

    def _run_again(self, new_id: bytes, old_id: bytes, history_key: tuple[str, int]) -> None:
        """Request a rerun of task ``old_id`` as ``new_id``, which stays pending until its outcome is certain."""
        self._pending = new_id, old_id, history_key

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.RunAgainReply):
                self.workload.recorder.answered(history_key, index=reply.index, answers=["created"])
                self._pending = None
            elif not from_wire(reply.error).retryable:  # The error is not retryable, so the request had no effect.
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)
                self._pending = None

        self.request(on_reply, m.RunAgain, new_id, old_id, [])
