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
    operation = DurableOperation(context, "sleep", _sleep_key(for_ms, until_ms))
    run_effects(_sleep_durably(operation, for_ms, until_ms))
    return _CompletedAwaitable()


async def _asleep_durably(context: Context, for_ms: int | None, until_ms: int | None) -> None:
    """Run a durable sleep in a coroutine. The step key is computed only when the sleep is awaited."""
    operation = DurableOperation(context, "sleep", _sleep_key(for_ms, until_ms))
    await arun_effects(_sleep_durably(operation, for_ms, until_ms))


def _sleep_durably(operation: DurableOperation, for_ms: int | None, until_ms: int | None) -> Effects[None]:
    """Record the sleep on the first run, then wait for its wake-up time. The task may be suspended meanwhile."""
    step_log = operation.step_log
    yield from record_seen_errors(operation)
    is_recorded = operation.find_record()
    if operation.has_outcome:  # A sleep has an outcome only if a timeout interrupted it.
        yield from replay_outcome(operation)
    if is_recorded:
        wake_ms = operation.ends_ms or 0
    else:
        step_log.append(step_record.encode_sleep(operation.key, for_ms, until_ms))
        yield flush_step_log(step_log)
        wake_ms = step_log.stored_ms + (for_ms or 0) if until_ms is None else until_ms
    with operation, step_log.waits.awaiting(ActiveWait({}, wake_ms, has_loop_timeout())):
        while (left_ms := wake_ms - step_log.log_ms) > 0:
            step_log.waits.suspend_if_idle()
            yield pause(step_log, min(left_ms, SUSPEND_POLL_MS) / 1000)


def _parse_until(until: float | timedelta | datetime) -> tuple[int | None, int | None]:
    """Convert the argument of ``sleep`` to ``(duration_ms, None)`` or ``(None, wake_up_time_ms)``."""
    if isinstance(until, datetime):
        if until.tzinfo is None:
            raise InvalidRequest.of("until", until, "must have a time zone, as in `datetime.now(UTC)`")
        return None, round(until.timestamp() * 1000)
    if isinstance(until, timedelta):
        until = until.total_seconds()
    if not isinstance(until, (int, float)) or not -1e9 < until < 1e9:
        raise InvalidRequest.of("seconds", until, "must be a number of seconds, a timedelta, or a datetime")
    # A negative duration is allowed, because a time remaining until some deadline can be negative in a replay.
    return max(0, round(until * 1000)), None


def _sleep_key(for_ms: int | None, until_ms: int | None) -> bytes:
    """Return the step key of a sleep, which consists of its duration and the previous step's key.

    A wake-up time is left out, because the task may compute it from the current time, which differs in each replay.
    """
    return digest(b"sleep\0", str(for_ms).encode(), b"\0", DurableOperation.previous_key())


class _CompletedAwaitable:
    """An awaitable that finishes immediately, so that a ``def`` function can ignore what ``sleep`` returns."""

    def __await__(self) -> Generator[Any, None, None]:
        return
        yield
