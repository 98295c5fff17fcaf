"""One batch of a durable task's step records on its way to the broker."""

import threading

from tq.attempt.requests import Row as Row
from tq.attempt.requests import WriteCallback as WriteCallback
from tq.attempt.state import AttemptState
from tq.model.step_record import KIND_OFFSET, Kind
from tq.util.interrupt_safe import Event, new_lock


def is_outcome(row: Row) -> bool:
    """Return whether a record ends an operation, so that another one's start record may follow it immediately."""
    record, _undo, _has_progressed = row
    return record[KIND_OFFSET] in (Kind.RESULT, Kind.TASKS)


class StepWrite:
    """Consecutive step records of one task on their way to the broker. ``number`` is the number of the first one."""

    def __init__(self, context: AttemptState, number: int, rows: list[Row], done: WriteCallback) -> None:
        self.context = context
        self.number = number
        self.rows = rows
        self.done = done
        self.has_grown = Event()
        self._lock = new_lock()
        self._is_sealed = False
        self._thread_id = threading.get_ident()

    @property
    def has_interrupted_writer(self) -> bool:
        """Whether another thread has just stored an operation's outcome, and may be about to start the next one."""
        return threading.get_ident() != self._thread_id and is_outcome(self.rows[-1])

    def add(self, row: Row) -> bool:
        """Add the next record unless ``seal`` has been called, and return whether it was added."""
        with self._lock:
            # The worker has already decided whether these records may be stored, and after which values.
            if self._is_sealed or self.context.may_be_partial or self.context.value_outbox is not None:
                return False
            self.rows.append(row)
            self.has_grown.set()
            return True

    def seal(self) -> list[Row]:
        """Return the records to send, and accept no further ones."""
        with self._lock:
            self._is_sealed = True
            return self.rows
