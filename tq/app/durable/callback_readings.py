"""Replays histories in which 0.10.0 stored the readings of ``now()`` that middleware or another callback made."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tq.app.durable.step_keys import digest, occurrence_key
from tq.model.step_record import READING_NAME
from tq.util.event_loop import current_loop_library
from tq.worker.durable.branches import PREVIOUS_STEP_KEY
from tq.worker.durable.history import Entry

if TYPE_CHECKING:
    from tq.worker.durable.step_log import StepLog

_KEY_PREFIX: Final = READING_NAME.encode() + b"\0"


def skip_callback_readings(step_log: StepLog, operation: Entry) -> None:
    """Match the readings that were stored during an operation, so that later calls get the keys that they had then."""
    if (
        not step_log.history.has_old_readings or current_loop_library()
    ):  # On an event loop, such a call raised an error.
        return
    while True:
        first_key = digest(_KEY_PREFIX, PREVIOUS_STEP_KEY.get())
        key = occurrence_key(first_key, step_log.peek_call_count(first_key))
        reading = step_log.sequencer.matcher.unmatched.get(key)
        if reading is None or reading.position > operation.position:
            return
        if reading.step.ordinal <= operation.first_record.ordinal:
            return
        step_log.count_call(first_key, None)
        step_log.look_up(key)
        PREVIOUS_STEP_KEY.set(key)
