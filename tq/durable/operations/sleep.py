"""``sleep``, the durable timer."""

from collections.abc import Awaitable, Generator, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from tq.calls.effects import Effects, arun_effects, run_effects
from tq.durable.context import DurableContext
from tq.durable.operations.effects import async_sleep, flush_step_log
from tq.durable.operations.forgotten_work import require_await
from tq.durable.operations.keys import digest
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.refused_waits import context_for_wait
from tq.durable.operations.waits import Source, watch
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.step_record import Kind, StepRecord
from tq.runtime.frames import caller_frame
from tq.system import RealClock
from tq.util.event_loop import current_loop_library
from tq.util.interrupt_safe import Event


def sleep(until: float | timedelta | datetime) -> Awaitable[None]:
    """Pause the current task for a duration or until a given time. The timer survives crashes and restarts.

    Await the call in an ``async def`` function. In a ``def`` function, call it without ``await``.

    A sleep of more than five seconds suspends the task and frees its worker slot. When the timer fires, a worker
    replays the task function from the beginning, so put earlier side effects into steps. Outside a worker, this is an
    ordinary sleep.

    If you change the duration, a sleep that is in progress does not restart. The sleep ends at the later of two times:
    its original end, and its original start plus the new duration.

    Args:
        until: A number of seconds, a ``timedelta``, or a timezone-aware ``datetime`` at which to resume.

    Raises:
        InvalidRequest: ``until`` is not a valid duration, or is a ``datetime`` without a time zone.
        InvalidState: The function was called inside a step.

    Example:
        ```python
        @app.durable_task
        async def remind(to: str) -> None:
            await sleep(timedelta(days=3))
            await send_mail.task(to, "How is it going?")
        ```
    """
    for_ms, until_ms = parse_until(until)
    context = context_for_wait("call `sleep()`")
    if context is None:
        seconds = ((for_ms or 0) if until_ms is None else max(0, until_ms - RealClock().wall_ms())) / 1000
        if current_loop_library():
            return async_sleep(seconds)
        Event().wait(seconds)  # Nothing sets this event.
        return _CompletedAwaitable()
    if current_loop_library():
        coroutine = arun_effects(_sleep_durably(context, for_ms, until_ms))
        require_await(coroutine, "sleep", caller_frame())
        return coroutine
    run_effects(_sleep_durably(context, for_ms, until_ms))
    return _CompletedAwaitable()


def _sleep_durably(context: DurableContext, for_ms: int | None, until_ms: int | None) -> Effects[None]:
    """Sleep for ``for_ms`` or until ``until_ms``, unless the step history shows that this sleep has already ended.

    Its record is normally found by its duration and by the step before it. So that the task's code can change, a record
    that matches only one of the two is accepted too.
    """
    previous_key = DurableOperation.previous_key()
    operation = DurableOperation(
        context,
        "sleep",
        _sleep_key(for_ms, previous_key),
        # Matches a sleep that followed the same step, but had another duration.
        same_place=partial(_follows, previous_key),
        # Matches a sleep that had the same duration, but followed another step.
        same_call=lambda record: record.kind is Kind.SLEEP and record.for_ms == for_ms,
    )
    operation.returns_none = True
    is_recorded = yield from operation.begin()
    # A sleep stores no result, so a stored outcome is an error, which `replay` raises again. A sleep that ended
    # normally in an earlier run has only `has_ended` set, and returns immediately.
    if operation.has_outcome:
        operation.replay()
    elif not operation.has_ended:
        yield from operation.perform(_wait_for_timer(operation, for_ms, until_ms, is_recorded=is_recorded))


def _follows(previous_key: bytes, record: StepRecord) -> bool:
    """Return whether ``record`` is a sleep, of any duration, that came directly after the step with ``previous_key``.

    A replay uses this test to find a sleep's record after the duration in the task's code has changed.
    """
    if record.kind is not Kind.SLEEP:
        return False
    # A sleep's key is a hash of its duration and the previous step's key, so recomputing the key tests the predecessor.
    # The records of an `@app.durable_task` also name their predecessor directly, in `after`.
    return record.key == _sleep_key(record.for_ms, previous_key) or (
        bool(record.after) and record.after == previous_key
    )


def _wait_for_timer(
    operation: DurableOperation, for_ms: int | None, until_ms: int | None, *, is_recorded: bool
) -> Effects[None]:
    """Wait until the sleep's wake-up time. The task may be suspended meanwhile.

    ``is_recorded`` means that an earlier run started this sleep, and its record determines the wake-up time. Otherwise
    the sleep is recorded first.
    """
    step_log = operation.step_log
    if is_recorded:
        wake_ms = operation.ends_ms or 0
        # If the task's code now asks for a longer sleep, extend it. Do not extend it while the history has further
        # records to replay (`is_rerun`), because the task then already got past this sleep. Histories from release
        # 0.3.0 show the end of a sleep in no other way.
        if for_ms is not None and not step_log.is_rerun:
            wake_ms = max(wake_ms, operation.recorded_ms + for_ms)
    else:
        # Keep the task from being suspended while the record is being stored.
        with step_log.waits.working():
            operation.append(step_record.encode_sleep(operation.key, for_ms, until_ms))
            yield flush_step_log(step_log)
        # A duration counts from the broker's time at which the record was stored.
        wake_ms = step_log.stored_ms + (for_ms or 0) if until_ms is None else until_ms
    yield from wait_until(operation, wake_ms)


def wait_until(operation: DurableOperation, wake_ms: int, sources: Sequence[Source] = ()) -> Effects[None]:
    """Wait until the broker's clock reaches ``wake_ms`` or a source is ready, without recording anything.

    The task may be suspended meanwhile.
    """
    yield from watch(operation, sources, wake_ms, _do_nothing)


def _do_nothing(_winner: int | None) -> Effects[None]:
    """Do nothing. This is the callback that ``watch`` runs when a sleep ends, and a sleep has no value to return."""
    yield from ()


def parse_until(until: float | timedelta | datetime) -> tuple[int | None, int | None]:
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


def _sleep_key(for_ms: int | None, previous_key: bytes) -> bytes:
    """Return the step key of a sleep, which consists of its duration and the previous step's key.

    A wake-up time is left out, because the task may compute it from the current time, which differs in each replay.
    """
    return digest(b"sleep\0", str(for_ms).encode(), b"\0", previous_key)


class _CompletedAwaitable:
    """An awaitable that finishes immediately, so that a ``def`` function can ignore what ``sleep`` returns."""

    def __await__(self) -> Generator[Any]:
        # The unreachable `yield` makes this method a generator, as `await` requires.
        return
        yield
