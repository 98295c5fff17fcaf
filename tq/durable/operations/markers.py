"""``patched``, ``history_size`` and ``Value.set``: calls that store a record for replays, but never wait."""

from typing import Any

from tq import limits
from tq.attempt import forks
from tq.attempt.programming_errors import misplaced_call_error
from tq.attempt.state import LAZY_INIT_LOCK
from tq.attempt.value_outbox import too_many_values, write_numbers
from tq.calls.identity import identify_value, to_bytes
from tq.durable.context import CURRENT, DurableContext
from tq.durable.history.rules import HistorySize, encode_reading
from tq.durable.history.values import SetCall
from tq.durable.operations.fingerprints import STEPS, get_secret, seal
from tq.durable.operations.keys import digest, occurrence_key
from tq.durable.operations.wrong_calls import refuse_in_thread
from tq.durable.replay.branches import PREVIOUS_STEP_KEY
from tq.durable.replay.sequencer import CHECK
from tq.durable.replay.step_log import StepLog
from tq.errors import InvalidRequest, InvalidState
from tq.model import step_record
from tq.model.value_record import ValueWrite
from tq.serialization.custom_codecs import encrypts
from tq.serialization.set_order import SetOrder, ordering_sets
from tq.util.running_task import CURRENT_STEP, unrecorded_clock

__all__ = ["HistorySize", "deprecate_patch", "history_size", "patched", "set_value"]


def patched(name: str) -> bool:
    """Return whether the current task should run the new code of a change that you deploy while tasks are unfinished.

    The result is False if the task had already passed this point in the function before you deployed the change.
    Otherwise, the result is True. tq stores the first result, and returns it for every later call with this name in the
    same task. Outside a worker, the result is always True. Do not ``await`` the call.

    Make the first call with a name before you start threads. The task pauses if another thread makes it, because tq
    could not tell whether an interrupted attempt had the new code.

    A durable task that has received True pauses if it is replayed by code that lacks the call. To retire the call,
    first replace it with ``deprecate_patch``.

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
    return _look_up_patch(name, is_deprecated=False)


def deprecate_patch(name: str) -> None:
    """Take the place of ``patched(name)`` once no unfinished task needs the old code, so that you can remove it later.

    Tasks that have received True from ``patched`` continue. Tasks that reach this call for the first time can be
    replayed by code with either call, or with neither. Remove the call once the former tasks have finished or continued
    as new. Do not ``await`` the call.

    Args:
        name: The name that was passed to ``patched``.

    Raises:
        InvalidRequest: ``name`` is not a non-empty string.
        InvalidState: The function was called inside a step.
    """
    _look_up_patch(name, is_deprecated=True)


def _look_up_patch(name: str, *, is_deprecated: bool) -> bool:
    if not isinstance(name, str) or not name or not name.isprintable():
        raise InvalidRequest.of("name", name, "must be a non-empty string of printable characters")
    step_log = step_log_for_marker(f"{'deprecate_patch' if is_deprecated else 'patched'}({name!r})")
    if step_log is None:
        return True
    if not (is_deprecated or name in step_log.patches or name in step_log.history.patches):
        reason = "a replay could not tell whether the thread had passed it. Call it before you start the thread."
        refuse_in_thread(CURRENT.get(), f"patched({name!r})", reason)
    with step_log.writer.lock:
        if not is_deprecated:
            _note_if_overtaken(step_log, name)
        # Stop the caller if this run of the task has already ended or is stopping.
        step_log.check_call()
        key = digest(b"patch\0", name.encode())
        step_log.look_up(key)  # This marks the patch's record as replayed, if there is one.
        # `patches` caches this run's results. `history.patches` has the names that returned True in earlier runs.
        if name not in step_log.patches:
            is_recorded = name in step_log.history.patches
            is_new = name in step_log.history.reached_patches or not step_log.has_earlier_run_passed
            step_log.patches[name] = is_recorded or is_new or _follows_new_step(step_log)
            if step_log.patches[name] and not is_recorded:
                _record_patch(step_log, key, name, is_required=step_log.is_checked and not is_deprecated)
        return step_log.patches[name]


def _follows_new_step(step_log: StepLog) -> bool:
    """Return whether this run was the first to end the caller's previous step, so that no other has got this far.

    If a failed attempt made the call in another branch, the retry check has already cached False.
    """
    key, attempt = PREVIOUS_STEP_KEY.get(), step_log.history.attempts[-1]
    entry = attempt.required.get(key) or attempt.reusable.get(key)
    is_new = entry is None or entry.step.kind in step_record.UNFINISHED_KINDS
    return bool(key) and is_new and step_log.is_checked and not step_log.is_rerun


def _note_if_overtaken(step_log: StepLog, name: str) -> None:
    """Store that no run has passed this call, if another branch has just suspended the task.

    The next run can make the call before that branch has replayed its records, and would otherwise receive False. The
    note is not the patch's record, because a replay need not get here: the caller may be in a ``finally`` block.
    """
    history = step_log.history
    if step_log.waits.suspension is None or step_log.is_closed or step_log.context.cancelled:
        return
    is_known = name in step_log.patches or name in history.patches or name in history.reached_patches
    if not is_known and not step_log.has_earlier_run_passed:
        history.reached_patches.add(name)
        step_log.append(step_record.encode_passed([]), continues=False, reached_patch=name)


def _record_patch(step_log: StepLog, key: bytes, name: str, *, is_required: bool) -> None:
    """Record that the task uses the new code, so that replays take the same path. This does not count as progress.

    A replay must match a PATCH record, or the task pauses. It can ignore a name in an otherwise empty record.
    """
    if is_required:
        step_log.append(step_record.encode_patch(key, name), continues=False)
    else:
        step_log.append(step_record.encode_passed([]), continues=False, patch=name)


def step_log_for_marker(call: str) -> StepLog | None:
    """Return the step log in which ``call`` stores its answer for replays, or None if no worker is running this code.

    Raises ``InvalidState`` inside a step.
    """
    context = CURRENT.get(None)
    if context is None or context.channel is None:
        return None
    if CURRENT_STEP.get() is not None:
        raise misplaced_call_error(
            f"cannot call `{call}` inside a step, because a replay does not run the step's body. Call it in the task "
            "function."
        )
    step_log = context.ensure_step_log()
    step_log.is_in_prelude = False
    return step_log


# ---- The size of the history -------------------------------------------------------------------------


def history_size() -> HistorySize:
    """Return the size of the current task's step history, to decide when to call ``continue_as_new``.

    Each call adds one record to the history, so that replays get the same result. Do not ``await`` the call.

    You can add the call to a loop while tasks are running it. It returns zeros in the iterations that a task had
    finished before, and the real size from then on. Outside a worker, it always returns zeros.

    Raises:
        InvalidState: The function was called inside a step.

    Example:
        ```python
        @app.durable_task
        def poll(cursor: int = 0) -> None:
            while history_size().percent_full < 10:
                cursor = fetch(cursor)
                sleep(60)
            poll.continue_as_new(cursor)
        ```
    """
    step_log = step_log_for_marker("history_size()")
    if step_log is None:
        return HistorySize()
    with step_log.writer.lock:
        step_log.check_call()
        # Counting calls per preceding step keeps the keys stable if a deploy adds a call elsewhere.
        previous_key = PREVIOUS_STEP_KEY.get()
        key = occurrence_key(digest(b"size\0", previous_key), step_log.size_call_counts[previous_key])
        step_log.size_call_counts[previous_key] += 1
        if key not in step_log.size_readings and not step_log.has_earlier_run_passed:
            step_log.size_readings[key] = step_log.size
            step_log.append_if_room(encode_reading(key, step_log.size))
        return step_log.size_readings.get(key, HistorySize())


# ---- Stored values -----------------------------------------------------------------------------------
# Sets a stored value of the running task. ``tq/durable/history/values.py`` has the rules for replays.


def set_value(context: DurableContext, name: str, value: Any, hint: Any, content_type: str, data: bytes) -> None:
    """Publish ``value``, which the task's codec has encoded as ``data``, unless the call is being replayed."""
    channel, step_log = context.channel, context.step_log and context.ensure_step_log()
    assert channel is not None
    if forks.is_forked():
        raise InvalidState(
            f"cannot set the value {name!r} from a process that a handler forked. Set it in the handler's own process."
        )
    _count_name(context, name)
    if step_log is not None and CURRENT_STEP.get() is None:
        if step_log.dismiss_if_class_loaded() or step_log.is_stopping or step_log.is_dry_run:
            step_log.has_refused_call = True
            return  # A `finally` block also runs when the task is suspended, which is not the block's real end.
        if step_log.is_durable:
            _record(step_log, name, _identify(name, value, hint, data), content_type, data)
            return
    elif step_log is not None:
        with step_log.writer.lock:
            step_log.ensure_values().note_step_write(name)
    channel.send(context, ValueWrite(next(write_numbers), name, content_type, data))


