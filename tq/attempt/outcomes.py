"""Converts what a handler returned or raised into the outcome that is sent to the broker.

The conversion runs in the handler's own thread or process and enforces the protocol's limits, so the worker's event
loop never receives an outcome that it cannot send. A value that cannot be sent becomes a failed attempt that explains
the problem. That failure is permanent if a retry would produce the same value.
"""

import math
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, NamedTuple

import attrs

from tq import limits
from tq.attempt.requests import Uses
from tq.errors import NOT_AGAIN, PayloadTooLarge, TqError
from tq.model.enums import COMPLETE, CONTINUE, FAIL, FOLLOW, LIMITED, SNOOZE, WAIT
from tq.model.named_limits import uses_to_wire
from tq.model.reports import FATAL_REASON, NO_RETRY_REASON_CHARS_MAX, FailureFacts, LimitedBody
from tq.observability.tracebacks import format_exception
from tq.protocol import outcomes
from tq.protocol.outcomes import (
    CONTENT_TYPE_RULE,
    TRUNCATION_MARK,
    AttemptOutcome,
    FailureBody,
    build_error,
    build_failure,
    is_valid_content_type,
    replace_surrogates,
)
from tq.util.credentials import mask_headers
from tq.verdicts import Fatal, RetryAfter, Snooze, Stopped, Verdict, deciding, keeps_backoff

# Outcome kinds that exist only inside the worker.
STOPPED: Final = -1  # The worker stopped the handler. The body may list child tasks to cancel.
CRASHED: Final = -2  # The child process died. The lease is left to expire, as if the worker had died.
MISMATCHED: Final = -3  # Like FAIL, but a worker with another version of the app may be able to run the task.
ITEMIZED: Final = -4  # A batch has returned. The body has ``[kind, body]`` for each item.

STOPPED_OUTCOME: Final = AttemptOutcome(STOPPED)

NEWER_CODE_WAIT_MS: Final = limits.DAY_MS
"""How long a task waits for a deploy to reach the workers. A MISMATCHED outcome has it in ``retry_after_ms``."""
REPEATED_CHARS_MAX: Final = 1_000  # How much of an error's message is repeated in its traceback.
INTERNAL_MODULES: Final = (
    "tq.worker.",
    "tq.app.",
    "tq.attempt.",
    "tq.calls.",
    "tq.durable.",
    "tq.serialization.",
    "tq.testing.",
    "tq.contrib.django.",
    "tq.contrib.opentelemetry",
    "tq.contrib.sentry",
)
"""Prefixes of tq's modules that call handlers. Their leading frames are removed from tracebacks."""
OUTCOME_REFUSED: Final = "OutcomeRefused"
RESULT_TOO_LARGE: Final = "ResultTooLarge"
GROUP_SIGNALLED: Final = "GroupSignalled"


PermanenceCheck = Callable[[BaseException], bool | str]
"""Decides whether a handler's exception is permanent. It returns True or a reason if so, and False otherwise."""


class Result(NamedTuple):
    """A handler's return value with its own content type, used instead of plain bytes."""

    content_type: str
    data: bytes


class Delegation(NamedTuple):
    """A handler's return value that names a submitted task or group. The task finishes with that one's result."""

    id: bytes
    to: str


class Continuation(NamedTuple):
    """A handler's return value that restarts the task with this payload and an empty step history."""

    content_type: str
    payload: bytes
    options: list[Any] | None = None  # The fields of `RunOptions`.


@attrs.define
class ContinueRequest:
    """The first call of ``continue_as_new`` in a run.

    Attributes:
        passed_ids: The IDs that occur in the new arguments.
        is_from_branch: Whether the caller was not the function's own thread or coroutine.
        earlier_errors: The step errors and cancellations that were pending at the time of the call.
        has_cancelled_function: Whether tq has cancelled the function's asyncio task because of the call.
        has_function_ended: Whether the task function has ended.
        cut_off_wait: The name of a durable wait in which a branch was cancelled while it was handling a signal.
        signals_held_until_ms: The worker's time until which signals are held back. The first such signal sets it.
    """

    continuation: Continuation
    passed_ids: set[bytes]
    is_from_branch: bool
    earlier_errors: set[object]
    has_cancelled_function: bool = False
    has_function_ended: bool = False
    cut_off_wait: str | None = None
    signals_held_until_ms: int | None = None


