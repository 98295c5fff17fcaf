"""The effects that durable tasks need besides client calls: flushing the step log, sleeping and yielding."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

lazy import anyio

from tq.calls.effects import Effect
from tq.durable.replay.step_log import StepLog
from tq.errors import TqError
from tq.util.event_loop import current_loop_library


def flush_step_log(step_log: StepLog) -> Effect[Any]:
    """Return an effect that waits until the cluster has stored all appended step records."""
    return Effect(step_log.writer.flush, step_log.writer.aflush)


def pause(step_log: StepLog, seconds: float) -> Effect[Any]:
    """Return an effect that sleeps for ``seconds``, or until the task is cancelled."""
    return Alarm().sleep(step_log, seconds)


def despite_cancellation(effect: Effect[Any], timeout_s: float) -> Effect[Any]:
    """Return an effect that runs ``effect`` in a cancelled coroutine. Its result is None after a timeout or an error.

    The caller is about to raise the cancellation, which a request's error must not replace.
    """

    async def shielded() -> Any:

        with suppress(TqError), anyio.move_on_after(timeout_s, shield=True):
            return await effect.arun()
        return None

    return Effect(effect.run, shielded)


class Alarm:
    """An interruptible sleep, which other coroutines on the same event loop can end early."""

    def __init__(self) -> None:
        self._event: Any = None

    def ring(self) -> None:
        """End the current sleep. Without one, this does nothing."""
        if self._event is not None:
            self._event.set()

    def sleep(self, step_log: StepLog, seconds: float | None) -> Effect[Any]:
        """Return an effect that sleeps for ``seconds``. An effect has a blocking form and an async form.

        In a coroutine, ``ring`` ends the sleep early, and None means no time limit. In a thread, only the task's
        cancellation ends it early, and None means no sleep at all.
        """
        side_state = step_log.context.side_state
        block = partial(side_state.virtual_sleep or step_log.context.wait_cancelled, seconds or 0)
        if seconds and side_state.has_virtual_clock:
            return Effect(block, partial(self._advance_clock, block))
        return Effect(block, partial(self._sleep_async, seconds))

    async def _advance_clock(self, block: Callable[[], object]) -> None:
        """Sleep in a simulation, on an event loop that a ``def`` task has started, whose timers use real time."""
        self._event = sys.modules[current_loop_library() or "asyncio"].Event()
        await yield_to_loop()
        if not self._event.is_set():
            block()

    async def _sleep_async(self, seconds: float | None) -> None:
        """Sleep on trio or asyncio until ``ring`` is called or ``seconds`` elapse. None means no time limit."""
        library: Any = sys.modules[current_loop_library() or "asyncio"]
        event = self._event = library.Event()
        if seconds is None:
            await event.wait()
        elif current_loop_library() == "trio":
            with library.move_on_after(seconds):
                await event.wait()
        else:
            timer = library.get_running_loop().call_later(seconds, event.set)
            try:
                await event.wait()
            finally:
                timer.cancel()


# ---- Primitives for trio and asyncio -----------------------------------------------------------------


async def async_sleep(seconds: float) -> None:
    """Sleep on whichever event loop is running."""
    library: Any = sys.modules[current_loop_library() or "asyncio"]
    await library.sleep(seconds)


async def yield_to_loop() -> None:
    """Give the event loop one turn, so that it can deliver a pending cancellation."""
    if current_loop_library() == "trio":
        await sys.modules["trio"].lowlevel.checkpoint()
    else:
        await sys.modules["asyncio"].sleep(0)


YIELD_TO_LOOP: Final = Effect(lambda: None, yield_to_loop)
