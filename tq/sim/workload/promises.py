"""Workload for suspended tasks, which wait for promises, other tasks or timers.

A promise may be completed before it is submitted, or twice with different results.
"""

from typing import Any

from tq.errors import from_wire
from tq.model.enums import COMPLETE, FAIL
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import ACCEPTED_ANSWERS, SCHEDULE_QUEUE, TYPES, Workload, submission_row

REJECTION_CODES = ("CONFLICT", "INVALID_STATE", "NOT_FOUND")
WAIT_MS_MAX = 3_000
RECENT = 20
IN_FLIGHT_MAX = 4
NO_FENCE = 0  # No worker runs a promise, so its result has no fencing token.


class WaitGenerator:
    """A generator of one worker's wait conditions. ``log_ms`` is the latest log time that the worker has received."""

    def __init__(self, worker: Actor) -> None:
        self._worker = worker
        # What each suspending attempt waits for, by fencing token. The choice is random, and it is kept so that the
        # worker sends the same one if it has to repeat its report.
        self._bodies: dict[int, list[Any]] = {}
        self.log_ms = 0

    def body(self, fence: int) -> list[Any]:
        """Return what the attempt waits for when it suspends."""
        return self._bodies.setdefault(fence, self._choose_wait())

    def _choose_wait(self) -> list[Any]:
        """Choose at random what a suspended task waits for, in the format of a ``WAIT`` outcome.

        The task usually waits for a promise, and for up to two recent tasks. It sometimes has a wake-up time too, and
        always does if there is nothing else to wait for.
        """
        workload, random = self._worker.workload, self._worker.random
        items: list[list[Any]] = []  # [ID, whether it is the waiting task's own child] pairs
        if not self._worker.chance(30):
            items.append([self._submit_promise(), True])
        for _ in range(random.below(3)):
            items.append([workload.ids[-1 - random.below(min(RECENT, len(workload.ids)))], False])
        until_ms = self.log_ms + random.below(WAIT_MS_MAX) if not items or self._worker.chance(50) else None
        has_progressed = True
        return [items, until_ms, has_progressed]

    def _submit_promise(self) -> bytes:
        """Submit a new promise or resubmit a recent one, and return its ID.

        The broker cancels a promise when the task that waits for it finishes. The history checker rejects any
        unrequested cancellation, so this also records a cancel request with an unknown outcome.
        """
        workload, random = self._worker.workload, self._worker.random
        if workload.promises and self._worker.chance(30):
            promise = workload.promises[-1 - random.below(min(RECENT, len(workload.promises)))]
        else:
            promise = Spec(random.bytes(16), TYPES[random.below(3)], b"?", SCHEDULE_QUEUE, promise=True)
            workload.promises.append(promise)
            workload.ids.append(promise.id)
        # No worker takes a promise, so it is exempt from the check that tasks start in queue order.
        row = submission_row(promise, "?", is_order_exempt=True)
        workload.recorder.call(self._worker.name, "submit", tasks=[row])
        workload.recorder.call(self._worker.name, "cancel", ids=[promise.id.hex()])
        self._worker.request(lambda reply: None, m.SubmitTask, [encode(promise)], False)
        return promise.id


class PromiseCompleter(Actor):
    """A simulated client that supplies the results of promises, the tasks that wait for an external result.

    It completes random ones, some of them twice. When the run winds down (the drain), it completes all of them.
    """

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._completion_count = 0  # Numbers the results, so that each is unique.
        self._next_promise = 0  # At the end of the run, the position of the next promise to complete.

    def act(self) -> None:
        """Occasionally complete a recent promise. When the run is winding down, complete all promises in order."""
        promises = self.workload.promises
        if self.in_flight > IN_FLIGHT_MAX:
            return
        if self.workload.is_draining:
            if self._next_promise < len(promises):
                self._complete(promises[self._next_promise], is_draining=True)
        elif promises and self.chance(20):
            self._complete(promises[-1 - self.random.below(min(RECENT, len(promises)))])

    def _complete(self, promise: Spec, *, is_draining: bool = False) -> None:
        """Complete a promise with a random outcome. At the end of the run (``is_draining``), it always succeeds.

        The request identifies the promise either by its ID or by its whole spec, to exercise both forms.
        """
        self._completion_count += 1
        text = f"{self.name}-{self._completion_count}"
        is_success = is_draining or self.chance(80)
        # ``result`` is sent to the broker, and ``item`` describes the same outcome for the checkers.
        result = [COMPLETE, ["text/plain", text.encode()]] if is_success else [FAIL, ["E", text, ""]]
        item = [promise.id.hex(), NO_FENCE, "complete" if is_success else "fail", text if is_success else None]
        history_key = self.workload.recorder.call(self.name, "report", items=[item])

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.SettleReply):
                self.workload.recorder.answered(
                    history_key, index=reply.index, answers=[ACCEPTED_ANSWERS[reply.outcome]]
                )
            elif from_wire(reply.error).code in REJECTION_CODES:
                self.workload.recorder.answered(history_key, answers=["stale"])
            else:
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)
                return
            # Several requests for one promise can be in flight, and only the first reply may advance the position.
            promises = self.workload.promises
            if is_draining and self._next_promise < len(promises) and promises[self._next_promise] == promise:
                self._next_promise += 1

        target = encode(promise) if is_draining or self.chance(50) else promise.id
        self.request(on_reply, m.Settle, target, result)
