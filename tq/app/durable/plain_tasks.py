"""Keeps tq from replaying a function that is not durable, because its effects outside steps would repeat.

A plain ``@app.task`` may call steps, but is stopped before a durable sleep or wait. If it has run a step, it pauses, so
that nothing is compensated, and it continues once it is declared durable. Otherwise it fails.

The broker tries a paused task again and again. Such a try calls a function that is not durable only if the code may
have changed.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NoReturn

from tq.app.blocking_waits import find_slot_holder, refuse_wait
from tq.app.durable.early_submits import record_early_submissions
from tq.app.wrong_calls import misplaced_call_error
from tq.limits import NAME_CHARS_MAX
from tq.model import step_record
from tq.model.divergence import WAIT_REFUSAL, Cause, Divergence
from tq.verdicts import Fatal, Stopped
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.durable.branches import CURRENT_STEP

if TYPE_CHECKING:
    from tq.worker.durable.step_log import StepLog

PAUSES_MAX: Final = 10_000  # For each task type. Beyond it, the pause that has gone longest without a try is forgotten.
_CAUSES_IN_CODE: Final = (
    Cause.BLOCKED,
    Cause.RESEMBLES,
    Cause.ERROR,
    Cause.CHANGED_VALUE,
)  # The others can end without a deploy.


class NotDurable(Fatal):
    """A plain task that has run no step has reached a durable sleep or wait."""


def context_for_wait(action: str) -> AttemptContext | None:
    """Return the context in which to record a wait, or None if no worker is running this code.

    Only a context that a worker created has a ``channel``. Raises ``InvalidState`` inside a step. ``action`` names the
    wait in that error's message. Stops a task that may not wait.
    """
    context = CURRENT.get(None)
    if CURRENT_STEP.get() is not None and context is not None and context.channel is not None:
        raise misplaced_call_error(
            f"cannot {action} inside a step, because a step cannot be suspended. Move the wait into the task function."
        )
    if context is None or context.channel is None:
        return None
    _check_may_wait(context, action)
    return context


def context_for_task_wait(action: str) -> AttemptContext | None:
    """Like ``context_for_wait``, but pause the task if a step would wait for another task."""
    if CURRENT_STEP.get() is not None and (context := find_slot_holder()) is not None:
        refuse_wait(context, action)
    return context_for_wait(action)


def _check_may_wait(context: AttemptContext, action: str) -> None:
    """Raise ``Stopped`` if the task may not wait. ``except Exception`` must not treat that as the wait's error."""
    step_log = context.ensure_step_log()
    if step_log.may_wait:
        return
    from tq.worker.durable.call_sites import current_site  # A process that only submits tasks does not need it.

    site = current_site()
    wait = action.removeprefix("call ").replace("`", "") + ("" if site is None else f" at {site}")
    with step_log.writer.lock:
        step_log.check_open()
        record_early_submissions(context)  # The task must not submit them again when it is durable.
        if step_log.is_in_prelude and not step_log.is_rerun:
            step_log.refused_wait = wait
            step_log.sequencer.stop()
            raise Stopped
        name = wait[:NAME_CHARS_MAX]
        step_log.append(step_record.encode_note(b"", name), continues=False, is_refused_wait=True)
        step_log.pause(Divergence(max(0, step_log.writer.next_unsent_number - 1), name, (), Cause.REFUSED_WAIT, 0))
    raise Stopped


class PlainRuns:
    """Starts and ends the runs of one function that is not durable. It remembers why this process has paused them."""

    def __init__(self) -> None:
        # Each pause with the length of the task's history, by the task's ID.
        self._pauses: OrderedDict[bytes, tuple[int, Divergence]] = OrderedDict()

    def begin(self, step_log: StepLog) -> None:
        """Raise ``Stopped`` if the task would only pause again, so that its function is not called."""
        history = step_log.history
        if not step_log.may_wait and history.refused_wait and history.refused_wait[0] not in history.skipped_rows:
            _stay_paused(step_log, Divergence(*history.refused_wait, (), Cause.REFUSED_WAIT, 0))
        length, divergence = self._pauses.pop(step_log.context.id_bytes, (0, None))
        if divergence is not None and step_log.was_paused and length == step_log.writer.next_number:
            _stay_paused(step_log, divergence)

    def end(self, step_log: StepLog) -> None:
        """Raise ``NotDurable`` if a wait has been refused, even if the function has caught the interrupt."""
        if step_log.refused_wait is not None:
            raise NotDurable(
                f"task {step_log.context.type} was stopped before `{step_log.refused_wait}`, because {WAIT_REFUSAL}. "
                "Then retry it. Instead of waiting for tasks, it can also return them as a workflow."
            )
        divergence = step_log.divergence
        if step_log.error_pause is not None and step_log.error_pause.is_bug:
            return  # The broker tries such a task again only after a deploy or a resolution.
        if divergence is not None and divergence.cause in _CAUSES_IN_CODE and not step_log.is_dry_run:
            self._pauses[step_log.context.id_bytes] = (step_log.writer.next_unsent_number, divergence)
            if len(self._pauses) > PAUSES_MAX:
                self._pauses.popitem(last=False)


def _stay_paused(step_log: StepLog, divergence: Divergence) -> NoReturn:
    with step_log.writer.lock:
        step_log.divergence = divergence
    raise Stopped
