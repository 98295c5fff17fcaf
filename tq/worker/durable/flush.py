"""How a function waits for its memory: a thread blocks, and hears the order to stop; a coroutine awaits."""

from __future__ import annotations

from typing import Final

from tq.model.enums import COMPLETE, FAIL, WAIT
from tq.protocol.outcomes import AttemptOutcome
from tq.verdicts import Stopped
from tq.worker.attempts.checkpoints import InterruptibleWait, afetch_page, create_loop_event, fetch_page
from tq.worker.attempts.outcomes import MISMATCHED, STOPPED_OUTCOME, is_futile, outcome_of_error
from tq.worker.durable.step_log import StepLog
from tq.worker.durable.writer import Condition

BASIC_FAILURE_FIELDS: Final = 3  # of a failure; one more says that it may be mended


def wait_until(memory: StepLog, condition: Condition) -> None:
    if condition():
        return
    waits = memory.context.aside.blocked_waits
    one = InterruptibleWait()
    waits.append(one)
    try:
        memory.writer.notify_when(condition, lambda: one.resolve(None))
        one.wait()
    finally:
        waits.remove(one)


async def await_until(memory: StepLog, condition: Condition) -> None:
    if condition():
        return
    event, post = create_loop_event()

    def then() -> None:
        try:
            post(event.set)
        except RuntimeError:  # the loop is over, and nobody waits any more
            return

    memory.writer.notify_when(condition, then)
    await event.wait()


def load_history(memory: StepLog) -> None:
    """Have all that the task remembers, before the function begins."""
    memory.load_granted()
    while memory.cursor is not None:
        memory.load_page(*fetch_page(memory.context, memory.cursor, is_step_log=True))


async def aload_history(memory: StepLog) -> None:
    memory.load_granted()
    while memory.cursor is not None:
        memory.load_page(*await afetch_page(memory.context, memory.cursor, is_step_log=True))


def flush(memory: StepLog) -> None:
    """Return when all is stored. Raises what prevents it."""
    wait_until(memory, memory.writer.is_flushed)
    if memory.writer.failure is not None:
        raise memory.writer.failure


async def aflush(memory: StepLog) -> None:
    await await_until(memory, memory.writer.is_flushed)
    if memory.writer.failure is not None:
        raise memory.writer.failure


def finish_run(memory: StepLog, said: AttemptOutcome) -> AttemptOutcome:
    """The function has ended so. What becomes of the attempt: steps that it left running end and are stored first."""
    memory.close()
    wait_until(memory, memory.is_idle)
    if said[0] != COMPLETE or memory.waits.suspension is not None:
        memory.record_skipped_steps()
    wait_until(memory, memory.writer.is_flushed)
    return _final_outcome(memory, said)


async def afinish_run(memory: StepLog, said: AttemptOutcome) -> AttemptOutcome:
    memory.close()
    await await_until(memory, memory.is_idle)
    if said[0] != COMPLETE or memory.waits.suspension is not None:
        memory.record_skipped_steps()
    await await_until(memory, memory.writer.is_flushed)
    return _final_outcome(memory, said)


def _final_outcome(memory: StepLog, said: AttemptOutcome) -> AttemptOutcome:
    if memory.writer.failure is not None:
        said = (
            STOPPED_OUTCOME if isinstance(memory.writer.failure, Stopped) else outcome_of_error(memory.writer.failure)
        )
    elif memory.waits.suspension is not None:
        return (WAIT, memory.waits.suspension)
    outcome, body = said
    if outcome in (FAIL, MISMATCHED) and body[1] and len(body) == BASIC_FAILURE_FIELDS and is_futile(body[0][0]):
        return (outcome, [*body, False])
    return said
