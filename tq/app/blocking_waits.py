"""Stops a task that would block on an unfinished task, because it would keep a slot that the other task may need.

A durable task is suspended instead (``durable/await_tasks.py``), except inside a step. Any task may read the result of
a finished task, poll with ``timeout=0``, or block deliberately in ``Client.wait``.

Rejected alternative: freeing the slot of a blocked task. That admits the next such task, until the whole backlog holds
threads and database connections.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NoReturn

from tq.app.effects import Effects, client_call
from tq.app.interfaces import AppInterface
from tq.client.models import TaskInfo
from tq.client.sync_client import Client
from tq.errors import WaitTimeout
from tq.util.running_task import CURRENT_STEP
from tq.util.seconds import Seconds, as_optional_seconds
from tq.verdicts import Fatal, Stopped
from tq.worker.context import CURRENT, AttemptContext

_REMEDIES: Final = "Return a workflow instead, or wait in an `@app.durable_task`, outside any step."
_SELF_WAIT: Final = (
    "a task cannot wait for its own result, because it would never finish. This happens when a task submits with its "
    "own `unique` or `idempotency_key` value, which returns the running task. Use a different key."
)


class BlockingWait(Fatal):
    """A task would have blocked on an unfinished task."""


def find_slot_holder(timeout: Seconds | None = None) -> AttemptContext | None:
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


def refuse_wait(context: AttemptContext, action: str, advice: str = _REMEDIES) -> NoReturn:
    """Stop a task that would keep its slot in order to perform ``action``."""
    from tq.worker.durable.call_sites import current_site  # A process that only submits tasks does not need it.

    if CURRENT_STEP.get() is not None and context.step_log is not None:
        action += " inside a step"
    elif advice is _REMEDIES and context.step_log is not None and context.step_log.is_durable:
        advice = "On an event loop, use `await handle.aresult()` or `async for`, which suspend the task."
    location = "" if (site := current_site()) is None else f" at {site}"
    reason = "it would keep a worker slot that the awaited task may need"
    _stop(context, f"task {context.type} cannot {action}{location}, because {reason}. {advice}")


def _stop(context: AttemptContext, message: str) -> NoReturn:
    """Pause a task that may have run steps, so that nothing is compensated. Fail any other task permanently.

    ``Stopped`` keeps an ``except Exception`` block from treating the refusal as the awaited task's failure.
    """
    from tq.worker.durable.call_sites import current_site
    from tq.worker.durable.error_pause import pause_at

    step_log, error = context.step_log, BlockingWait(message)
    if step_log is not None and (step_log.is_rerun or not step_log.is_in_prelude):
        # A try on a timer would repeat the effects that precede the wait, so the task waits for a deploy.
        pause_at(step_log, context.type, error, site=current_site(), is_bug=True)
        raise Stopped
    context.stop_with(error)
