"""What a task remembers of its run: steps, sleeps, and tasks that it has submitted or waits for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import attrs

from tq.client.asking import Asking
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.models import Submitted, state_name
from tq.client.steps import Verb
from tq.client.values import as_bytes, text
from tq.errors import InvalidRequest, NotFound
from tq.protocol import messages as m
from tq.steps import Kind, Step, done_before, read

ListOf = list
CURSOR_BYTES_MAX = 4


@attrs.frozen
class StepInfo:
    """Something that a task remembers. Times are epoch seconds.

    Attributes:
        key: what the task knows it by.
        kind: step | sleep | task: what was submitted, or waited for.
        name: of the function.
        started_at: of a step that was tried again: the last time.
        ended_at: None: a step has not ended, or its result was never stored. Of a sleep, when it is over; of tasks,
            the end of the time for which they are waited for, if there is one.
        outcome: of a step that has ended: completed | failed | cut_off, by a time-out.
        result, result_content_type: bytes of what a step returned.
        error: (type, message, traceback) of a step that failed.
        tasks: ids of the tasks, groups and promises.
        undo: id of the task that undoes the step. It is there once the task has ended without success.
    """

    key: str
    kind: Literal["step", "sleep", "task"]
    name: str
    started_at: float
    ended_at: float | None = None
    outcome: Literal["completed", "failed", "cut_off"] | None = None
    result: bytes | None = attrs.field(default=None, repr=False)
    result_content_type: str | None = None
    error: tuple[str, ...] | None = None
    tasks: tuple[str, ...] = ()
    undo: str | None = None

    def has_timed_out(self, until: float) -> bool:
        """It is a wait whose time was over, and the function has not gone on after it. until: now, or when its task
        has ended."""
        return self.kind == "task" and self.outcome is None and self.ended_at is not None and self.ended_at <= until


@attrs.frozen
class StepPage:
    """A part of what a task remembers, in the order in which it began. cursor: give it back for the next part; None:
    that was all."""

    steps: list[StepInfo]
    cursor: bytes | None
    index: int = 0


class StepVerbs(Asking):
    def steps(
        self, id: TaskId, *, cursor: bytes | None = None, min_index: int = 0, timeout: float | None = None
    ) -> Verb[StepPage]:
        """What a task remembers of its run: about a megabyte of it, and ``cursor`` for the next part.

        Raises:
            NotFound: there is no such task.
        """
        raw = to_bytes("id", id)
        place = b"" if cursor is None else as_bytes("cursor", cursor)
        if len(place) > CURSOR_BYTES_MAX:
            raise InvalidRequest.of("cursor", cursor, "must be that of the part before")
        reply = yield from self._rows(raw, place, min_index, timeout)
        steps = [step for time_ms, row in reply.rows or () if (step := info_of(time_ms, row)) is not None]
        return StepPage(joined(steps), reply.cursor, reply.index)

    def run_again(self, id: TaskId, step: str | None = None, *, timeout: float | None = None) -> Verb[Submitted]:
        """Run an ended task once more, as a new one: from its beginning, or from a step on. What the old task had done
        before that step is not done again. It is undone if the new one does not complete, and not for the old one any
        more.

        Args:
            step: ``key`` of one of its ``steps``.

        Raises:
            NotFound: there is no such task. InvalidState: it has not ended; what it did is being undone, or has to be
                before. InvalidRequest: it has no such step.
        """
        raw = to_bytes("id", id)
        rows = [] if step is None else (yield from self._before(raw, step, timeout))
        new = self.new_id()
        reply = yield from self.ask(lambda rid: m.RunAgain(rid, new, raw, rows), m.RunAgainReply, timeout)
        return Submitted(new, state=state_name(reply.state))

    def _before(self, id: bytes, step: str, timeout: float | None) -> Verb[ListOf[int]]:
        """Numbers of the rows that the new task takes over."""
        try:
            key = bytes.fromhex(text("step", step))
        except ValueError:
            key = b""
        steps: ListOf[Step] = []
        cursor: bytes | None = b""
        while key and cursor is not None:
            reply = yield from self._rows(id, cursor, 0, timeout)
            steps += [_mark(row) for _time_ms, row in reply.rows or ()]
            found = done_before(steps, key)
            if found is not None:
                return found
            cursor = reply.cursor
        raise InvalidRequest.of("step", step, f"must be the key of a step of task {to_text(id)}")

    def _rows(self, id: bytes, cursor: bytes, min_index: int, timeout: float | None) -> Verb[m.StepsReply]:
        """Raises NotFound."""
        reply = yield from self.ask(
            lambda rid: m.GetSteps(rid, id, cursor, self.seen(min_index)), m.StepsReply, timeout
        )
        if reply.rows is None:
            raise NotFound(f"there is no task {to_text(id)}")
        return reply


def _mark(row: bytes) -> Step:
    """Without its result, which may be large."""
    try:
        return attrs.evolve(read(row), result=None)
    except ValueError:  # of a later version
        return Step(Kind.PASSED, b"", "")


def joined(steps: Iterable[StepInfo]) -> ListOf[StepInfo]:
    """Of several pages: a step may have begun on one, and ended on the next."""
    found: dict[str, StepInfo] = {}
    for step in steps:
        before = found.get(step.key)
        if before is not None:  # a step that has begun, or a wait
            step = attrs.evolve(
                step,
                kind=before.kind,
                started_at=before.started_at if before.kind == "task" else step.started_at,
                tasks=step.tasks or before.tasks,
                undo=step.undo or before.undo,
            )
        found[step.key] = step
    return list(found.values())


def info_of(time_ms: int, row: bytes) -> StepInfo | None:
    """time_ms: log time of the row. None: nothing that people ask for, or of a later version of tq."""
    try:
        step = read(row)
    except ValueError:
        return None
    at, key = time_ms / 1000, step.key.hex()
    ids = tuple(map(to_text, step.ids))
    match step.kind:
        case Kind.PASSED:
            return None
        case Kind.SLEEP | Kind.TASKS:
            ends_ms = step.ends_ms(time_ms)
            ended_at = None if ends_ms is None else ends_ms / 1000
            return StepInfo(key, "sleep" if step.kind is Kind.SLEEP else "task", step.name, at, ended_at, tasks=ids)
        case Kind.BEGUN:
            return StepInfo(key, "step", step.name, at, undo=ids[0])
    outcome = _OUTCOMES[step.kind]
    error = None if step.error is None else tuple(step.error)
    content_type = step.content_type or None
    return StepInfo(key, "step", step.name, at - step.ms / 1000, at, outcome, step.result, content_type, error)


_OUTCOMES: dict[Kind, Literal["completed", "failed", "cut_off"]] = {
    Kind.RESULT: "completed",
    Kind.ERROR: "failed",
    Kind.CUT: "cut_off",
}
