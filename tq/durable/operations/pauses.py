"""Pauses a durable task at an error that matches its ``pause_on`` or shows a mistake, or at an unreadable value.

The error is not stored as an outcome, so the next try continues as it would after a crash. A pause must refer to a row
of the history, so each distinct error appends one note. A try that fails in the same way writes nothing, because any
record would reset the pause's backoff, and would eventually fill the history.
"""

import re
import sys
import traceback
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NoReturn

from tq.attempt.logger import warn
from tq.attempt.outcomes import error_message, format_traceback
from tq.attempt.programming_errors import is_programming_error, is_wrong_call
from tq.calls.definition import BadArguments, BadResult
from tq.calls.options import check_matchers, make_error_check, make_permanence_check
from tq.durable.context import CURRENT, DurableContext
from tq.durable.replay.step_errors import ErrorPause
from tq.durable.replay.warnings import warn_unreadable_value
from tq.model import step_record
from tq.model.divergence import Cause, Divergence
from tq.model.enums import RUN_HEADER
from tq.model.key_errors import is_key_conflict, is_key_mistake
from tq.verdicts import Fatal, Stopped, Verdict, parts_of
lazy from tq.durable.replay.call_sites import CallSite
lazy from tq.durable.replay.matching import Call
lazy from tq.durable.replay.step_log import StepLog

ERROR_EVENT: Final = "task pauses because of an error"
_LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages"})


class StepFailed(Fatal):
    """A step ran, but its result cannot be serialized."""

    __module__ = "tq.app.steps.call"  # Task errors and step records store this path.


def pause_if_matched(
    pause_on: Callable[[Exception], bool], step_log: StepLog, name: str, error: BaseException, step: Call | None
) -> bool:
    """Pause the task if the error of its function or step ``name`` matches ``pause_on``. Return whether it did."""
    if not isinstance(error, Exception):
        return False
    if _is_interrupted(step_log) or _is_stored(step_log, error) or not _matches(pause_on, error):
        return False
    return pause_at(step_log, name, error, step)


def pause_at(
    step_log: StepLog,
    name: str,
    error: Exception,
    step: Call | None = None,
    *,
    site: CallSite | None = None,
    is_bug: bool = False,
) -> bool:
    """Pause the task at an error of its function or call ``name``. Return False if the run has already ended.

    ``site`` replaces the location in the error's traceback. With ``is_bug``, the task is not tried again on a timer.
    """
    first_error = parts_of(error)[0]
    summary = type(first_error).__qualname__ + (_describe_site(first_error) if site is None else f" at {site}")
    message = error_message(first_error)
    # The preceding step tells the iterations of a loop apart. The step's own key would add a note with every try if its
    # arguments are not deterministic.
    identity = f"{'bug' if is_bug else 'error'} {name} {summary}".encode(errors="replace")
    key = blake2b(identity + (b"" if step is None else step.after), digest_size=step_record.KEY_BYTES).digest()
    extras = {} if step is None else {"paused_step": step.key, "after": step.after, "ordinal": step.ordinal}
    with step_log.writer.lock:
        if step_log.is_rehearsal:
            step_log.dismiss()
        if _is_interrupted(step_log):  # Another branch may have ended the run while the predicates were running.
            return False
        is_repeat = step_log.was_paused and key in step_log.history.unreadable_notes
        step_log.error_pause = ErrorPause(error, is_repeat, is_bug)
        detail = f"{summary}: {message.splitlines()[0]}" if message else summary
        # Arguments that an earlier run has accepted count as a record. The codec is set once they are decoded.
        is_undecodable = isinstance(error, Fatal) and step_log.context.codec is None
        unmatched = 0 if step is not None else max(len(step_log.sequencer.matcher.unmatched), int(is_undecodable))
        position = ensure_note(step_log, key, name, is_bug=is_bug, **extras)
        step_log.divergence = divergence = Divergence(position, name, (), Cause.ERROR, unmatched, detail)
        step_log.sequencer.stop()
    if not step_log.is_dry_run and not (step_log.can_hand_over and divergence.is_mismatch):
        hint = "deploy a fix. The task is tried again automatically."
        warn(step_log.context, ERROR_EVENT, name=name, hint=hint, exception=format_traceback(error).rstrip())
    return True


