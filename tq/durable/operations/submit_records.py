"""Records a task's submissions and their outcomes, including those that it makes before it has a step log.

Most tasks never call a step, so early submissions are only noted in memory. The first step moves them into the log.
The same path records a submission that was in flight while another branch called the first step.
"""

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any

from tq.attempt.state import EarlySubmission
from tq.calls.effects import Effect
from tq.client.models import Submitted
from tq.client.parent_task import FIND_ORIGIN, PARENT_TASK
from tq.durable.context import DurableContext
from tq.durable.operations.fingerprints import HistoryKeys, choose_key, history_keys
from tq.durable.operations.keys import occurrence_key
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.step_record import StepRecord


def note_submission(context: DurableContext, submission: EarlySubmission) -> None:
    """Note that the running task, which has no step history yet, has submitted tasks."""
    context.add_early_submission(submission)
    if context.step_log is not None:
        record_early_submissions(context)


def record_early_submissions(context: DurableContext) -> None:
    """Add the submissions that the task made before its first step to its step history, so that a replay skips them."""
    step_log = context.ensure_step_log()
    for name, fingerprint, outcomes in context.take_early_submissions():
        # The submission has already happened, so it is recorded even if no replay can recognize it.
        is_comparable = not isinstance(fingerprint.values, InvalidRequest)
        keys = history_keys(step_log, fingerprint) if is_comparable else HistoryKeys(fingerprint.encoded)
        key = occurrence_key(keys.key, step_log.count_call(keys.key, None))
        second_key, _old_keys = keys.number_fallbacks(step_log, key)
        extras: dict[str, Any] = {"second_key": second_key} if second_key else {}
        if keys.sorted is not None:
            extras["sorted_keys"] = choose_key(step_log, key, keys.sorted).sorted_keys
        record = step_record.encode_tasks(key, name, [item.raw_id for item in outcomes])
        step_log.append(record, duplicates=pack_duplicates(outcomes), **extras)


# ---- Whether each task was created or a duplicate ----------------------------------------------------


def pack_duplicates(outcomes: Sequence[Submitted]) -> bytes:
    """Return the ``duplicates`` field of the record that lists the IDs of these outcomes."""
    return bytes(item.outcome == "duplicate" for item in outcomes).rstrip(b"\0")


def read_outcomes(record: StepRecord) -> list[Submitted]:
    """Return the outcome for each ID in a submission's record. It is empty if an earlier release wrote the record."""
    if record.duplicates is None:
        return [Submitted(id, "", None) for id in record.ids]
    flags = record.duplicates.ljust(len(record.ids), b"\0")
    return [
        Submitted(id, "duplicate" if flag else "created", None) for id, flag in zip(record.ids, flags, strict=False)
    ]


# ---- The parent's name -------------------------------------------------------------------------------
# Performs a durable task's submissions and retries in its name (``tq/client/parent_task.py``).


def as_parent[T](context: DurableContext | None, effect: Effect[T]) -> Effect[T]:
    """Return an effect whose submissions name the task as their parent, if the task has a step history."""
    if context is None or context.step_log is None:
        return effect
    return _with_variable(PARENT_TASK, context.id_bytes, effect)


def retrying_children[T](context: DurableContext, effect: Effect[T]) -> Effect[T]:
    """Return an effect that retries on the task's behalf. A worker's API key suffices for the task's own children."""

    def find_origin(id: bytes) -> list[Any]:
        origin = context.ensure_step_log().waits.child_origins.find(context.id_bytes, id)
        return [context.id_bytes, context.fence, *(origin or (b"", 0))]

    return _with_variable(FIND_ORIGIN, find_origin, effect)


def _with_variable[V, T](variable: ContextVar[V], value: V, effect: Effect[T]) -> Effect[T]:
    def run() -> T:
        with variable.set(value):
            return effect.run()

    async def arun() -> T:
        with variable.set(value):
            return await effect.arun()

    return Effect(run, arun)
