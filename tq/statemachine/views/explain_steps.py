"""The parts of a task's explanation that report trouble with its steps."""

from __future__ import annotations

from typing import Final

from tq.model import step_record
from tq.model.explain_facts import WireFacts
from tq.model.positions import ERROR_TRACEBACK
from tq.statemachine.durable import step_log
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.txn import ReadTxn

LAST_ROWS: Final = 3  # A run reports repeats as it ends, and the run that completes the task reports all of them.


def explain_repeats(txn: ReadTxn, task: Task, facts: WireFacts) -> str:
    """Return a clause that names the steps that may have run twice, or an empty string.

    A task that is not declared durable reruns a step if a replay does not match the stored result. The worker records
    that in one of the task's last step records.
    """
    count = step_log.count_records(txn, task)
    for number in reversed(range(max(0, count - LAST_ROWS), count)):
        # With no byte budget, the page has exactly one record.
        page, _cursor, _size = step_log.read_page(txn, task.id, keys.U32.pack(number), budget_bytes=0)
        [(_time_ms, row)] = page
        if names := step_record.repeated_steps(row):
            facts["repeated_steps"] = names
            return (
                f"; {', '.join(f'`{name}`' for name in names)} may have run again, because a replay did not match a "
                "stored result. Give the step a `key`, and use `@app.durable_task`, which pauses instead"
            )
    return ""


def explain_replayed_error(facts: WireFacts) -> str:
    """Return a clause for a task whose latest error was replayed from its step history, or an empty string.

    If the task function caught a step's error and continued, every retry raises that error again without calling the
    step.
    """
    error = facts["history"][-1]["error"] if facts["history"] else None
    if error is None or step_record.REPLAYED_ERROR not in error[ERROR_TRACEBACK]:
        return ""
    facts["is_error_replayed"] = True
    return (
        "; that error is recorded, because the task continued after it, so retries replay it without calling the step. "
        "Use `tq run-again` to rerun the task, and `@step(retry=...)` to retry the step"
    )
