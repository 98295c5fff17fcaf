"""Stops a task at a wait that it may not make, because a replay would repeat its effects or it would keep its slot.

A plain ``@app.task`` may call steps, but is stopped before a durable sleep or wait. If it has run a step, it pauses, so
that nothing is compensated, and it continues once it is declared durable. Otherwise it fails.

The broker tries a paused task again and again. Such a try calls a function that is not durable only if the code may
have changed.
"""

from collections import OrderedDict
from contextlib import suppress
from typing import Final, NoReturn

from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.client.models import TaskInfo
from tq.client.sync_client import Client
from tq.durable.context import CURRENT, DurableContext
from tq.errors import WaitTimeout
from tq.limits import NAME_CHARS_MAX
from tq.model import step_record
from tq.model.divergence import WAIT_REFUSAL, Cause, Divergence
from tq.util.running_task import CURRENT_STEP
from tq.util.units import Seconds, as_optional_seconds
from tq.verdicts import Fatal, Stopped
lazy from tq.attempt.programming_errors import misplaced_call_error
lazy from tq.durable.operations.pauses import pause_at
lazy from tq.durable.operations.submit_records import record_early_submissions
lazy from tq.durable.replay.call_sites import current_site
lazy from tq.durable.replay.step_log import StepLog

PAUSES_MAX: Final = 10_000  # For each task type. Beyond it, the pause that has gone longest without a try is forgotten.
_CAUSES_IN_CODE: Final = (
    Cause.BLOCKED,
    Cause.RESEMBLES,
    Cause.ERROR,
    Cause.CHANGED_VALUE,
)  # The others can end without a deploy.


class NotDurable(Fatal):
    """A plain task that has run no step has reached a durable sleep or wait."""

    __module__ = "tq.app.durable.plain_history"  # Task errors and step records store this path.


def context_for_wait(action: str) -> DurableContext | None:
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


def context_for_task_wait(action: str) -> DurableContext | None:
    """Like ``context_for_wait``, but pause the task if a step would wait for another task."""
    if CURRENT_STEP.get() is not None and (context := find_slot_holder()) is not None:
        refuse_wait(context, action)
    return context_for_wait(action)


def _check_may_wait(context: DurableContext, action: str) -> None:
    """Raise ``Stopped`` if the task may not wait. ``except Exception`` must not treat that as the wait's error."""
    step_log = context.ensure_step_log()
    if step_log.may_wait:
        return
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


# ---- Blocking waits ----------------------------------------------------------------------------------
# Stops a task that would block on an unfinished task, because it would keep a slot that the other task may need.
#
# A durable task is suspended instead (``await_tasks.py``), except inside a step. Any task may read the result
# of a finished task, poll with ``timeout=0``, or block deliberately in ``Client.wait``.
#
# Rejected alternative: freeing the slot of a blocked task. That admits the next such task, until the whole backlog
# holds threads and database connections.


_REMEDIES: Final = "Return a workflow instead, or wait in an `@app.durable_task`, outside any step."
_SELF_WAIT: Final = (
    "a task cannot wait for its own result, because it would never finish. This happens when a task submits with its "
    "own `unique` or `idempotency_key` value, which returns the running task. Use a different key."
)


class BlockingWait(Fatal):
    """A task would have blocked on an unfinished task."""

    __module__ = "tq.app.blocking_waits"  # Task errors and step records store this path.


def find_slot_holder(timeout: Seconds | None = None) -> DurableContext | None:
    """Return the context of the task that would keep its slot during a wait with this timeout, or None."""
    context = CURRENT.get(None)
    if context is None or context.channel is None or context.may_block:
        return None
    seconds = as_optional_seconds(timeout)
    # The client rejects an invalid timeout.
    return context if seconds is None or (isinstance(seconds, int | float) and seconds > 0) else None


def wait_for_task(app: AppInterface, id: bytes | str, timeout: Seconds | None) -> Effects[TaskInfo]:
    """Wait like ``Client.wait``, but stop a calling task instead of blocking it."""
    if (context := find_slot_holder(timeout)) is None:
        return (yield from client_call(app, Client.wait, id, timeout))
    with suppress(WaitTimeout):
        return (yield from client_call(app, Client.wait, id, 0))
    # A lagging node may have responded. The client's later reads are at least as recent as this one.
    info = yield from client_call(app, Client.get, id, parts=0, linearizable=True)
    with suppress(WaitTimeout):
        return (yield from client_call(app, Client.wait, id, 0))
    if info.id == context.id:
        _stop(context, _SELF_WAIT)
    refuse_wait(context, f"wait for the unfinished task {info.id}")


def refuse_wait(context: DurableContext, action: str, advice: str = _REMEDIES) -> NoReturn:
    """Stop a task that would keep its slot in order to perform ``action``."""
    if CURRENT_STEP.get() is not None and context.step_log is not None:
        action += " inside a step"
    elif advice is _REMEDIES and context.step_log is not None and context.step_log.is_durable:
        advice = "On an event loop, use `await handle.aresult()` or `async for`, which suspend the task."
    location = "" if (site := current_site()) is None else f" at {site}"
    reason = "it would keep a worker slot that the awaited task may need"
    _stop(context, f"task {context.type} cannot {action}{location}, because {reason}. {advice}")


def _stop(context: DurableContext, message: str) -> NoReturn:
    """Pause a task that may have run steps, so that nothing is compensated. Fail any other task permanently.

    ``Stopped`` keeps an ``except Exception`` block from treating the refusal as the awaited task's failure.
    """
    step_log, error = context.step_log, BlockingWait(message)
    if step_log is not None and (step_log.is_rerun or not step_log.is_in_prelude):
        # A try on a timer would repeat the effects that precede the wait, so the task waits for a deploy.
        pause_at(step_log, context.type, error, site=current_site(), is_bug=True)
        raise Stopped
    context.stop_with(error)
