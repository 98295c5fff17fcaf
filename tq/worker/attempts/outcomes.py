"""What became of an attempt, as it goes over the wire: ``(outcome, body)``.

Whatever a handler returns or raises becomes one here, within the bounds of the protocol: on the handler's own thread or
in its process, so that nothing which cannot be sent ever reaches the loop that sends. What does not fit is a failed
attempt that says so; for good, if another attempt would only make the same again.
"""

from __future__ import annotations

import math
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, NamedTuple

from tq import limits
from tq.errors import NOT_AGAIN, PayloadTooLarge, TqError
from tq.model.enums import COMPLETE, FAIL, FOLLOW, SNOOZE, WAIT
from tq.protocol import outcomes
from tq.protocol.outcomes import (
    CONTENT_TYPE_RULE,
    TRUNCATION_MARK,
    AttemptOutcome,
    build_error,
    build_failure,
    is_valid_content_type,
)
from tq.verdicts import Fatal, RetryAfter, Snooze, Stopped, Verdict, deciding

# Not on the wire:
STOPPED: Final = -1  # the handler was stopped by the worker, which knows what to say of it; with what it waited for
CRASHED: Final = -2  # its process is gone; said by letting the lease run out, as if the worker were gone
MISMATCHED: Final = -3  # as FAIL; but a worker with another version of the code may be able to run it

STOPPED_OUTCOME: Final[AttemptOutcome] = (STOPPED, None)

REPEATED_CHARS_MAX: Final = 1_000  # of a message, in the traceback that repeats it
INTERNAL_MODULES: Final = (
    "tq.worker.",
    "tq.app.",
    "tq.testing.",
    "tq.contrib.django.",
    "tq.contrib.opentelemetry",
    "tq.contrib.sentry",
)
"""Modules whose frames stand before the handler's."""
OUTCOME_REFUSED: Final = "OutcomeRefused"
RESULT_TOO_LARGE: Final = "ResultTooLarge"


class Result(NamedTuple):
    """What a handler may return instead of bytes: a result whose content type is its own."""

    content_type: str
    data: bytes


class Delegation(NamedTuple):
    """What a handler may return, too: a task or group that was submitted. The task
    ends when that does, with its result."""

    id: bytes
    to: str


# ---- what a handler did ------------------------------------------------------------------------------


def outcome_of_result(content_type: str, result: object) -> AttemptOutcome:
    """What a handler returned: bytes, a Result, or None for no result."""
    if result is None:
        return (COMPLETE, [content_type, b""])
    if isinstance(result, Delegation):
        return (FOLLOW, list(result))
    if result.__class__ is Result:
        content_type, result = result
        if not is_valid_content_type(content_type):
            text = f"the result has an invalid content type {content_type!r:.200}: {CONTENT_TYPE_RULE}"
            return build_failure("ValueError", text, "", permanent=True)
    if result.__class__ is not bytes:
        if not isinstance(result, (bytes, bytearray, memoryview)):
            kind = type(result).__name__
            hint = ". Define the handler with `async def` and await the coroutine." if kind == "coroutine" else ""
            text = f"a handler must return bytes or None, but this one returned {kind}{hint}"
            return build_failure("TypeError", text, "", permanent=True)
        try:
            result = bytes(result)
        except Exception as error:  # noqa: BLE001 - a view of what is gone, say
            text = f"cannot convert the handler's result to bytes: {error_message(error)}"
            return build_failure(error_type_name(type(error)), text, "", permanent=True)
    try:
        return outcomes.build_completion(content_type, result)
    except PayloadTooLarge as error:
        return build_failure(RESULT_TOO_LARGE, error.message, "", permanent=True)


def outcome_of_error(
    error: BaseException, gives_up: Callable[[BaseException], bool | str] | None = None
) -> AttemptOutcome:
    """What a handler raised. ``gives_up``: the handler's own word on whether no other attempt can succeed.

    The exception is users' code: its text, its traceback and its attributes may raise when they are looked at. Raises
    nothing but the order to stop, should it come just now.
    """
    try:
        return _classify_error(error, gives_up)
    except Stopped:
        raise
    except BaseException as second:  # noqa: BLE001 - the last resort, which can always be sent
        return build_failure(
            "Exception", f"the handler failed, and formatting its exception raised {type(second).__name__}", ""
        )