def _is_interrupted(step_log: StepLog) -> bool:
    is_stopped = step_log.context.cancelled or step_log.is_stopping or step_log.sequencer.is_stopped
    return is_stopped or step_log.writer.failure is not None


def _is_stored(step_log: StepLog, error: Exception) -> bool:
    """Return whether the error is a stored outcome, or was raised ``from`` one. A pause would replay it forever."""
    with step_log.writer.lock:
        stored = {id(pending.error) for pending in step_log.errors.pending}
        stored.update(id(failure.error) for failure in step_log.waits.failures)
        return step_log.errors.final_step_of(error) is not None or any(
            id(part) in stored or id(part.__cause__) in stored for part in parts_of(error)
        )


def _matches(pause_on: Callable[[Exception], bool], error: Exception) -> bool:
    try:
        return pause_on(error)
    except Exception as failure:  # noqa: BLE001  # A predicate has a bug too, and only a pause can be reversed.
        error.add_note(f"Checking whether to pause also raised {type(failure).__name__}: {error_message(failure)}")
        return True


def _describe_site(error: BaseException) -> str:
    """Return the innermost line of the application in the error's traceback, or else that of an installed package."""
    sites = [
        (re.split(r"[/\\]", frame.f_code.co_filename), line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in ("tq", *sys.stdlib_module_names)
    ]
    own_sites = [(path, line) for path, line in sites if _LIBRARY_DIRECTORIES.isdisjoint(path)]
    return "".join([f" at {path[-1]}:{line}" for path, line in (own_sites or sites)[-1:]])


# ---- Which errors pause a task -----------------------------------------------------------------------


def make_pause_check(pause_on: Any, give_up_on: Any) -> Callable[..., bool] | None:
    """Return a function that pauses the task at a matching error, or None. Raises ``ConfigError``."""
    matchers = check_matchers("pause_on", pause_on) or ()
    if TypeError in matchers:  # Python raises it for a wrong call of a plain function.
        matchers += (is_wrong_call,)
    matches, gives_up = make_error_check("pause_on", matchers), make_permanence_check(None, give_up_on)
    if matches is None:
        return None

    def pauses(error: Exception) -> bool:
        if isinstance(error, BadArguments):
            return _has_accepted_arguments()
        if isinstance(error, (BadResult, StepFailed)):  # A result does not fit its declared type.
            return True
        if any(isinstance(part, Verdict) for part in parts_of(error)):
            return False
        return not (gives_up and gives_up(error)) and matches(error)

    return partial(pause_if_matched, pauses)


def pause_instead_of_failing(context: DurableContext, error: Exception, give_up_on: Any) -> None:
    """Pause a task with a history if the error that has left its function would undo its work for a wrong reason."""
    step_log, parts = context.ensure_step_log(), parts_of(error)
    if isinstance(error, BadArguments):
        if _has_accepted_arguments():
            pause_at(step_log, context.type, error)
        return
    # A bad result is `Fatal` only because a retry cannot help.
    if any(isinstance(part, Verdict) and not isinstance(part, BadResult) for part in parts):
        return
    has_rejected_key = step_log.is_durable and any(is_key_conflict(part) or is_key_mistake(part) for part in parts)
    is_bug = step_log.size.compensations > 0 and any(
        isinstance(part, BadResult) or is_programming_error(part) for part in parts
    )
    gives_up = make_permanence_check(None, give_up_on)
    if (has_rejected_key or is_bug) and not (gives_up and gives_up(step_log.errors.original_of(error))):
        # An error of a step is already stored, so only a try that retries the step can get past it.
        is_from_step = any(pending.is_step and pending.error in parts for pending in step_log.errors.pending)
        pause_at(step_log, context.type, error, is_bug=is_from_step or not has_rejected_key)


def _has_accepted_arguments() -> bool:
    """Return whether the task's own code has decoded or written its arguments. Otherwise the caller is to blame."""
    context = CURRENT.get()
    return RUN_HEADER in context.headers or context.ensure_step_log().size.records > 0


# ---- Unreadable values -------------------------------------------------------------------------------
# Pauses a task whose worker cannot decode a signal, an awaited result or a stored outcome.
#
# A worker cannot tell a bad value from one that newer code has sent, or from an outage of a service that its codec
# needs. Discarding the value could lose it, and raising an error could send the function down a path that no other
# worker takes. A pause changes nothing, is tried again automatically, and is visible to operators.
#
# A pause must refer to a row of the history, so the first pause for a value appends a note. Resolving the pause with
# ``skip`` marks that note, which gives up the value and leaves the rows of the waiting call as they are.


def pause_unless_skipped(step_log: StepLog, key: bytes, name: str, error: Exception) -> None:
    """Pause the task at a signal or an awaited result, or return if an operator has chosen to skip that value.

    ``key`` identifies the value within the task, ``name`` is displayed, and ``error`` is the codec's exception.
    """
    if not is_skipped(step_log, key):
        _pause(step_log, Cause.UNREADABLE_INPUT, key, name, error)


def note_unreadable_input(step_log: StepLog, key: bytes, name: str, error: Exception) -> None:
    """Like ``pause_unless_skipped``, but only set ``step_log.divergence``, because other tasks share the handler."""
    if not is_skipped(step_log, key):
        with step_log.writer.lock:
            step_log.divergence = _describe_value(step_log, Cause.UNREADABLE_INPUT, key, name, error)
        warn_unreadable_value(step_log.context, name, error)


def is_skipped(step_log: StepLog, key: bytes) -> bool:
    """Return whether an operator has resolved the pause at a value with ``skip``."""
    return step_log.history.unreadable_notes.get(key) in step_log.history.skipped_rows


def pause_at_stored_outcome(step_log: StepLog, key: bytes, name: str, error: Exception) -> NoReturn:
    """Pause the task at an outcome in its history. Later steps may depend on that outcome, so it cannot be skipped."""
    _pause(step_log, Cause.UNREADABLE_RECORD, key, name, error)


def pause_at_changed_value(step_log: StepLog, key: bytes, name: str, problem: str) -> None:
    """Pause the task at a value that a replay cannot reproduce, or return if an operator has accepted that."""
    if is_skipped(step_log, key):
        return
    with step_log.writer.lock:
        step_log.check_open()
        step_log.pause(Divergence(ensure_note(step_log, key, name), name, (), Cause.CHANGED_VALUE, 0, problem))
    raise Stopped


def ensure_note(step_log: StepLog, key: bytes, name: str, *, is_bug: bool = False, **extras: Any) -> int:
    """Return the row that a pause refers to, and append it if necessary. The caller must hold the lock."""
    position = step_log.history.unreadable_notes.get(key)
    if position is None:
        encode = step_record.encode_bug_note if is_bug else step_record.encode_note
        step_log.append(encode(key, name), continues=False, is_unreadable=True, **extras)
        position = max(0, step_log.writer.next_unsent_number - 1)  # A dry run appends nothing.
    return position


def _pause(step_log: StepLog, cause: Cause, key: bytes, name: str, error: Exception) -> NoReturn:
    with step_log.writer.lock:
        step_log.check_open()
        step_log.pause(_describe_value(step_log, cause, key, name, error))
    if not step_log.is_dry_run:
        warn_unreadable_value(step_log.context, name, error)
    raise Stopped


def _describe_value(step_log: StepLog, cause: Cause, key: bytes, name: str, error: Exception) -> Divergence:
    # The error's message can quote a decrypted value, so only the worker's log has it.
    return Divergence(ensure_note(step_log, key, name), name, (), cause, detail=type(error).__qualname__)
