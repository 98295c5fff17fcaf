"""``history_size``, with which a long loop decides when to continue as new."""

from __future__ import annotations

from tq.app.durable.context import step_log_for_marker
from tq.app.durable.step_keys import digest, occurrence_key
from tq.worker.durable.branches import PREVIOUS_STEP_KEY
from tq.worker.durable.history_size import HistorySize, encode_reading

__all__ = ["HistorySize", "history_size"]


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
        step_log.check_open()
        # Counting calls per preceding step keeps the keys stable if a deploy adds a call elsewhere.
        previous_key = PREVIOUS_STEP_KEY.get()
        key = occurrence_key(digest(b"size\0", previous_key), step_log.size_call_counts[previous_key])
        step_log.size_call_counts[previous_key] += 1
        if key not in step_log.size_readings and not step_log.has_earlier_run_passed:
            step_log.size_readings[key] = step_log.size
            step_log.append_if_room(encode_reading(key, step_log.size))
        return step_log.size_readings.get(key, HistorySize())