class ItemOutcomes(NamedTuple):
    """A batch handler's return value, with one outcome for each item of its context."""

    outcomes: list[AttemptOutcome]


class MiddlewareFailed(Exception):
    """The error of an attempt whose middleware raised in ``before`` or ``after``. ``__cause__`` is the original."""

    __module__ = "tq.worker.middleware"  # Task errors store this path.


class LimitsMissing(Snooze):
    """Returns a task to the broker before its function starts, to add the limits that it was submitted without."""

    def __init__(self, uses: Uses) -> None:
        super().__init__(0)
        self.args = (f"the task must first wait for its limits: {', '.join(use.name for use in uses)}",)
        self.uses = uses


class GroupSignalled(RetryAfter):
    """A signal has ended one of the attempt's programs, and either the task itself or an operator has sent it."""


class NeedsUpgrade(Snooze):
    """Postpones a task without counting the attempt. The worker logs the message, which says what to upgrade."""

    __module__ = "tq.worker.steps.writing"  # Task errors and step records store this path.

    def __init__(self, message: str, seconds: float) -> None:
        """Postpone the task by ``seconds``. ``message`` replaces the standard text of the base class, ``Snooze``."""
        super().__init__(seconds)
        self.args = (message,)


def cluster_too_old() -> NeedsUpgrade:
    """Return the exception that postpones a task after a broker has rejected a request as unsupported.

    The handshake cannot rule that out, because it does not wait for the versions of the other nodes.
    """
    return NeedsUpgrade(
        "this task needs a feature that not every broker node has confirmed. Start or upgrade every node. "
        "`tq cluster-status` shows which nodes are outdated.",
        seconds=60,
    )


# ---- results and exceptions of handlers ---------------------------------------------------------------


def outcome_of_result(content_type: str, result: object) -> AttemptOutcome:
    """Convert a handler's return value to the outcome that is sent to the broker.

    None, bytes and ``Result`` complete the task. A ``Delegation`` makes it finish with another task's result, and a
    ``Continuation`` restarts it. Any other value, or one that is too large, fails it permanently.
    """
    if result is None:
        return tuple.__new__(AttemptOutcome, (COMPLETE, [content_type, b""]))  # Faster than calling the class.
    if isinstance(result, Delegation):
        return AttemptOutcome(FOLLOW, list(result))
    if isinstance(result, Continuation):
        return AttemptOutcome(CONTINUE, [item for item in result if item is not None])
    if result.__class__ is ItemOutcomes:
        return AttemptOutcome(ITEMIZED, list(map(list, result.outcomes)))
    if result.__class__ is Result:
        content_type, result = result
        if not is_valid_content_type(content_type):
            message = f"the result has an invalid content type {content_type!r:.200}: {CONTENT_TYPE_RULE}"
            return build_failure("ValueError", message, "", permanent=True)
    if result.__class__ is not bytes:
        if not isinstance(result, (bytes, bytearray, memoryview)):
            type_name = type(result).__name__
            hint = ". Define the handler with `async def` and await the coroutine." if type_name == "coroutine" else ""
            message = f"a handler must return bytes or None, but this one returned {type_name}{hint}"
            return build_failure("TypeError", message, "", permanent=True)
        try:
            result = bytes(result)
        except Exception as error:  # noqa: BLE001  # For example, a released memoryview.
            message = f"cannot convert the handler's result to bytes: {error_message(error)}"
            return build_failure(error_type_name(type(error)), message, "", permanent=True)
    try:
        return outcomes.build_completion(content_type, result)
    except PayloadTooLarge as error:
        return build_failure(RESULT_TOO_LARGE, error.message, "", permanent=True)


