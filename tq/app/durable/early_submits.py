"""What a function has submitted before it remembers anything: noted, and remembered with its first step. So is what was
on its way when another branch had that step."""

from __future__ import annotations

from tq.app.durable.step_keys import occurrence_key, submit_key, task_key
from tq.model import step_record
from tq.worker.context import Context, EarlySubmission


def note_submission(context: Context, noted: EarlySubmission) -> None:
    context.has_submitted(noted)
    if context.memory is not None:
        record_early_submissions(context)


def record_early_submissions(context: Context) -> None:
    memory = context.remembering()
    for name, what, ids in context.take_submitted():
        key = what if isinstance(what, bytes) else submit_key([task_key(name, what[0])])
        memory.append(step_record.encode_tasks(occurrence_key(key, memory.count_call(key, None)), name, ids))
