"""What functions of the crowd wait for: promises, which somebody answers, sometimes before they are asked or in two
ways; and other tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tq.model.enums import COMPLETE, FAIL
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import REPORTED, SCHEDULE_QUEUE, TYPES, Workload

if TYPE_CHECKING:
    from tq.sim.workload.worker import Worker

REJECTION_CODES = ("CONFLICT", "INVALID_STATE", "NOT_FOUND")
WAIT_MS_MAX = 3_000
RECENT = 20


class WaitGenerator:
    """Of a worker. log_ms: a log time that it has heard of."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._bodies: dict[int, list[Any]] = {}  # by fence: who says it again says the same
        self.log_ms = 0

    def body(self, fence: int) -> list[Any]:
        return self._bodies.setdefault(fence, self._draw())

    def _draw(self) -> list[Any]:
        stage, random = self._worker.workload, self._worker.random
        items: list[list[Any]] = []
        if not self._worker.chance(30):
            items.append([self._submit_promise(), True])
        for _ in range(random.below(3)):
            items.append([stage.ids[-1 - random.below(min(RECENT, len(stage.ids)))], False])
        until_ms = self.log_ms + random.below(WAIT_MS_MAX) if not items or self._worker.chance(50) else None
        return [items, until_ms, True]

    def _submit_promise(self) -> bytes:
        """One of the last questions, or a new one. It ends with who asks."""
        stage, random = self._worker.workload, self._worker.random
        if stage.promises and self._worker.chance(30):
            promise = stage.promises[-1 - random.below(min(RECENT, len(stage.promises)))]
        else:
            promise = Spec(random.bytes(16), TYPES[random.below(3)], b"?", SCHEDULE_QUEUE, promise=True)
            stage.promises.append(promise)
            stage.ids.append(promise.id)
        row = [promise.id.hex(), "?", promise.type, promise.queue, promise.priority, True]
        stage.recorder.call(self._worker.by, "submit", tasks=[row])
        stage.recorder.call(self._worker.by, "cancel", ids=[promise.id.hex()])
        self._worker.request(lambda reply: None, m.SubmitTask, [encode(promise)], False)
        return promise.id


class PromiseCompleter(Actor):
    """Answers questions, some of them twice; in the end all."""

    def __init__(self, stage: Workload, by: str) -> None:
        super().__init__(stage, by)
        self._number = 0
        self._first_open = 0  # the first question that may have no answer

    def act(self) -> None:
        questions = self.workload.promises
        if self.in_flight > 4:
            return
        if self.workload.is_draining:
            if self._first_open < len(questions):
                self._complete(questions[self._first_open], is_last=True)
        elif questions and self.chance(20):
            self._complete(questions[-1 - self.random.below(min(RECENT, len(questions)))])

    def _complete(self, promise: Spec, *, is_last: bool = False) -> None:
        self._number += 1
        text = f"{self.by}-{self._number}"
        is_good = is_last or self.chance(80)
        answer = [COMPLETE, ["text/plain", text.encode()]] if is_good else [FAIL, ["E", text, ""]]
        item = [promise.id.hex(), 0, "complete" if is_good else "fail", text if is_good else None]
        key = self.workload.recorder.call(self.by, "report", items=[item])

        def then(reply: Any) -> None:
            if isinstance(reply, m.SettleReply):
                self.workload.recorder.answered(key, index=reply.index, answers=[REPORTED[reply.outcome]])
            elif reply.error[0] in REJECTION_CODES:
                self.workload.recorder.answered(key, answers=["stale"])
            else:
                self.workload.recorder.answered(key, error=reply.error[0])
                return
            if is_last and self.workload.promises[self._first_open : self._first_open + 1] == [promise]:
                self._first_open += 1

        named = encode(promise) if is_last or self.chance(50) else promise.id
        self.request(then, m.Settle, named, answer)
