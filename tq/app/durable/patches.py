"""``patched``, which lets a task's code change while earlier tasks are unfinished."""

from __future__ import annotations

from tq.app.durable.step_keys import digest
from tq.errors import InvalidRequest, InvalidState
from tq.model import step_record
from tq.worker.context import CURRENT
from tq.worker.durable.branches import CURRENT_STEP
from tq.worker.durable.step_log import StepLog


def patched(name: str) -> bool:
    """Return whether the current task should run the new code of a change that you deploy while tasks are unfinished.

    The result is False if the task had already passed this point in the function before you deployed the change.
    Otherwise, the result is True. tq stores the first result, and returns it for every later call with this name in the
    same task. Outside a worker, the result is always True. Do not ``await`` the call.

    Keep the call in your code until the tasks that reached it have finished. A durable task that has received True
    pauses if it is replayed by code that lacks the call.

    Args:
        name: Identifies the change within the task.

    Raises:
        InvalidRequest: ``name`` is not a non-empty string.
        InvalidState: The function was called inside a step.

    Example:
        ```python
        @app.durable_task
        def sell(order: str) -> None:
            if patched("add-fraud-check"):
                check_fraud(order)
            charge(order)
        ```
    """
    if not isinstance(name, str) or not name or not name.isprintable():
        raise InvalidRequest.of("name", name, "must be a non-empty string of printable characters")
    context = CURRENT.get(None)
    if context is None or context.channel is None:  # No worker is running this code.
        return True
    if CURRENT_STEP.get() is not None:
        raise InvalidState(
            f"cannot call `patched({name!r})` inside a step, because a replay does not run the step's body. Call it "
            "in the task function. You can change a step's body without a patch."
        )
    step_log = context.ensure_step_log()
    with step_log.writer.lock:
        # Stop the caller if this run of the task has already ended or is stopping.
        step_log.check_open()
        key = digest(b"patch\0", name.encode())
        step_log.look_up(key)  # This marks the patch's record as replayed, if there is one.
        # `patches` caches this run's results. `history.patches` has the names that returned True in earlier runs.
        if name not in step_log.patches:
            step_log.patches[name] = name in step_log.history.patches or _decide_new_patch(step_log, key, name)
        return step_log.patches[name]


def _decide_new_patch(step_log: StepLog, key: bytes, name: str) -> bool:
    """Return whether the task should run the new code at a ``patched(name)`` call that its step history does not
    mention.

    The task must stay on the old code if an earlier run has already passed this point. That is the case while recorded
    steps are still being replayed, and while a failed attempt has completed steps that this run has not reused yet.

    A result of True is recorded, so that replays take the same path. A plain ``@app.task`` stores the patch's name in
    an otherwise empty record. The record does not count as progress (``continues=False``), so it does not reset the
    attempt count.
    """
    failed_attempt_entries = step_log.sequencer.matcher.unused_reusable.values()
    if step_log.is_rerun or any(entry.has_completed_work for entry in failed_attempt_entries):
        return False
    # The task is an `@app.durable_task`, whose history has a record type for patches.
    if step_log.is_durable:
        step_log.append(step_record.encode_patch(key, name), continues=False)
    else:
        step_log.append(step_record.encode_passed([]), continues=False, patch=name)
    return True
