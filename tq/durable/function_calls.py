"""Calls the function of a task that has a step history, as often as one run needs.

Most runs call it once. These make further calls, which neither middleware nor the broker sees:

- **The retry check** comes first. A retry cannot hold new calls until all recorded calls have been made, because a
  retried step may own a semaphore that they need. The function is therefore replayed against each failed attempt whose
  results have not all been reused, until every record is matched. Changed code could otherwise repeat such a step.
- **Rehearsals** show whether a call belongs to a ``finally`` or ``with`` block (``replay/blocks.py``).
- A call is repeated if it has loaded the class of an error that it has already received as a ``RemoteError``.
- An unwinding task repeats a call that has ended with an error which an interrupted attempt was about to retry.
"""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from copy import copy
from functools import partial
from typing import Any, Final, cast

from tq.durable.context import CURRENT, DurableContext, is_last_attempt
from tq.durable.history.entries import AttemptHistory
from tq.durable.operations.continuation import ContinueAsNew
from tq.durable.operations.pauses import pause_instead_of_failing
from tq.durable.replay.blocks import REHEARSALS_MAX, Blocks, Findings
from tq.durable.replay.branches import enter_function
from tq.durable.replay.sequencer import CHECK
from tq.durable.replay.step_errors import is_failure
from tq.durable.replay.step_log import StepLog
from tq.durable.replay.warnings import warn_vanished_error
from tq.durable.retries import may_resume
from tq.util.event_loop import current_loop_task
from tq.verdicts import Fatal, Stopped, deciding, parts_of
lazy from tq.durable.replay.interrupter import Interrupter
lazy from tq.durable.replay.substitution import substituting
lazy from tq.durable.replay.supervisor import Supervisor

DISMISSAL_GRACE_S: Final = 0.05  # After this, a dismissed coroutine that has not received `Stopped` is cancelled.

Function = Callable[[Any], Any]
"""Calls the task's function with a context."""


def call_function(context: DurableContext, function: Function, give_up_on: Any) -> Any:
    """Return the result of a ``def`` task's function. Raises ``Stopped`` if the task is paused or has unwound."""
    run = _Run(context, function, give_up_on)
    while True:
        log = context.ensure_step_log()
        while (failed_attempt := run.begin_check(log)) is not None:
            copy_context().run(run.call, log, _Ending(), failed_attempt)
            log.writer.wait_until(log.is_idle)
            run.end_check(log)
        ending = _Ending()
        if not log.is_dismissed:
            run.call(log, ending)
        if run.is_decided(log, ending):
            return ending.unwrap()
        log.writer.wait_until(log.is_idle)
        log.write_notes()
        log.writer.flush()
        run.replace(log)


async def acall_function(context: DurableContext, function: Function, give_up_on: Any) -> Any:
    """Like ``call_function``, for an ``async def`` function."""
    run = _Run(context, function, give_up_on)
    run.findings.rehearse_alongside = run.rehearse_alongside
    while True:
        log = context.ensure_step_log()
        while (failed_attempt := run.begin_check(log)) is not None:
            await run.supervise(log, _Ending(), failed_attempt)
            await log.writer.await_until(log.is_idle)
            run.end_check(log)
        ending = _Ending()
        if log.is_rehearsal or log.is_unwinding:
            await run.supervise(log, ending)
        elif not log.is_dismissed:
            await run.await_directly(log, ending)
        if run.is_decided(log, ending):
            return ending.unwrap()
        await log.writer.await_until(log.is_idle)
        log.write_notes()
        await log.writer.aflush()
        run.replace(log)


class _Ending:
    """How one call of the function has ended."""

    value: Any = None
    error: BaseException | None = None
    cancellation: BaseException | None = None  # The exception that `error` has replaced.

    def unwrap(self) -> Any:
        if self.error is None:
            return self.value
        try:
            raise self.error
        finally:
            self.error = None  # A reference cycle would keep the function's locals alive until a garbage collection.


