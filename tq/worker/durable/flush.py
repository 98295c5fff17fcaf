"""How a function waits for its memory: a thread blocks, and hears the order to stop; a coroutine awaits."""

from __future__ import annotations

from typing import Final

from tq.model.enums import COMPLETE, FAIL, WAIT
from tq.protocol.outcomes import Said
from tq.verdicts import Stopped
from tq.worker.attempts.checkpoints import Wait, aget, event_here, get
from tq.worker.attempts.outcomes import ELSEWHERE, SAID_STOPPED, is_futile, raised
from tq.worker.durable.step_log import Memory
from tq.worker.durable.writer import Condition

PLAIN_FIELDS: Final = 3  # of a failure; one more says that it may be mended


def wait(memory: Memory, condition: Condition) -> None:
    if condition():
        return
    waits = memory.context.aside.waits
    one = Wait()
    waits.append(one)
    try:
        memory.rows.tell_when(condition, lambda: one.answer(None))
        one.wait()
    finally:
        waits.remove(one)


async def await_(memory: Memory, condition: Condition) -> None:
    if condition():
        return
    event, post = event_here()

    def then() -> None:
        try:
            post(event.set)
        except RuntimeError:  # the loop is over, and nobody waits any more
            return

    memory.rows.tell_when(condition, then)
    await event.wait()


def recall(memory: Memory) -> None:
    """Have all that the task remembers, before the function begins."""
    memory.open()
    while memory.cursor is not None:
        memory.page(*get(memory.context, memory.cursor, is_memory=True))


async def arecall(memory: Memory) -> None:
    memory.open()
    while memory.cursor is not None:
        memory.page(*await aget(memory.context, memory.cursor, is_memory=True))


def settle(memory: Memory) -> None:
    """Return when all is stored. Raises what prevents it."""
    wait(memory, memory.rows.is_stored)
    if memory.rows.failure is not None:
        raise memory.rows.failure


async def asettle(memory: Memory) -> None:
    await await_(memory, memory.rows.is_stored)
    if memory.rows.failure is not None:
        raise memory.rows.failure


def finish(memory: Memory, said: Said) -> Said:
    """The function has ended so. What becomes of the attempt: steps that it left running end and are stored first."""
    memory.close()
    wait(memory, memory.is_idle)
    if said[0] != COMPLETE or memory.waits.aside is not None:
        memory.note_passed()
    wait(memory, memory.rows.is_stored)
    return _outcome(memory, said)


async def afinish(memory: Memory, said: Said) -> Said:
    memory.close()
    await await_(memory, memory.is_idle)
    if said[0] != COMPLETE or memory.waits.aside is not None:
        memory.note_passed()
    await await_(memory, memory.rows.is_stored)
    return _outcome(memory, said)


def _outcome(memory: Memory, said: Said) -> Said:
    if memory.rows.failure is not None:
        said = SAID_STOPPED if isinstance(memory.rows.failure, Stopped) else raised(memory.rows.failure)
    elif memory.waits.aside is not None:
        return (WAIT, memory.waits.aside)
    outcome, body = said
    if outcome in (FAIL, ELSEWHERE) and body[1] and len(body) == PLAIN_FIELDS and is_futile(body[0][0]):
        return (outcome, [*body, False])
    return said
