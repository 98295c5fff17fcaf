"""Logs the events that can surprise a task's author, but that a correct program can cause too."""

from typing import Final

from tq.attempt.logger import get_log, warn
from tq.attempt.state import AttemptState
from tq.durable.replay.step_errors import WAIT_IN_STEP_ADVICE
from tq.errors import RemoteError
from tq.model.views import AttemptError
from tq.util.warn_once import OnceLogger
from tq.verdicts import Fatal, RetryAfter, Snooze, deciding
lazy from tq.durable.errors.restore import MissingClass
lazy from tq.durable.history.rules import HistorySize

_FINAL_AFTER_READING: Final = OnceLogger()
_MISSING_CLASSES: Final = OnceLogger()


def warn_missing_class(path: str, missing: MissingClass) -> None:
    _MISSING_CLASSES.warn(
        path,
        "Step %s raised %s, a class that is created at run time or whose module is not imported. An `except` clause "
        "for that class cannot match the stored error. Catch %s instead, or handle the error inside the step.",
        missing.step,
        path.replace(":", "."),
        (*missing.bases, RemoteError)[0].__name__,
    )


def warn_snooze_after_final_error(context: AttemptState, name: str) -> None:
    hint = f"the task continued after this error, so replays raise it without calling the step. {WAIT_IN_STEP_ADVICE}"
    warn(context, "task snoozed because of a step's final error", step=name, hint=hint)


def warn_reading_ended_retries(context: AttemptState, name: str, failure: BaseException) -> None:
    """Warn that ``now()`` has made the error of the step or wait ``name`` final, and its handler raised ``failure``."""
    verdict = deciding(failure)
    # Evaluating `give_up_on` here would call the user's predicate twice, so only tq's own verdicts are certain then.
    may_retry = not isinstance(verdict, Fatal) and context.max_attempts > 1
    if isinstance(verdict, Snooze) or (may_retry and (context.give_up_on is None or isinstance(verdict, RetryAfter))):
        _FINAL_AFTER_READING.warn(
            (context.type, name, type(verdict).__name__),
            "tq: task %s called `now()` while handling an error of %s, and then raised %s. That error is now final, so "
            "later attempts receive it again instead of repeating the call. To repeat it, write `raise ... from error` "
            "with an exception other than `Snooze`, or raise `Retry.after(seconds)` inside a step that has `retry=`.",
            context.type,
            name,
            type(verdict).__name__,
        )


def warn_interrupted_branch(context: AttemptState, function: str) -> None:
    """Warn that suspending the task interrupts a coroutine or thread (a branch) that is still busy in ``function``."""
    hint = "the branch restarts only when the task resumes. Move its work into a step, and sleep with `tq.sleep`."
    warn(context, "suspension interrupted a branch that was not in a durable wait", function=function, hint=hint)


def warn_vanished_error(context: AttemptState, name: str) -> None:
    hint = (
        "the function was replayed before this step, and did not raise that error again. If the step is in `except`, "
        "it does not run. Move the code that raised the error, and any code that changes its cause, into a step."
    )
    warn(context, "error outside steps did not recur in a replay", step=name, hint=hint)


def warn_interrupted_step(context: AttemptState, name: str) -> None:
    hint = "it may have had an effect, and does not run again. If that effect must be reversed, use `@step(undo=...)`."
    warn(context, "step was unfinished when its task ended", step=name, hint=hint)


def warn_cut_off(context: AttemptState, name: str) -> None:
    """Warn that ``continue_as_new`` has interrupted the step, wait or function ``name`` in another branch."""
    hint = "the next run does not resume it. Let the task's branches finish before you call `continue_as_new()`."
    warn(context, "continue-as-new interrupted a branch", name=name, hint=hint)


def warn_late_signal(context: AttemptState, name: str) -> None:
    hint = "the next run does not receive it again. Finish the cleanup before you call `continue_as_new()`."
    warn(context, "signal was received after continue-as-new was called", name=name, hint=hint)


def warn_history_nearly_full(context: AttemptState, size: HistorySize) -> None:
    hint = (
        "the task fails when its history is full. Call `continue_as_new()` in long loops, guided by `history_size()`."
    )
    warn(context, "step history is nearly full", percent_full=size.percent_full, **size._asdict(), hint=hint)


def warn_cannot_suspend(context: AttemptState) -> None:
    """Warn that a waiting durable task keeps its slot, because it waits inside a timeout such as ``asyncio.timeout``.

    A suspended task resumes by replaying its function, which would restart that timeout.
    """
    get_log().warning(
        "task cannot be suspended inside an event loop timeout",
        id=context.id,
        type=context.type,
        hint="the task occupies its slot while it waits. Pass the timeout to the wait, as in `.aresult(timeout=...)`.",
    )


FAILED_TRY_EVENT: Final = "step failed and will be tried again"


def warn_shared_method(context: AttemptState, name: str) -> None:
    """Warn that a task calls the step method ``name`` without arguments on more than one object.

    Only their order tells such calls apart, so a replay could give one object the stored result of another.
    """
    get_log().warning(
        "step method is called on several objects without a key",
        id=context.id,
        type=context.type,
        step=name,
        hint="a replay that visits the objects in another order would swap their results. Use `step(key=...)`.",
    )


def warn_unreadable_value(context: AttemptState, name: str, error: Exception) -> None:
    """Log the codec's error for the signal or result ``name``, at which the task is pausing."""
    get_log().warning(
        "task pauses because a value cannot be decoded",
        id=context.id,
        type=context.type,
        value=name,
        error=f"{type(error).__qualname__}: {error}",
        hint="the value is kept, and the task is tried again automatically. `tq explain` shows the other options.",
    )


def warn_failed_try(context: AttemptState, name: str, tries: int, error: AttemptError, backoff_ms: int) -> None:
    """Log the error of a step that will be tried again, because the task function never sees that error."""
    get_log().warning(
        FAILED_TRY_EVENT,
        id=context.id,
        type=context.type,
        step=name,
        tries=tries,
        error=f"{error.type}: {error.message[:200]}",
        backoff_ms=backoff_ms,
    )


def warn_invalid_signal(context: AttemptState, name: str, error: str) -> None:
    get_log().warning(
        "signal was discarded because its value cannot be decoded",
        id=context.id,
        type=context.type,
        signal=name,
        error=error,
        hint="the task's step history has the value. Send the signal again with a value of the declared type.",
    )
