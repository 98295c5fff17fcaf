"""``sleep``, the durable timer."""

from __future__ import annotations

from collections.abc import Awaitable, Generator
from datetime import datetime, timedelta
from typing import Any

from tq.app.durable.context import LOOK_MS, goes_on, has_timeout, passing, waiting_context
from tq.app.durable.effects import Acts, arun, nap, napping, run, settling
from tq.app.durable.step_call import Operation
from tq.app.durable.step_keys import digest
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.system import RealClock
from tq.util.event_loop import loop_here
from tq.worker.context import Context
from tq.worker.durable.suspension import Awaited


def sleep(until: float | timedelta | datetime) -> Awaitable[None]:
    """Pause the current task for a duration or until a given time. The timer survives crashes and restarts.

    Await the call in an ``async def`` function. In a ``def`` function, call it without ``await``.

    A sleep of more than a few seconds suspends the task and frees its worker slot. When the timer fires, a worker
    replays the task function from the beginning, so put earlier side effects into steps. Outside a worker, this is an
    ordinary sleep.

    Args:
        until: A number of seconds, a ``timedelta``, or a timezone-aware ``datetime`` at which to resume.

    Raises:
        InvalidRequest: ``until`` is not a valid duration, or is a ``datetime`` without a time zone.
        InvalidState: The function was called inside a step.

    Example:
        ```python
        @app.task
        async def remind(to: str) -> None:
            await sleep(timedelta(days=3))
            await send_mail.task(to, "How is it going?")
        ```
    """
    for_ms, until_ms = _time(until)
    context = waiting_context("call `sleep()`")
    if context is None:
        seconds = ((for_ms or 0) if until_ms is None else max(0, until_ms - RealClock().wall_ms())) / 1000
        if loop_here():
            return nap(seconds)
        Context(bytes(16), "sleep", "", 1, 0, 0, None, {}).wait_cancelled(seconds)
        return _Done()
    if loop_here():
        return _asleep(context, for_ms, until_ms)
    one = Operation(context, "sleep", _sleep_key(for_ms, until_ms))
    run(_sleeping(one, for_ms, until_ms))
    return _Done()


async def _asleep(context: Context, for_ms: int | None, until_ms: int | None) -> None:
    one = Operation(context, "sleep", _sleep_key(for_ms, until_ms))
    await arun(_sleeping(one, for_ms, until_ms))


def _sleeping(one: Operation, for_ms: int | None, until_ms: int | None) -> Acts[None]:
    memory = one.memory
    yield from goes_on(one)
    is_known = one.is_known()
    if one.has_ended:  # only a time-out ends it before its time
        yield from passing(one)
    if is_known:
        ends_ms = one.ends_ms or 0
    else:
        memory.write(step_record.sleep(one.key, for_ms, until_ms))
        yield settling(memory)
        ends_ms = memory.stored_ms + (for_ms or 0) if until_ms is None else until_ms
    with one, memory.waits.awaiting(Awaited({}, ends_ms, has_timeout())):
        while (left_ms := ends_ms - memory.log_ms) > 0:
            memory.waits.check_patience()
            yield napping(memory, min(left_ms, LOOK_MS) / 1000)


def _time(until: float | timedelta | datetime) -> tuple[int | None, int | None]:
    """(so long, until when) in ms. Raises InvalidRequest."""
    if isinstance(until, datetime):
        if until.tzinfo is None:
            raise InvalidRequest.of("until", until, "must have a time zone, as in `datetime.now(UTC)`")
        return None, round(until.timestamp() * 1000)
    if isinstance(until, timedelta):
        until = until.total_seconds()
    if not isinstance(until, (int, float)) or not -1e9 < until < 1e9:
        raise InvalidRequest.of("seconds", until, "must be a number of seconds, a timedelta, or a datetime")
    return max(0, round(until * 1000)), None  # what is left until a time may be over when the function runs again


def _sleep_key(for_ms: int | None, until_ms: int | None) -> bytes:
    """Also by the step before it. Not by a time, which may be reckoned from now."""
    return digest(b"sleep\0", str(for_ms).encode(), b"\0", Operation.before())


class _Done:
    def __await__(self) -> Generator[Any, None, None]:
        return
        yield
