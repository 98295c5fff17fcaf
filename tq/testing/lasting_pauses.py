"""Finds the paused tasks that a test should stop waiting for.

A paused task is tried again indefinitely, and a try can succeed if another worker runs it or if a slow branch gets more
time. A pause is *lasting* once enough time has passed for a whole cycle of tries, including the most patient one.
"""

from typing import Final

from tq.client.ids import to_text
from tq.durable.replay.step_log import PATIENT_TRY_INTERVAL
from tq.model.enums import State
from tq.statemachine.commands import Timer
from tq.statemachine.durable import pause_record
from tq.statemachine.durable.pause import BACKOFF_MS_MAX
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks.task import state_of
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

LASTING_PAUSE_MS: Final = (PATIENT_TRY_INTERVAL + 2) * BACKOFF_MS_MAX  # The margin covers the tries' own duration.


def has_lasting_pause(txn: ReadTxn, id: bytes) -> bool:
    """Return whether the task has been paused for ``LASTING_PAUSE_MS``, and is waiting for yet another try."""
    pause, raw = pause_record.read(txn, id), txn.get(Table.TASKS, id)
    if pause is None or raw is None or state_of(raw) is not State.WAITING:
        return False
    return keys.unpack_u64(txn.get(Table.META, keys.LOG_TIME)) - pause.since_ms >= LASTING_PAUSE_MS


def wakes_only_lasting_pauses(txn: ReadTxn) -> bool:
    """Return whether every wake-up timer is that of a task with a lasting pause."""
    timers = scan(txn, Table.TIMERS, bytes((Timer.WAKE,)))
    return all(has_lasting_pause(txn, key[keys.TIMER_ID]) for key, _ in timers)


def describe_lasting_pause(txn: ReadTxn) -> str:
    """Return why the first task with a lasting pause is paused, or an empty string if there is no such task."""
    for key, _ in scan(txn, Table.KEYS, keys.pause()):
        id = key[keys.PAUSE_ID]
        if has_lasting_pause(txn, id) and (pause := pause_record.read(txn, id)) is not None:
            return f"task {to_text(id)} is paused because {pause.divergence.describe()}"
    return ""
