"""What a worker at random has its tasks remember: the next row of one that it holds, now and then an old one again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import attrs

from tq.model.task_spec import Retry, Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.shared import QUEUES, REPORTED, TYPES

if TYPE_CHECKING:
    from tq.sim.workload.worker import Worker

LARGE_BYTES = 150_000  # of some rows: two do not fit into a grant
RESEND_MAX = 20


@attrs.define
class Row:
    id: bytes
    fence: int
    number: int
    further: bool
    undo: Spec | None = None
    is_acknowledged: bool = False

    @property
    def data(self) -> str:
        return f"{self.fence}:{self.number}"


class StepGenerator:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._last: dict[int, Row] = {}  # by fence; until it is there, it is sent again
        self._sent: list[Row] = []

    def on_grant(self, session: bytes, id: bytes, fence: int, index: int, memory: list[Any] | None) -> None:
        if memory is None:
            self._begin(id, fence, 0)
        else:
            self._fetch_steps(session, id, fence, index, [], *memory[1:])

    def _begin(self, id: bytes, fence: int, count: int) -> None:
        self._last[fence] = Row(id, fence, count - 1, further=False, is_acknowledged=True)

    def _fetch_steps(
        self, session: bytes, id: bytes, fence: int, index: int, known: list[Any], rows: list[Any], cursor: Any
    ) -> None:
        """What earlier attempts have done; and ask for the rest."""
        known = known + rows
        if cursor is None:
            told = [bytes(row).decode().rstrip(".") for _time_ms, row in known]
            self._worker.workload.recorder.call(self._worker.by, "recall", id=id.hex(), fence=fence, rows=told)
            self._begin(id, fence, len(known))
            return

        def then(reply: Any) -> None:
            if isinstance(reply, m.StepsReply) and reply.rows is not None:
                self._fetch_steps(session, id, fence, index, known, reply.rows, reply.cursor)

        self._worker.request(then, m.GetSteps, id, cursor, index)

    def add(self, session: bytes, held: list[int]) -> None:
        """held: fences. The newest of them are the ones that still count."""
        chance, below = self._worker.chance, self._worker.random.below
        known = self._last if chance(15) else held  # some go on when their attempt is over
        lasts = [self._last[fence] for fence in known if fence in self._last]
        last = lasts[-1 - below(min(3, len(lasts)))] if lasts else None
        if self._sent and chance(15):
            row = self._sent[-1 - below(min(5, len(self._sent)))]
        elif last is None:
            return
        elif last.is_acknowledged:
            row = self._last[last.fence] = Row(
                last.id, last.fence, last.number + 1, chance(10), self._new_undo(last.id)
            )
            self._sent = [*self._sent[-RESEND_MAX:], row]
        else:
            row = last
        self._send(session, row)

    def _new_undo(self, id: bytes) -> Spec | None:
        """Nobody submits it, but the end of the task may."""
        stage, random = self._worker.workload, self._worker.random
        if not self._worker.chance(60):
            return None
        undo = Spec(random.bytes(16), TYPES[random.below(3)], b"undo", QUEUES[random.below(2)], retry=Retry(1))
        row = [undo.id.hex(), "", undo.type, undo.queue, undo.priority, True, {"takes": [id.hex()]}]
        stage.recorder.call(self._worker.by, "submit", tasks=[row])
        stage.ids.append(undo.id)
        return undo

    def _send(self, session: bytes, row: Row) -> None:
        recorder, id = self._worker.workload.recorder, row.id
        undo = None if row.undo is None else row.undo.id.hex()
        said = {"fence": row.fence, "number": row.number, "data": row.data, "further": row.further, "undo": undo}
        key = recorder.call(self._worker.by, "remember", id=id.hex(), **said)

        def then(reply: Any) -> None:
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
