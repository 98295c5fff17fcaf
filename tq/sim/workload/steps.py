"""Workload for durable steps: a worker stores the next step of a task, and sometimes resends an old one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import attrs

from tq.model.task_spec import Retry, Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.shared import QUEUES, REPORTED, TYPES

if TYPE_CHECKING:
    from tq.sim.workload.worker import Worker

LARGE_BYTES = 150_000  # Some steps are so large that two do not fit into one grant.
RESEND_MAX = 20


@attrs.define
class Row:
    """A step that an attempt stores. ``further`` marks it as progress, and ``undo`` is its compensation task."""

    id: bytes
    fence: int
    number: int
    further: bool
    undo: Spec | None = None
    is_acknowledged: bool = False

    @property
    def data(self) -> str:
        """The step's content, which is unique because it consists of the attempt's fencing token and the step's
        number.
        """
        return f"{self.fence}:{self.number}"


class StepGenerator:
    """A generator of one worker's step reads and writes."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._last: dict[int, Row] = {}  # The latest step by fencing token. It is resent until acknowledged.
        self._sent: list[Row] = []

    def on_grant(self, session: bytes, id: bytes, fence: int, index: int, step_page: list[Any] | None) -> None:
        """Load the steps that earlier attempts stored, when the worker has been leased a task.

        ``step_page`` is the first batch of steps, which arrives with the lease, or None if there are no steps.
        """
        if step_page is None:
            self._begin(id, fence, 0)
        else:
            self._fetch_steps(session, id, fence, index, [], *step_page[1:])

    def _begin(self, id: bytes, fence: int, count: int) -> None:
        """Prepare an attempt that has ``count`` earlier steps, with a placeholder that makes its next step follow
        them.
        """
        self._last[fence] = Row(id, fence, count - 1, further=False, is_acknowledged=True)

    def _fetch_steps(
        self, session: bytes, id: bytes, fence: int, index: int, fetched: list[Any], rows: list[Any], cursor: Any
    ) -> None:
        """Add a page of stored steps and request the next page. Record all steps after the last page."""
        fetched = fetched + rows
        if cursor is None:
            recorded_rows = [bytes(row).decode().rstrip(".") for _time_ms, row in fetched]
            self._worker.workload.recorder.call(self._worker.by, "recall", id=id.hex(), fence=fence, rows=recorded_rows)
            self._begin(id, fence, len(fetched))
            return

        def then(reply: Any) -> None:
            if isinstance(reply, m.StepsReply) and reply.rows is not None:
                self._fetch_steps(session, id, fence, index, fetched, reply.rows, reply.cursor)

        self._worker.request(then, m.GetSteps, id, cursor, index)

    def add(self, session: bytes, held: list[int]) -> None:
        """Ask the broker to store a step for one of the worker's newest attempts. The step is either new or a repeat.

        ``held`` lists the fencing tokens of the attempts that the worker is running. ``_last`` maps each token to the
        attempt's latest step.
        """
        chance, below = self._worker.chance, self._worker.random.below
        fences = self._last if chance(15) else held  # Sometimes write for an attempt that has already ended.
        last_rows = [self._last[fence] for fence in fences if fence in self._last]
        last = last_rows[-1 - below(min(3, len(last_rows)))] if last_rows else None
        # Sometimes repeat a recent step, to test that the broker handles duplicates.
        if self._sent and chance(15):
            row = self._sent[-1 - below(min(5, len(self._sent)))]
        elif last is None:
            return
        # An attempt gets a new step only after its previous step is acknowledged. Until then, the previous step is
        # resent.
        elif last.is_acknowledged:
            row = self._last[last.fence] = Row(
                last.id, last.fence, last.number + 1, chance(10), self._new_undo(last.id)
            )
            self._sent = [*self._sent[-RESEND_MAX:], row]
        else:
            row = last
        self._send(session, row)

    def _new_undo(self, id: bytes) -> Spec | None:
        """Usually return a task that compensates for a step of task ``id``, and otherwise None.

        It is recorded in the history as a possible submission, because the broker creates it if the step must be
        undone.
        """
        workload, random = self._worker.workload, self._worker.random
        if not self._worker.chance(60):
            return None
        undo = Spec(random.bytes(16), TYPES[random.below(3)], b"undo", QUEUES[random.below(2)], retry=Retry(1))
        row = [undo.id.hex(), "", undo.type, undo.queue, undo.priority, True, {"takes": [id.hex()]}]
        workload.recorder.call(self._worker.by, "submit", tasks=[row])
        workload.ids.append(undo.id)
        return undo

    def _send(self, session: bytes, row: Row) -> None:
        """Ask the broker to store a step, and record the request and its response. One attempt in 16 pads its steps to
        be large.
        """
        recorder, id = self._worker.workload.recorder, row.id
        undo = None if row.undo is None else row.undo.id.hex()
        fields = {"fence": row.fence, "number": row.number, "data": row.data, "further": row.further, "undo": undo}
        key = recorder.call(self._worker.by, "remember", id=id.hex(), **fields)

        def then(reply: Any) -> None:
            """Record the response. An integer item means that the step is stored, and any other that the attempt has
            ended.
            """
            if not isinstance(reply, m.RememberReply):
                recorder.answered(key, error=reply.error[0])
                return
            self._worker.waits.log_ms = max(self._worker.waits.log_ms, reply.time_ms)
            (item,) = reply.items
            recorder.answered(key, index=reply.index, answer=REPORTED[item] if isinstance(item, int) else "stale")
            if isinstance(item, int):
                row.is_acknowledged = True
                self._worker.on_step_stored(row.fence)
            else:
                self._last.pop(row.fence, None)

        raw = row.data.encode()
        raw = raw.ljust(LARGE_BYTES, b".") if row.fence % 16 == 0 else raw
        spec = None if row.undo is None else encode(row.undo)
        self._worker.request(then, m.Remember, session, [[id, row.fence, row.number, raw, spec, row.further]])
