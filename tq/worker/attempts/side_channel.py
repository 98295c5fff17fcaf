"""What handlers say while they run: how far they are, and what the next attempt shall have. On its way to the broker.

Theory. A *word* of progress may be lost, so only the last one of a task counts: handlers leave it in their context, and
every PROGRESS_MS all that changed leave in one message, which is not sent again. (A new connection may be to a new
leader, who knows none: then all of them are told anew.) A *checkpoint* is a promise: who makes one is told when it is
durable. It is sent again under its number (see ``outbox``) until it is answered or its lease is lost. So is what a task
*remembers* of its steps.

Handlers run on other threads, so ``tell`` and ``save`` may be called from any: they put something on a list and wake
the loop, once for all that comes before it looks. All else is called on the loop's thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import StaleFence
from tq.model.enums import ReportOutcome
from tq.protocol import messages as m
from tq.system import Clock
from tq.worker.attempts.inputs import PageCallback
from tq.worker.context import CheckpointCallback, Context
from tq.worker.durable.writer import Row, WriteCallback
from tq.worker.session.retransmit import RetransmitQueue

SUSPEND_AFTER_MS: Final = 5_000
STEP_BATCH_TASKS: Final = 25
"""Tasks whose rows share a message, and its answer, which has them go on: the broker takes what one lot has done while
the next one runs. All in one would have worker and broker wait for each other."""


@attrs.frozen(eq=False)
class CheckpointWrite:
    """One checkpoint that is not answered. ``done`` is told, once."""

    context: Context
    number: int
    data: bytes | None
    done: CheckpointCallback


@attrs.define(eq=False)
class StepWrite:
    """What a task shall remember."""

    context: Context
    number: int
    rows: list[Row]
    done: WriteCallback


@attrs.frozen(eq=False)
class PageRequest:
    """For more of what a task takes of others, or remembers."""

    context: Context
    cursor: bytes
    done: PageCallback
    is_step_log: bool


class SideChannel:
    """``wake``: have the loop take a turn; called on any thread."""

    def __init__(self, clock: Clock) -> None:
        self.now_ms = clock.monotonic_ms
        self.supports_steps = False
        self.suspend_after_ms = SUSPEND_AFTER_MS
        self.grant_index = 0  # of the log, as of the last grants: what they remember is there
        self.wake: Callable[[], object] = lambda: None
        self._is_woken = False
        self._progress_pending: deque[Context] = deque()
        self._progress_sent_ms: int | None = None  # when words left last
        self._new_checkpoints: deque[CheckpointWrite] = deque()
        self._new_page_requests: deque[PageRequest] = deque()
        self._new_step_writes: deque[StepWrite] = deque()
        self.suspended: deque[Context] = deque()  # functions that wait, for the jobs
        self.page_requests: RetransmitQueue[PageRequest] = RetransmitQueue(lambda question: len(question.cursor), 1)
        self.checkpoints: RetransmitQueue[CheckpointWrite] = RetransmitQueue(
            lambda save: len(save.data or b""), limits.SESSION_TASKS_MAX
        )
        self.step_writes: RetransmitQueue[StepWrite] = RetransmitQueue(_step_write_bytes, STEP_BATCH_TASKS)

    # ---- any thread --------------------------------------------------------------------------------

    def report_progress(self, context: Context) -> None:
        """It has a new word."""
        aside = context.aside
        if not aside.is_progress_queued:
            aside.is_progress_queued = True
            self._progress_pending.append(context)
            self._wake()

    def save_checkpoint(self, context: Context, number: int, data: bytes | None, done: CheckpointCallback) -> None:
        """Have it kept. ``done``: called on the loop's thread, with the error or None."""
        self._new_checkpoints.append(CheckpointWrite(context, number, data, done))
        self._wake()

    def fetch_page(
        self, context: Context, number: int, cursor: bytes, got: PageCallback, is_memory: bool = False
    ) -> None:
        """``got``: called on the loop's thread."""
        self._new_page_requests.append(PageRequest(context, cursor, got, is_memory))
        self._wake()

    def append_steps(self, context: Context, number: int, rows: list[Row], done: WriteCallback) -> None:
        """``done``: called on the loop's thread."""
        self._new_step_writes.append(StepWrite(context, number, rows, done))
        self._wake()

    def suspend(self, context: Context) -> None:
        self.suspended.append(context)
        self._wake()

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self.wake()

    # ---- the loop's thread -------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """There may be something to look at, or to send."""
        return self._is_woken or bool(self._progress_pending) or any(outbox.has_unsent for outbox in self.queues)

    @property
    def queues(
        self,
    ) -> tuple[RetransmitQueue[CheckpointWrite], RetransmitQueue[PageRequest], RetransmitQueue[StepWrite]]:
        return self.checkpoints, self.page_requests, self.step_writes

    def collect(self) -> None:
        """At each turn in which it is busy: take in what is new, and let go of what is lost."""
        self._is_woken = False  # before looking: who puts after the look wakes us again
        saves = self.checkpoints
        while self._new_checkpoints:
            saves.add(self._new_checkpoints.popleft())
        for save in saves.drop(lambda save: save.context.lost):
            save.done(_stale_fence_error(save.context, "the attempt lost its lease"))

        questions = self.page_requests
        while self._new_page_requests:
            questions.add(self._new_page_requests.popleft())
        for question in questions.drop(lambda question: question.context.lost):
            question.done((None, None))

        memories = self.step_writes
        while self._new_step_writes:
            memories.add(self._new_step_writes.popleft())
        for memory in memories.drop(lambda memory: memory.context.lost):
            memory.done(_stale_fence_error(memory.context, "the attempt lost its lease"))

    def wake_ms(self, now_ms: int) -> int | None:
        """When something is to leave that may not leave yet; None: there is nothing."""
        waits = [ms for outbox in self.queues if (ms := outbox.wake_ms()) is not None]
        saves_ms = min(waits, default=None)
        if not self._progress_pending:
            return saves_ms
        words_ms = (
            now_ms if self._progress_sent_ms is None else max(now_ms, self._progress_sent_ms + limits.PROGRESS_MS)
        )
        return words_ms if saves_ms is None else min(words_ms, saves_ms)

    def take_messages(self, next_rid: Callable[[], int], session: bytes, now_ms: int) -> list[m.Message]:
        """What may leave now."""
        out: list[m.Message] = []
        for rid, saves in self.checkpoints.take_batches(next_rid, now_ms):
            items = [[save.context.id_bytes, save.context.fence, save.number, save.data] for save in saves]
            out.append(m.Checkpoint(rid, session, items))
        for rid, memories in self.step_writes.take_batches(next_rid, now_ms):
            out.append(m.Remember(rid, session, [item for memory in memories for item in _wire_items(memory)]))
        for rid, (question,) in self.page_requests.take_batches(next_rid, now_ms):
            context = question.context
            if question.is_step_log:
                out.append(m.GetSteps(rid, context.id_bytes, question.cursor, self.grant_index))
                continue
            out.append(m.GetInputs(rid, session, context.id_bytes, context.fence, question.cursor))
        if self._progress_pending and (
            self._progress_sent_ms is None or now_ms >= self._progress_sent_ms + limits.PROGRESS_MS
        ):
            self._progress_sent_ms = now_ms
            words = self._take_progress()
            if words:
                out.append(m.Progress(next_rid(), session, words))
        return out

    def _take_progress(self) -> list[list[Any]]:
        words: list[list[Any]] = []
        while self._progress_pending and len(words) < limits.SESSION_TASKS_MAX:
            context = self._progress_pending.popleft()
            context.aside.is_progress_queued = False  # before looking, as above
            if context.word is not None and not context.lost:
                words.append([context.id_bytes, context.fence, *context.word])
        return words

    def on_connected(self, contexts: Iterable[Context]) -> None:
        """A broker that may not know what was told: of all that run, tell it again."""
        self._progress_sent_ms = None
        for context in contexts:
            if context.word is not None and not context.aside.is_progress_queued:
                context.aside.is_progress_queued = True
                self._progress_pending.append(context)

    def on_checkpoint_reply(self, rid: int, items: list[Any]) -> None:
        for save, item in zip(self.checkpoints.acknowledge(rid), items, strict=False):
            save.done(
                _stale_fence_error(save.context, "the attempt no longer holds the task's lease")
                if item.__class__ is list
                else None
            )

    def on_steps_stored(self, reply: m.RememberReply) -> list[list[Any]]:
        """Those whose leases are lost, as ``[id, fence]``."""
        lost = []
        items = reply.items
        for memory in self.step_writes.acknowledge(reply.rid):
            answers, items = items[: len(memory.rows)], items[len(memory.rows) :]
            if any(answer.__class__ is list and answer[0] == ReportOutcome.STALE for answer in answers):
                lost.append([memory.context.id_bytes, memory.context.fence])
            memory.done((reply.time_ms, answers))
        return lost

    def on_page_reply(self, reply: m.InputsReply | m.StepsReply) -> None:
        for question in self.page_requests.acknowledge(reply.rid):
            question.done((reply.rows, reply.cursor))


def _wire_items(memory: StepWrite) -> list[list[Any]]:
    context = memory.context
    return [[context.id_bytes, context.fence, number, *row] for number, row in enumerate(memory.rows, memory.number)]


def _step_write_bytes(memory: StepWrite) -> int:
    return sum([len(row) + len(undo or b"") for row, undo, _is_further in memory.rows])


def _stale_fence_error(context: Context, why: str) -> StaleFence:
    return StaleFence(
        f"cannot save the checkpoint of task {context.id}: {why} (fencing token {context.fence} is stale)",
        detail={"id": context.id, "fence": context.fence},
    )
