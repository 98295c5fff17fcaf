"""Workload for durable steps: a worker stores the next step of a task, and sometimes resends an old one."""

from collections.abc import Callable
from typing import Any

import attrs

from tq.errors import from_wire
from tq.model.task_spec import Retry, Spec, encode
from tq.protocol import messages as m
from tq.protocol.grants import StepLogPage
from tq.sim.checkers.history_records import RECEIVE_STEPS, STORE_STEP
from tq.sim.workload.actor import Actor
from tq.sim.workload.promises import WaitGenerator
from tq.sim.workload.shared import ACCEPTED_ANSWERS, QUEUES, TYPES, submission_row

LARGE_BYTES = 150_000  # Some steps are so large that two do not fit into one grant.
RESEND_MAX = 20


@attrs.define
class Step:
    """A step that an attempt stores. ``is_progress`` marks it as progress, and ``undo`` is its compensation task."""

    id: bytes
    fence: int
    number: int
    is_progress: bool
    undo: Spec | None = None
    is_acknowledged: bool = False

    @property
    def data(self) -> str:
        """The step's content. It is unique because it consists of the attempt's fencing token and the step number."""
        return f"{self.fence}:{self.number}"


class StepGenerator:
    """A generator of one worker's step reads and writes."""

    def __init__(self, worker: Actor, waits: WaitGenerator, on_stored: Callable[[int], None]) -> None:
        """``on_stored`` is called with the attempt's fencing token when the broker has stored a step."""
        self._worker = worker
        self._waits = waits
        self._on_stored = on_stored
        self._latest_steps: dict[int, Step] = {}  # The latest step by fencing token. It is resent until acknowledged.
        self._recent_steps: list[Step] = []

    def on_grant(self, id: bytes, fence: int, index: int, step_page: StepLogPage | None) -> None:
        """Load the steps that earlier attempts of task ``id`` stored, now that the worker has been leased the task.

        ``fence`` is the lease's fencing token, and ``index`` is the log index of the claim. ``step_page`` is None if
        the task has no steps.
        """
        if step_page is None:
            self._begin_attempt(id, fence, 0)
        else:
            self._fetch_steps(id, fence, index, [], step_page.rows, step_page.cursor)

    def _begin_attempt(self, id: bytes, fence: int, earlier_step_count: int) -> None:
        """Record a placeholder for the task's last stored step, so that the attempt's steps are numbered after it."""
        self._latest_steps[fence] = Step(
            id, fence, number=earlier_step_count - 1, is_progress=False, is_acknowledged=True
        )

    def _fetch_steps(self, id: bytes, fence: int, index: int, fetched: list[Any], rows: list[Any], cursor: Any) -> None:
        """Add a page of a task's stored steps (``rows``) to those ``fetched`` so far, and request the next page.

        After the last page, record in the history which steps the attempt received, and let the attempt add its own.

        ``fence`` is the attempt's fencing token. ``index`` is the log index of its claim, and no page may be older than
        that. ``cursor`` identifies the next page, and is None after the last one.
        """
        fetched = fetched + rows
        if cursor is None:
            # Large steps were padded with dots, which the history omits.
            recorded_rows = [bytes(step).decode().rstrip(".") for _time_ms, step in fetched]
            self._worker.workload.recorder.call(
                self._worker.name, RECEIVE_STEPS, id=id.hex(), fence=fence, rows=recorded_rows
            )
            self._begin_attempt(id, fence, len(fetched))
            return

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.StepsReply) and reply.rows is not None:
                self._fetch_steps(id, fence, index, fetched, reply.rows, reply.cursor)

        self._worker.request(on_reply, m.GetSteps, id, cursor, index)

    def add(self, session: bytes, running_fences: list[int]) -> None:
        """Store a new or repeated step for one of the worker's newest attempts."""
        chance, below = self._worker.chance, self._worker.random.below
        # Sometimes write for an attempt that has already ended.
        fences = self._latest_steps if chance(15) else running_fences
        latest_steps = [self._latest_steps[fence] for fence in fences if fence in self._latest_steps]
        # Choose one of the three newest attempts.
        latest = latest_steps[-1 - below(min(3, len(latest_steps)))] if latest_steps else None
        # Sometimes repeat a recent step, to test that the broker handles duplicates.
        if self._recent_steps and chance(15):
            step = self._recent_steps[-1 - below(min(5, len(self._recent_steps)))]
        elif latest is None:
            return
        # An attempt gets a new step only after its previous step is acknowledged. Until then, the previous step is
        # resent.
        elif latest.is_acknowledged:
            step = self._latest_steps[latest.fence] = Step(
                latest.id,
                latest.fence,
                number=latest.number + 1,
                is_progress=chance(10),
                undo=self._new_undo(latest.id),
            )
            self._recent_steps = [*self._recent_steps[-RESEND_MAX:], step]
        else:
            step = latest
        self._send(session, step)

    def _new_undo(self, id: bytes) -> Spec | None:
        """Return a compensation task for a new step of task ``id`` with a probability of 60%, and otherwise None.

        The broker submits the compensation by itself if the step must be undone. The checkers would not expect that
        task, so it is recorded here as a submission that got no response and may or may not have happened.
        """
        workload, random = self._worker.workload, self._worker.random
        if not self._worker.chance(60):
            return None
        undo = Spec(random.bytes(16), TYPES[random.below(3)], b"undo", QUEUES[random.below(2)], retry=Retry(1))
        row = submission_row(undo, "", is_order_exempt=True, takes=[id.hex()])  # ``takes`` lists the task's inputs.
        workload.recorder.call(self._worker.name, "submit", tasks=[row])
        # The final state of every task in this list is checked at the end of the run.
        workload.ids.append(undo.id)
        return undo

    def _send(self, session: bytes, step: Step) -> None:
        """Ask the broker to store a step, and record the request and its response. One attempt in 16 pads its steps."""
        recorder, id = self._worker.workload.recorder, step.id
        undo = None if step.undo is None else step.undo.id.hex()
        fields = {
            "fence": step.fence,
            "number": step.number,
            "data": step.data,
            "further": step.is_progress,
            "undo": undo,
        }
        history_key = recorder.call(self._worker.name, STORE_STEP, id=id.hex(), **fields)

        def on_reply(reply: Any) -> None:
            """An integer item means that the step is stored, and any other that the attempt has ended."""
            if not isinstance(reply, m.AppendStepsReply):
                recorder.answered(history_key, error=from_wire(reply.error).code)
                return
            # Remember the latest log time, from which the simulated worker computes the deadlines of its waits.
            self._waits.log_ms = max(self._waits.log_ms, reply.time_ms)
            (item,) = reply.items
            recorder.answered(
                history_key, index=reply.index, answer=ACCEPTED_ANSWERS[item] if isinstance(item, int) else "stale"
            )
            if isinstance(item, int):
                step.is_acknowledged = True
                self._on_stored(step.fence)
                # A heartbeat causes a hold too rarely, so some attempts ask for one as if they had been interrupted.
                if step.undo is not None and step.number % 3 == 0 and self._worker.client is not None:
                    self._worker.request(lambda _reply: None, m.HoldUndos, session, [[id, True]])
            else:
                self._latest_steps.pop(step.fence, None)  # Store no more steps for this attempt.

        raw = step.data.encode()
        raw = raw.ljust(LARGE_BYTES, b".") if step.fence % 16 == 0 else raw
        spec = None if step.undo is None else encode(step.undo)
        self._worker.request(
            on_reply, m.AppendSteps, session, [[id, step.fence, step.number, raw, spec, step.is_progress]]
        )
