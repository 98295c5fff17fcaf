"""What a function has submitted before it remembers anything: noted, and remembered with its first step. So is what was
on its way when another branch had that step."""

from __future__ import annotations

from tq.app.durable.step_keys import counted, submit_key, task_key
from tq.model import step_record
from tq.worker.context import Context, Noted


def note(context: Context, noted: Noted) -> None:
    context.has_submitted(noted)
    if context.memory is not None:
        remember_noted(context)


def remember_noted(context: Context) -> None:
    memory = context.remembering()
    for name, what, ids in context.take_submitted():
        key = what if isinstance(what, bytes) else submit_key([task_key(name, what[0])])
        memory.write(step_record.tasks(counted(key, memory.count(key, None)), name, ids))
