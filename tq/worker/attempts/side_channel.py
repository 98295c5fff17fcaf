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
from tq.worker.attempts.inputs import Got
from tq.worker.context import Context, Saved
from tq.worker.durable.writer import Kept, Row
from tq.worker.session.retransmit import Outbox

PATIENCE_MS: Final = 5_000
TOGETHER: Final = 25
"""Tasks whose rows share a message, and its answer, which has them go on: the broker takes what one lot has done while
the next one runs. All in one would have worker and broker wait for each other."""


@attrs.frozen(eq=False)
class Save:
    """One checkpoint that is not answered. ``done`` is told, once."""

    context: Context
    number: int
    data: bytes | None
    done: Saved


@attrs.define(eq=False)
class Rows:
    """What a task shall remember."""

    context: Context
    number: int
    rows: list[Row]
    done: Kept


@attrs.frozen(eq=False)
class Question:
    """For more of what a task takes of others, or remembers."""

    context: Context
    cursor: bytes
    got: Got
    is_memory: bool


class Asides:
    """``wake``: have the loop take a turn; called on any thread."""

    def __init__(self, clock: Clock) -> None:
        self.now_ms = clock.monotonic_ms
        self.remembers = False
        self.patience_ms = PATIENCE_MS
        self.index = 0  # of the log, as of the last grants: what they remember is there
        self.wake: Callable[[], object] = lambda: None
        self._is_woken = False
        self._told: deque[Context] = deque()
        self._told_ms: int | None = None  # when words left last
        self._new: deque[Save] = deque()
        self._asked: deque[Question] = deque()
        self._done: deque[Rows] = deque()
        self.put_by: deque[Context] = deque()  # functions that wait, for the jobs
        self.questions: Outbox[Question] = Outbox(lambda question: len(question.cursor), 1)
        self.saves: Outbox[Save] = Outbox(lambda save: len(save.data or b""), limits.SESSION_TASKS_MAX)
        self.memories: Outbox[Rows] = Outbox(_size_of, TOGETHER)

    # ---- any thread --------------------------------------------------------------------------------

    def tell(self, context: Context) -> None:
        """It has a new word."""
        aside = context.aside
        if not aside.is_told:
            aside.is_told = True
            self._told.append(context)
            self._wake()

    def save(self, context: Context, number: int, data: bytes | None, done: Saved) -> None:
        """Have it kept. ``done``: called on the loop's thread, with the error or None."""
        self._new.append(Save(context, number, data, done))
        self._wake()

    def more(self, context: Context, number: int, cursor: bytes, got: Got, is_memory: bool = False) -> None:
        """``got``: called on the loop's thread."""
        self._asked.append(Question(context, cursor, got, is_memory))
        self._wake()

    def remember(self, context: Context, number: int, rows: list[Row], done: Kept) -> None:
        """``done``: called on the loop's thread."""
        self._done.append(Rows(context, number, rows, done))
        self._wake()

    def put_aside(self, context: Context) -> None:
        self.put_by.append(context)
        self._wake()

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self.wake()

    # ---- the loop's thread -------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """There may be something to look at, or to send."""
        return self._is_woken or bool(self._told) or any(outbox.has_waiting for outbox in self.outboxes)

    @property
    def outboxes(self) -> tuple[Outbox[Save], Outbox[Question], Outbox[Rows]]:
        return self.saves, self.questions, self.memories

    def look(self) -> None:
        """At each turn in which it is busy: take in what is new, and let go of what is lost."""
        self._is_woken = False  # before looking: who puts after the look wakes us again
        saves = self.saves
        while self._new:
            saves.add(self._new.popleft())
        for save in saves.drop(lambda save: save.context.lost):
            save.done(_stale(save.context, "the attempt lost its lease"))

        questions = self.questions
        while self._asked:
            questions.add(self._asked.popleft())
        for question in questions.drop(lambda question: question.context.lost):
            question.got((None, None))

        memories = self.memories
        while self._done:
            memories.add(self._done.popleft())
        for memory in memories.drop(lambda memory: memory.context.lost):
            memory.done(_stale(memory.context, "the attempt lost its lease"))

    def wake_ms(self, now_ms: int) -> int | None:
        """When something is to leave that may not leave yet; None: there is nothing."""
        waits = [ms for outbox in self.outboxes if (ms := outbox.wake_ms()) is not None]
        saves_ms = min(waits, default=None)
        if not self._told:
            return saves_ms
        words_ms = now_ms if self._told_ms is None else max(now_ms, self._told_ms + limits.PROGRESS_MS)
        return words_ms if saves_ms is None else min(words_ms, saves_ms)

    def take(self, next_rid: Callable[[], int], session: bytes, now_ms: int) -> list[m.Message]:
        """What may leave now."""
        out: list[m.Message] = []
        for rid, saves in self.saves.take(next_rid, now_ms):
            items = [[save.context.id_bytes, save.context.fence, save.number, save.data] for save in saves]
            out.append(m.Checkpoint(rid, session, items))
        for rid, memories in self.memories.take(next_rid, now_ms):
            out.append(m.Remember(rid, session, [item for memory in memories for item in _items_of(memory)]))
        for rid, (question,) in self.questions.take(next_rid, now_ms):
            context = question.context
            if question.is_memory:
                out.append(m.GetSteps(rid, context.id_bytes, question.cursor, self.index))
                continue
            out.append(m.GetInputs(rid, session, context.id_bytes, context.fence, question.cursor))
        if self._told and (self._told_ms is None or now_ms >= self._told_ms + limits.PROGRESS_MS):
            self._told_ms = now_ms
            words = self._words()
            if words:
                out.append(m.Progress(next_rid(), session, words))
        return out

    def _words(self) -> list[list[Any]]:
        words: list[list[Any]] = []
        while self._told and len(words) < limits.SESSION_TASKS_MAX:
            context = self._told.popleft()
            context.aside.is_told = False  # before looking, as above
            if context.word is not None and not context.lost:
                words.append([context.id_bytes, context.fence, *context.word])
        return words

    def connected(self, contexts: Iterable[Context]) -> None:
        """A broker that may not know what was told: of all that run, tell it again."""
        self._told_ms = None
        for context in contexts:
            if context.word is not None and not context.aside.is_told:
                context.aside.is_told = True
                self._told.append(context)

    def answered(self, rid: int, items: list[Any]) -> None:
        for save, item in zip(self.saves.answered(rid), items, strict=False):
            save.done(
                _stale(save.context, "the attempt no longer holds the task's lease") if item.__class__ is list else None
            )

    def remembered(self, reply: m.RememberReply) -> list[list[Any]]:
        """Those whose leases are lost, as ``[id, fence]``."""
        lost = []
        items = reply.items
        for memory in self.memories.answered(reply.rid):
            answers, items = items[: len(memory.rows)], items[len(memory.rows) :]
            if any(answer.__class__ is list and answer[0] == ReportOutcome.STALE for answer in answers):
                lost.append([memory.context.id_bytes, memory.context.fence])
            memory.done((reply.time_ms, answers))
        return lost

    def found(self, reply: m.InputsReply | m.StepsReply) -> None:
        for question in self.questions.answered(reply.rid):
            question.got((reply.rows, reply.cursor))


def _items_of(memory: Rows) -> list[list[Any]]:
    context = memory.context
    return [[context.id_bytes, context.fence, number, *row] for number, row in enumerate(memory.rows, memory.number)]


def _size_of(memory: Rows) -> int:
    return sum([len(row) + len(undo or b"") for row, undo, _is_further in memory.rows])


def _stale(context: Context, why: str) -> StaleFence:
    return StaleFence(
        f"cannot save the checkpoint of task {context.id}: {why} (fencing token {context.fence} is stale)",
        detail={"id": context.id, "fence": context.fence},
    )
