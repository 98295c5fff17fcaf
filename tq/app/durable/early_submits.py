"""Submissions that a task makes before it has a step log.

Most tasks never call a step, so such submissions are only noted in memory. The first step moves them into the step log.
The same path records a submission that was in flight while another branch called the first step.
"""

from __future__ import annotations

from typing import Any

from tq.app.durable.fingerprints import HistoryKeys, history_keys
from tq.app.durable.sorted_keys import choose_key
from tq.app.durable.step_keys import occurrence_key
from tq.app.durable.submit_outcomes import pack_duplicates
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.worker.attempts.state import EarlySubmission
from tq.worker.context import AttemptContext


def note_submission(context: AttemptContext, submission: EarlySubmission) -> None:
    """Note that the running task, which has no step history yet, has submitted tasks."""
    context.add_early_submission(submission)
    if context.step_log is not None:
        record_early_submissions(context)


def record_early_submissions(context: AttemptContext) -> None:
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