def outcome_of_error(
    error: BaseException, give_up_on: Callable[[BaseException], bool | str] | None = None
) -> AttemptOutcome:
    """Return the outcome for a handler's exception. ``give_up_on`` decides whether the error is permanent.

    The exception is user code, so reading its message, traceback or attributes can raise. This function raises only
    ``Stopped``, if the handler is interrupted at this moment.
    """
    try:
        return _classify_error(error, give_up_on)
    except Stopped:
        raise
    except BaseException as nested_error:  # noqa: BLE001  # This fallback can always be sent.
        return build_failure(
            "Exception", f"the handler failed, and formatting its exception raised {type(nested_error).__name__}", ""
        )


def _is_fatal_of_application(error: BaseException) -> bool:
    """Return whether an error is a ``Fatal`` that does not belong to one of tq's own subclasses."""
    return type(error) is Fatal or (isinstance(error, Fatal) and not type(error).__module__.startswith("tq."))


def _classify_error(error: BaseException, give_up_on: Callable[[BaseException], bool | str] | None) -> AttemptOutcome:
    """Turn a handler's exception into a snooze or a failure. A reason from ``give_up_on`` ends the traceback.

    A failure is MISMATCHED instead of FAIL if a worker with another version of the app may be able to run the task.
    """
    # Of an exception group, one member determines the outcome.
    decisive = deciding(error)
    if isinstance(decisive, LimitsMissing):
        return AttemptOutcome(LIMITED, LimitedBody(uses_to_wire(decisive.uses)).encode())
    message = error_message(decisive)
    after_ms: int | None = None
    is_permanent = isinstance(decisive, Fatal)
    give_up_reason: bool | str = FATAL_REASON if _is_fatal_of_application(decisive) else ""
    if isinstance(decisive, (Snooze, RetryAfter)) and not keeps_backoff(decisive):
        after_ms = delay_ms_of(decisive)
        if after_ms is None:
            message = f"{message} ({INVALID_DELAY_MESSAGE})"
        elif isinstance(decisive, Snooze):
            return AttemptOutcome(SNOOZE, after_ms)
    # A `Verdict`, such as `Fatal`, already states whether to retry.
    elif give_up_on is not None and not isinstance(decisive, Verdict):
        try:
            give_up_reason = give_up_on(error)
            is_permanent = bool(give_up_reason)
        except Stopped:
            raise
        except BaseException as nested_error:  # noqa: BLE001  # ``give_up_on`` is user code. If it fails, the task is retried.
            message += (
                f" (checking whether to retry also raised {type(nested_error).__name__}: {error_message(nested_error)})"
            )
    trace = format_traceback(error)
    # The traceback repeats the message, so shorten a long message there.
    if len(message) > REPEATED_CHARS_MAX:
        trace = trace.replace(message, message[:REPEATED_CHARS_MAX] + TRUNCATION_MARK)
    facts = None
    if give_up_reason and isinstance(give_up_reason, str):
        trace = f"{trace.rstrip()}\n{NOT_AGAIN}{give_up_reason}\n"
        facts = FailureFacts(" ".join(replace_surrogates(give_up_reason[:NO_RETRY_REASON_CHARS_MAX]).splitlines()))
    if isinstance(decisive, Fatal) and decisive.needs_newer_code:
        after_ms = NEWER_CODE_WAIT_MS
    failure = FailureBody(
        build_error(error_type_name(type(decisive)), message, trace), is_permanent, after_ms, facts=facts
    )
    return AttemptOutcome(
        MISMATCHED if isinstance(decisive, Fatal) and decisive.may_fit_elsewhere else FAIL, failure.encode()
    )


SECONDS_MAX: Final = limits.DURATION_MS_MAX // 1000
INVALID_DELAY_MESSAGE: Final = (
    f"invalid delay: it must be between 0 and {SECONDS_MAX:,} seconds from now. To wait until a timestamp, pass "
    "`timestamp - time.time()`."
)


def delay_ms_of(verdict: Snooze | RetryAfter) -> int | None:
    """Return the delay that a handler requested by raising ``verdict``, in milliseconds, or None if it is invalid.

    The upper limit catches a common mistake: passing a point in time, such as ``time.time() + 60``, instead of a
    duration.
    """
    try:
        seconds = float(verdict.seconds)
    except Exception:  # noqa: BLE001  # A user's subclass may not have a usable ``seconds``.
        return None
    if not math.isfinite(seconds) or not 0 <= seconds <= SECONDS_MAX:
        return None
    return round(seconds * 1000)