def _classify_error(error: BaseException, gives_up: Callable[[BaseException], bool | str] | None) -> AttemptOutcome:
    told = deciding(error)
    message = error_message(told)
    after_ms: int | None = None
    is_permanent = isinstance(told, Fatal)
    why: bool | str = "its handler raised Fatal" if type(told) is Fatal else ""
    if isinstance(told, (Snooze, RetryAfter)):
        after_ms = _delay_ms(told)
        if after_ms is None:
            message = f"{message} ({INVALID_DELAY_MESSAGE})"
        elif isinstance(told, Snooze):
            return (SNOOZE, after_ms)
    elif gives_up is not None and not isinstance(told, Verdict):
        try:
            why = gives_up(error)
            is_permanent = bool(why)
        except Stopped:
            raise
        except BaseException as second:  # noqa: BLE001 - users' code too; in doubt the task is tried again
            message += f" (checking whether to retry also raised {type(second).__name__}: {error_message(second)})"
    trace = _format_traceback(error)
    if len(message) > REPEATED_CHARS_MAX:
        trace = trace.replace(message, message[:REPEATED_CHARS_MAX] + TRUNCATION_MARK)
    if why and isinstance(why, str):
        trace = f"{trace.rstrip()}\n{NOT_AGAIN}{why}\n"
    said = build_failure(error_type_name(type(told)), message, trace, permanent=is_permanent, retry_after_ms=after_ms)
    return (MISMATCHED, said[1]) if isinstance(told, Fatal) and told.may_fit_elsewhere else said


SECONDS_MAX: Final = limits.DURATION_MS_MAX // 1000
INVALID_DELAY_MESSAGE: Final = (
    f"invalid delay: it must be between 0 and {SECONDS_MAX:,} seconds from now. To wait until a timestamp, pass "
    "`timestamp - time.time()`."
)


def _delay_ms(verdict: Snooze | RetryAfter) -> int | None:
    """None: there is no such time. Many have the clock in mind (``time.time() + 60``)."""
    try:
        seconds = float(verdict.seconds)
    except Exception:  # noqa: BLE001 - of a class of the user's, which has it elsewhere or nowhere
        return None
    if not math.isfinite(seconds) or not 0 <= seconds <= SECONDS_MAX:
        return None
    return round(seconds * 1000)


def is_futile(type_: str) -> bool:
    """Of the error of a permanent failure: tq saw that another attempt would fail in the same way, as with a result
    that cannot be kept. Nobody has said that it is over: with a mended function it may go on."""
    return type_ in (OUTCOME_REFUSED, RESULT_TOO_LARGE) or type_.startswith(("tq.app.", "tq.worker."))


def error_type_name(kind: type[BaseException]) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def error_message(error: object) -> str:
    try:
        return outcomes.replace_surrogates(str(error))
    except Stopped:
        raise
    except BaseException as second:  # noqa: BLE001 - still users' code: an exception whose __str__ raises
        return f"(message unavailable: str() raised {type(second).__name__})"


def _format_traceback(error: BaseException) -> str:
    try:
        return "".join(traceback.format_exception(type(error), error, _skip_internal_frames(error.__traceback__)))
    except Stopped:
        raise
    except BaseException as second:  # noqa: BLE001 - as ``shown``
        return f"(traceback unavailable: formatting it raised {type(second).__name__})"


def _skip_internal_frames(trace: TracebackType | None) -> TracebackType | None:
    """Without the first frames, which are ours and called the handler; all of them if there are no others."""
    at = trace
    while at is not None and str(at.tb_frame.f_globals.get("__name__", "")).startswith(INTERNAL_MODULES):
        at = at.tb_next
    return trace if at is None else at


# ---- what the worker says of it ----------------------------------------------------------------------


def outcome_of_crash(type_: str, message: str) -> AttemptOutcome:
    """The attempt ended as if the worker had been killed, and is a crash like that one."""
    return (CRASHED, build_error(type_, message, ""))


def replace_rejected_outcome(outcome: int, body: Any, error: TqError) -> AttemptOutcome | None:
    """What to say in place of an outcome that the broker refuses. None: nothing can be said; the lease runs out."""
    if outcome not in (COMPLETE, FAIL, SNOOZE, FOLLOW, WAIT) or (outcome == FAIL and body[0][0] == OUTCOME_REFUSED):
        return None
    # Of a result that cannot be taken another attempt would make the same; what the broker fails at may pass.
    is_permanent = (outcome == COMPLETE and error.fault == "caller") or (outcome == FAIL and bool(body[1]))
    text = f"the broker rejected the attempt's outcome: {error.message}"
    return build_failure(OUTCOME_REFUSED, text, "", permanent=is_permanent)
