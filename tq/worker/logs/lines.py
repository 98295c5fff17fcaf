"""Labels, counts and keeps the current task's log lines, whichever library has logged them."""

import contextvars
from collections.abc import Callable, Mapping
from typing import Any

from tq.attempt.log_capture import LogCapture
from tq.attempt.logger import get_log
from tq.attempt.outcomes import MISMATCHED
from tq.model.enums import FAIL
from tq.observability import log_state
from tq.protocol.outcomes import AttemptOutcome, FailureBody, attach_log
from tq.system import RealClock
from tq.worker.context import CURRENT, AttemptContext

_CLOCK = RealClock()


class _State:
    mirror: Callable[[int, str, int], None] | None = None


def mirror_to(write: Callable[[int, str, int], None]) -> None:
    """Copy each log line that is kept for a task's error to ``write``, so that the line survives a crash.

    ``write`` receives the attempt's fencing token, the line, and the number of lines that the rate limit has dropped
    and that were not reported yet.
    """
    _State.mirror = write


def current_task_fields() -> dict[str, str]:
    """Return the fields that identify the current task, if there is one."""
    context = CURRENT.get(None)
    return {} if context is None else task_fields(context)


def task_fields(context: AttemptContext) -> dict[str, str]:
    return {"id": context.id, "type": context.type}


def admit_line() -> bool:
    """Count a log line against the current task's log rate limit, and return whether the line may be written.

    Lines from outside a task are always written. If earlier lines were dropped, their number is logged before the next
    line that is allowed.
    """
    context = CURRENT.get(None)
    if context is None:
        return True
    is_admitted = _get_capture(context).admit(_CLOCK.wall_ms())
    if is_admitted:
        report_dropped_lines(context)
    return is_admitted


def capture_line(fields: Mapping[str, Any]) -> None:
    """Keep a log line among the current task's most recent ones, which are stored with its error if it fails.

    In a child process, the line is also copied to shared memory, where it survives a crash.
    """
    context = CURRENT.get(None)
    if context is None:
        return
    capture = _get_capture(context)
    line = capture.keep((context.channel or _CLOCK).wall_ms(), fields)
    if _State.mirror is not None:
        _State.mirror(context.fence, line, capture.dropped)


def admit_and_capture(fields: Mapping[str, Any]) -> bool:
    """Keep a log line among the current task's latest ones, and return whether its rate limit allows writing it."""
    is_admitted = admit_line()
    capture_line(fields)
    return is_admitted


def _get_capture(context: AttemptContext) -> LogCapture:
    capture = context.log_capture
    if capture is None:
        capture = context.side_state.log_capture = LogCapture()
    return capture


def with_last_lines(context: AttemptContext, outcome: AttemptOutcome) -> AttemptOutcome:
    """Return a finished attempt's outcome, with its most recent log lines attached to the error if it failed."""
    # Log any text that the task printed without a final newline.
    log_state.flush_printed()
    capture = context.log_capture
    if capture is None:
        return outcome
    report_dropped_lines(context)
    # MISMATCHED is a failure that a worker with another version of the app might not have.
    if outcome.kind in (FAIL, MISMATCHED):
        failure = FailureBody.decode(outcome.body)
        failure = failure._replace(error=attach_log(failure.error, capture.lines()))
        return AttemptOutcome(outcome.kind, failure.encode())
    return outcome


def report_dropped_lines(context: AttemptContext, count: int = 0) -> None:
    """Log how many of a task's log lines were dropped because it exceeded the log rate limit, if any were.

    If the task's child process has died, pass the number of lines that the child dropped as ``count``.
    """
    if context.log_capture is not None:
        count += context.log_capture.take_dropped()
    if count:
        # If the log level is "error", a warning would be invisible, so log an error instead.
        is_warning_hidden = "error" in log_state.current_settings()
        log = get_log().error if is_warning_hidden else get_log().warning
        # Log in an empty context, so that this line is not attributed to the task and dropped too.
        contextvars.Context().run(
            log, "task exceeded the log rate limit, lines dropped", **task_fields(context), left_out=count
        )
