"""Submissions that a task makes before it has a step log.

Most tasks never call a step, so such submissions are only noted in memory. The first step moves them into the step log.
The same path records a submission that was in flight while another branch called the first step.
"""

from __future__ import annotations

from tq.app.durable.step_keys import occurrence_key, submit_key, task_key
from tq.model import step_record
from tq.worker.attempts.state import EarlySubmission
from tq.worker.context import Context


def note_submission(context: Context, submission: EarlySubmission) -> None:
    """Remember in memory that the running task, which has no step history yet, has submitted tasks.

    If the task later calls a step, the submission is added to its history, so that a replay does not repeat it. Another
    coroutine or thread may have called the first step while the submission was in flight. The submission is then
    recorded immediately.
    """
    # Despite its name, this method stores the submission.
    context.has_submitted(submission)
    if context.step_log is not None:
        record_early_submissions(context)


def record_early_submissions(context: Context) -> None:
    """Add the submissions that the task made before its first step to its step history, so that a replay skips them.

    The history identifies a submission by a hash (its key). Most tasks never call a step, so the hash may not have been
    computed yet. The payload is then kept in its place, in a 1-tuple, and is hashed now. Equal submissions are
    numbered, so that each gets a key of its own.
    """
    step_log = context.ensure_step_log()
    for name, key_or_payload, ids in context.take_early_submissions():
        key = key_or_payload if isinstance(key_or_payload, bytes) else submit_key([task_key(name, key_or_payload[0])])
        step_log.append(step_record.encode_tasks(occurrence_key(key, step_log.count_call(key, None)), name, ids))
