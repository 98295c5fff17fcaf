"""``sleep``, the durable timer."""

from __future__ import annotations

from collections.abc import Awaitable, Generator
from datetime import datetime, timedelta
from typing import Any

from tq.app.durable.context import (
    SUSPEND_POLL_MS,
    context_for_wait,
    has_loop_timeout,
    record_seen_errors,
    replay_outcome,
)
from tq.app.durable.effects import async_sleep, flush_step_log, pause
from tq.app.durable.step_call import DurableOperation
from tq.app.durable.step_keys import digest
from tq.app.effects import Effects, arun_effects, run_effects
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.system import RealClock
from tq.util.event_loop import current_loop_library
from tq.worker.context import Context
from tq.worker.durable.suspension import ActiveWait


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
    for_ms, until_ms = _parse_until(until)
    context = context_for_wait("call `sleep()`")
    if context is None:
        seconds = ((for_ms or 0) if until_ms is None else max(0, until_ms - RealClock().wall_ms())) / 1000
        if current_loop_library():
            return async_sleep(seconds)
        Context(bytes(16), "sleep", "", 1, 0, 0, None, {}).wait_cancelled(seconds)
        return _CompletedAwaitable()
    if current_loop_library():
        return _asleep_durably(context, for_ms, until_ms)
    one = DurableOperation(context, "sleep", _sleep_key(for_ms, until_ms))
    run_effects(_sleep_durably(one, for_ms, until_ms))
    return _CompletedAwaitable()


async def _asleep_durably(context: Context, for_ms: int | None, until_ms: int | None) -> None:
    one = DurableOperation(context, "sleep", _sleep_key(for_ms, until_ms))
    await arun_effects(_sleep_durably(one, for_ms, until_ms))


def _sleep_durably(one: DurableOperation, for_ms: int | None, until_ms: int | None) -> Effects[None]:
    memory = one.step_log
    yield from record_seen_errors(one)
    is_known = one.find_record()
    if one.has_outcome:  # only a time-out ends it before its time
        yield from replay_outcome(one)
    if is_known:
        ends_ms = one.ends_ms or 0
    else:
        memory.append(step_record.encode_sleep(one.key, for_ms, until_ms))
        yield flush_step_log(memory)
        ends_ms = memory.stored_ms + (for_ms or 0) if until_ms is None else until_ms
    with one, memory.waits.awaiting(ActiveWait({}, ends_ms, has_loop_timeout())):
        while (left_ms := ends_ms - memory.log_ms) > 0:
            memory.waits.suspend_if_idle()
            yield pause(memory, min(left_ms, SUSPEND_POLL_MS) / 1000)


def _parse_until(until: float | timedelta | datetime) -> tuple[int | None, int | None]:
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
    return digest(b"sleep\0", str(for_ms).encode(), b"\0", DurableOperation.previous_key())


class _CompletedAwaitable:
    def __await__(self) -> Generator[Any, None, None]:
        return
        yield