def _count_name(context: DurableContext, name: str) -> None:
    """Raise at the call if the attempt has too many names. Only the broker knows those of earlier attempts."""
    with LAZY_INIT_LOCK:
        state = context.side_state
        if name not in state.value_names:
            if len(state.value_names) == limits.TASK_VALUES_MAX:
                raise too_many_values(name, context.log_capture)
            state.value_names += (name,)


def _identify(name: str, value: Any, hint: Any, data: bytes) -> list[bytes]:
    """Return the hash of the call that all releases compute, followed by that with sorted sets if the value has any."""
    with ordering_sets(SetOrder.UNCHANGED) as ordering:
        key = _hash_call(name, value, hint, data)
    if not ordering.has_sets:
        return [key]
    with ordering_sets(SetOrder.SORTED), unrecorded_clock():
        return [key, digest(b"sorted\0", _hash_call(name, value, hint, data))]


def _hash_call(name: str, value: Any, hint: Any, data: bytes) -> bytes:
    """Return a hash of the call. It avoids the codec's output if possible, because a cipher's differs on every call."""
    try:
        content = to_bytes(identify_value(value, hint).reduced)
    except InvalidRequest:
        content = data
    return digest(b"set\0", name.encode(), b"\0", content)


def _record(step_log: StepLog, name: str, keys: list[bytes], content_type: str, data: bytes) -> None:
    context = step_log.context
    # The function only runs to check its code, or is unwinding from a run that a later one will replay.
    if CHECK.get() is not None or context.cancelled or step_log.is_closed or step_log.sequencer.is_stopped:
        return
    if encrypts(context.codec):
        keys = [seal(get_secret(step_log, STEPS, context.codec), key) for key in keys]
    is_main = step_log.is_main_branch()
    keys = keys if is_main else [digest(b"branch\0", key) for key in keys]
    with step_log.writer.lock:
        keys = [occurrence_key(key, step_log.count_call(key, None)) for key in keys]
        call = SetCall(keys[0], name, content_type, data, is_main, *keys[1:])
        step_log.ensure_values().on_call(call, is_replaying=step_log.sequencer.is_replaying)