class _Run:
    """The calls of the function in one run."""

    def __init__(self, context: DurableContext, function: Function, give_up_on: Any) -> None:
        log = context.ensure_step_log()
        self.findings = Findings(self._may_resume)
        self._context = context
        self._function = function
        self._give_up_on = give_up_on
        self._variables = copy_context()
        self._is_dry_run = log.is_dry_run
        self._unchecked = log.history.attempts_to_check() if len(log.history.attempts) > 1 else []
        self._record_count = log.writer.next_number
        self._can_rehearse: bool | None = None  # Decided at the first error.
        self._has_replayed = False  # Whether the latest call that was no rehearsal has matched its whole history.

    # ---- One call ----

    def call(self, log: StepLog, ending: _Ending, failed_attempt: AttemptHistory | None = None) -> None:
        try:
            with self._enter(log, failed_attempt), log.entering():
                function = partial(self._function, log.context)
                ending.value = (
                    function() if log.unwinding is None or log.is_dry_run else Interrupter(log).call(function)
                )
        except BaseException as error:  # noqa: BLE001  # `unwrap` raises it, unless this call does not count.
            ending.error = error
        log.check_end(ending.error)
        if log.unwinding is not None:
            _end_unwinding(log, ending, is_from_cleanup=log.unwinding.is_cancelled)

    async def await_directly(self, log: StepLog, ending: _Ending) -> None:
        """Await the function in the attempt's own loop task, as all calls do that tq need not cancel."""
        task, cancellations = current_loop_task(), []

        def cancel() -> None:
            if log.on_dismiss is not None:
                cancellations.append(task.cancel())

        if hasattr(task, "uncancel"):  # On trio, `Stopped` always reaches the function.
            loop = task.get_loop()
            log.on_dismiss = lambda: loop.call_soon_threadsafe(loop.call_later, DISMISSAL_GRACE_S, cancel)
        try:
            with self._enter(log, None), log.entering():
                ending.value = await self._function(log.context)
        except BaseException as error:  # noqa: BLE001  # `unwrap` raises it, unless this call does not count.
            ending.error = error
        log.on_dismiss = None
        if cancellations:
            task.uncancel()
        log.check_end(ending.error)
        if log.is_dismissed and hasattr(task, "uncancel") and not task.cancelling():
            ending.error = None  # The attempt itself is not cancelled.

    async def supervise(self, log: StepLog, ending: _Ending, failed_attempt: AttemptHistory | None = None) -> None:
        """Await the function in a loop task of its own."""
        supervisor, was_cancelled = Supervisor(log), False

        async def run() -> None:
            nonlocal was_cancelled
            CURRENT.set(cast("DurableContext", log.context))
            try:
                with self._enter(log, failed_attempt), log.entering():
                    ending.value = await self._function(log.context)
            except BaseException as error:  # noqa: BLE001  # `unwrap` raises it, unless this call does not count.
                ending.error = error
            was_cancelled = log.unwinding is not None and log.unwinding.is_cancelled

        await supervisor.run(run, self._variables.copy())
        if not is_failure(ending.error) and supervisor.branch_errors:
            ending.error, was_cancelled = supervisor.branch_errors[0], True
        if ending.error is not None and not any(map(is_failure, parts_of(ending.error))):
            # The cancellation was meant for the function, and not for the attempt.
            ending.cancellation, ending.error = ending.error, Stopped()
        log.check_end(ending.error)
        if log.unwinding is not None:
            _end_unwinding(log, ending, is_from_cleanup=was_cancelled)

    def _enter(self, log: StepLog, failed_attempt: AttemptHistory | None) -> AbstractContextManager[None]:
        """Make the caller the function's own thread or coroutine, and return the block in which to call it."""
        enter_function()
        log.enter_function(log.rule)
        if failed_attempt is not None:
            CHECK.set(log.sequencer)
        elif log.is_durable and not self._is_dry_run:
            log.blocks = Blocks(log, self.findings, sys.exception())
            if log.blocks.probe is not None and log.blocks.probe.has_raised_target:
                return substituting(log.blocks.substitute_raised)
        return nullcontext()

    # ---- The retry check ----

    def begin_check(self, log: StepLog) -> AttemptHistory | None:
        """Prepare the log for the next failed attempt to check, and return that attempt."""
        if not self._unchecked or log.is_dismissed:
            return None
        log.begin_replay(self._unchecked[0])
        return self._unchecked[0]

    def end_check(self, log: StepLog) -> None:
        """Prepare for the next call. Raises ``Stopped`` if the task was paused, suspended or cancelled meanwhile."""
        if log.is_dismissed:
            return
        if log.is_stopping or log.context.cancelled:
            raise Stopped
        del self._unchecked[0]
        log.begin_replay()

    # ---- After a call ----

    def is_decided(self, log: StepLog, ending: _Ending) -> bool:
        """Return whether this call's ending is that of the attempt."""
        context = self._context
        if not (log.is_rehearsal or log.is_dismissed) or log.has_unwound:
            return True
        is_interrupted = context.cancelled or context.verdict is not None or log.writer.failure is not None
        if is_interrupted or not _is_own(ending.error):
            if ending.error is None or is_failure(ending.error):
                ending.error = Stopped()
            log.dismiss()
            return True
        if log.is_rehearsal and self._has_failed(log, ending):
            assert ending.error is not None
            log.is_rehearsal = log.is_dry_run = log.is_dismissed = False
            if self._has_replayed:  # An error outside the steps has cancelled other branches earlier than before.
                log.sequencer.matcher.unmatched.clear()
            log.check_end(ending.error)
            if _withdraw_earlier_errors(log, ending.error):
                _abandon(log)
                return False
            if isinstance(ending.error, Exception):
                pause_instead_of_failing(context, ending.error, self._give_up_on)
            if may_resume(context, log.errors.original_of(ending.error)):
                return True
            log.is_rehearsal = log.is_dry_run = True
            self.findings.give_up()
        _abandon(log)
        return False

    def _has_failed(self, log: StepLog, ending: _Ending) -> bool:
        """Conclude a rehearsal, and return whether it was a trial whose error has left the function."""
        self.findings.rehearsal_count += 1
        if log.blocks is None:  # It was stopped before its function began.
            self.findings.give_up()
        elif log.blocks.probe is not None:
            if log.blocks.has_missed_error and log.blocks.probe.call_name:
                warn_vanished_error(log.context, log.blocks.probe.call_name)
            log.blocks.end_probe()
        elif log.blocks.has_left_function(ending.error):
            return True
        else:
            log.blocks.end_trial()
        if self.findings.rehearsal_count >= REHEARSALS_MAX:
            self.findings.give_up()
        return False

    def replace(self, log: StepLog) -> None:
        """Give the attempt the step log for the function's next call."""
        context = self._context
        self._note_records(log)
        if not log.is_rehearsal:
            self._has_replayed = not log.sequencer.matcher.unmatched
        successor = log.create_successor(context, is_rehearsal=self.findings.needs_rehearsal)
        successor.is_dry_run |= self._is_dry_run
        successor.is_repeating = successor.is_rehearsal or log.is_rehearsal
        log.is_dry_run = True  # The branches that it has left behind must not append records.
        if self._unchecked:
            self._unchecked = successor.history.attempts_to_check()
        context.step_log, context.continue_request = successor, None

    def _note_records(self, log: StepLog) -> None:
        if self._record_count != log.writer.next_unsent_number:
            self._record_count, self.findings.rehearsal_count = log.writer.next_unsent_number, 0

    # ---- Rehearsals while steps are running ----

    async def rehearse_alongside(self) -> bool:
        """Rehearse with a copy of the context. Return whether a trial has ended with an error that may be retried."""
        live, findings = self._context.ensure_step_log(), self.findings
        self._note_records(live)
        findings.is_rehearsing, has_failed = True, False
        try:
            while findings.needs_rehearsal and not has_failed:
                context, ending = copy(self._context), _Ending()
                log = context.step_log = live.create_successor(context, is_rehearsal=True)
                log.is_repeating = log.is_alongside = True
                try:
                    await self.supervise(log, ending)
                    has_failed = self._has_failed(log, ending)
                finally:
                    _abandon(log)
                if has_failed and not self._may_resume(log.errors.original_of(cast("BaseException", ending.error))):
                    has_failed = False
                    findings.give_up()
        except BaseException:
            findings.probe, findings.undecided = None, set()  # Another branch may still need the answer.
            raise
        finally:
            findings.is_rehearsing = False
            live.writer.notify_waiters()
        return has_failed

    def _may_resume(self, error: BaseException | None) -> bool:
        context = self._context
        log = context.ensure_step_log()
        if self._can_rehearse is None:
            self._can_rehearse = log.can_afford_rehearsals
        if not self._can_rehearse:
            return False
        may_pause = log.rule.pause_on is not None or log.size.compensations > 0
        if error is None:
            return may_pause or not is_last_attempt(context)
        return (may_pause and not isinstance(deciding(error), Fatal)) or may_resume(context, error)