def is_futile(type_: str) -> bool:
    """Return whether the error type name ``type_`` is one with which tq itself fails a task, rather than the
    application.

    An example is a result that is too large to store. An automatic retry would fail in the same way, so there is none.
    But unlike a failure that the application declared permanent, an operator may fix the function and then retry the
    task.
    """
    # Workers of all releases recognize these prefixes, so such classes in other packages set their `__module__`.
    return type_ in (OUTCOME_REFUSED, RESULT_TOO_LARGE) or type_.startswith(("tq.app.", "tq.worker."))


def error_type_name(error_type: type[BaseException]) -> str:
    """Return the name under which an exception class is reported: qualified by its module, unless it is built in."""
    return (
        error_type.__qualname__
        if error_type.__module__ == "builtins"
        else f"{error_type.__module__}.{error_type.__qualname__}"
    )


def error_message(error: object) -> str:
    """Return ``str(error)`` as valid UTF-8 with credential headers masked, or a placeholder if ``str`` raises."""
    try:
        return mask_headers(outcomes.replace_surrogates(str(error)))
    except Stopped:
        # The worker raises ``Stopped`` to interrupt the handler's thread, so it must propagate.
        raise
    except BaseException as nested_error:  # noqa: BLE001  # ``__str__`` is user code.
        return f"(message unavailable: str() raised {type(nested_error).__name__})"


def format_traceback(error: BaseException) -> str:
    """Format an exception's traceback without tq's leading frames, or return a placeholder if that fails."""
    try:
        lines = format_exception(error, _skip_internal_frames(error.__traceback__))
        return "".join(map(mask_headers, lines))
    except Stopped:
        # The worker raises ``Stopped`` to interrupt the handler's thread, so it must propagate.
        raise
    except BaseException as nested_error:  # noqa: BLE001  # Formatting calls user code.
        return f"(traceback unavailable: formatting it raised {type(nested_error).__name__})"


def _skip_internal_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback without tq's leading frames, or unchanged if it has no other frames."""
    entry = trace
    while entry is not None and str(entry.tb_frame.f_globals.get("__name__", "")).startswith(INTERNAL_MODULES):
        entry = entry.tb_next
    return trace if entry is None else entry


# ---- outcomes that the worker creates -----------------------------------------------------------------


def outcome_of_crash(type_: str, message: str) -> AttemptOutcome:
    """Return the outcome for a child process that died. It counts as a crash, like the death of a worker."""
    return AttemptOutcome(CRASHED, build_error(type_, message, ""))


def outcome_of_mismatch(type_: str, message: str, trace: str = "") -> AttemptOutcome:
    """Return the outcome for a handler that cannot start in a child process, probably because of a deploy in progress.

    The task is postponed without using an attempt. If the problem persists, the attempt fails with this error.
    """
    return build_failure(type_, message, trace)._replace(kind=MISMATCHED)


def replace_rejected_outcome(kind: int, body: Any, error: TqError) -> AttemptOutcome | None:
    """Return a failure to report after the broker has rejected an attempt's outcome, so that the user learns why.

    Return None if there is nothing more to report, in which case the task's lease is left to expire. That happens if
    the rejected outcome was already such a replacement. It also happens for kinds of outcome that the handler did not
    produce, such as a release.
    """
    if kind not in (COMPLETE, FAIL, SNOOZE, FOLLOW, CONTINUE, WAIT, LIMITED):
        return None
    # A retry would produce the same invalid result, whereas an error in the broker may be temporary.
    is_permanent = kind == COMPLETE and error.fault == "caller"
    if kind == FAIL:
        failure = FailureBody.decode(body)
        if failure.error.type == OUTCOME_REFUSED:
            return None
        is_permanent = bool(failure.is_permanent)
    message = f"the broker rejected the attempt's outcome: {error.message}"
    return build_failure(OUTCOME_REFUSED, message, "", permanent=is_permanent)