def _end_unwinding(log: StepLog, ending: _Ending, *, is_from_cleanup: bool) -> None:
    """Note that the task has unwound, unless its cleanup has failed or this call of the function does not count."""
    assert log.unwinding is not None
    is_error = ending.error is not None and any(map(is_failure, parts_of(ending.error)))
    was_called = log.context.codec is not None
    is_stopped = log.is_stopping or log.context.cancelled or log.writer.failure is not None
    if is_stopped or log.sequencer.is_verifying_code or not was_called:
        return
    if is_error and (is_from_cleanup or log.unwinding.has_failed):
        # A nursery raises the cancellation together with another branch's error. A trial must see only the error too.
        if isinstance(ending.error, BaseExceptionGroup):
            ending.error = ending.error.subgroup((Exception, SystemExit))
        return
    if log.is_rehearsal:
        return
    if ending.error is not None and _withdraw_earlier_errors(log, ending.error):
        return
    error = log.unwinding.find_swallowed_error() or log.unwinding.find_aborted_error(
        ending.cancellation or ending.error
    )
    if error is not None:
        ending.error = error
        return
    log.dismiss()
    log.has_unwound, ending.error = True, Stopped()


def _withdraw_earlier_errors(log: StepLog, error: BaseException) -> bool:
    """Finish the failure of the attempt that the task's ending has interrupted. Return whether there was one.

    That attempt has stored a step's error, but not that the step is to be retried. The step may be cleanup, so the
    function is called again without the error.
    """
    unwinding = log.unwinding
    if unwinding is None or unwinding.is_cancelled or unwinding.has_failed or log.is_dry_run or log.is_stopping:
        return False
    context = cast("DurableContext", log.context)
    if not (log.errors.unhandled_keys and log.errors.is_from_pending_step(error) and may_resume(context, error)):
        return False
    log.record_failed_attempt(is_last=False)
    log.dismiss()
    if log.blocks is not None:
        log.blocks.findings.undecided.clear()
    return True


def _is_own(error: BaseException | None) -> bool:
    """Return whether the function or tq has raised the error, and not something that stops the whole attempt."""
    return error is None or all(
        is_failure(part) or isinstance(part, Stopped | ContinueAsNew) for part in parts_of(error)
    )


def _abandon(log: StepLog) -> None:
    """Stop the branches that a call has left behind, without asyncio's report of the errors that end them."""
    log.close()
    for task in list(log.branches):
        if hasattr(task, "add_done_callback"):
            task.add_done_callback(lambda task: task.cancelled() or task.exception())
