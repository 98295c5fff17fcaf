"""Tests whether the state machine can continue with a repaired state."""

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.model.enums import FINAL_STATES
from tq.statemachine.attempts.session_state import load_sessions
from tq.statemachine.commands import Advance, Cancel, Command, DependentsStep, SessionClose, Timer
from tq.statemachine.salvage.rows import read_tasks
from tq.statemachine.views import queries
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_REHEARSED_SLICE: Final = 100


def rehearse(txn: ReadTxn, apply: Callable[[Command, int], object]) -> None:
    """Cancel every task and fire the timers, which reads the rows that they need. The caller must roll this back.

    ``apply`` applies a command at a log time, and raises if the state machine fails.
    """
    now_ms = queries.log_time_ms(txn)
    for session in load_sessions(txn):
        apply(SessionClose(session), now_ms)
    for task in read_tasks(txn):
        if task.state not in FINAL_STATES:
            apply(Cancel([task.id], 0), now_ms)
    while queries.has_workflow_work(txn):
        apply(DependentsStep(), now_ms)
    for kind in Timer:
        for _ in range(txn.count(Table.TIMERS) + txn.count(Table.ENDED)):
            if not apply(Advance(int(kind), _REHEARSED_SLICE, 0), now_ms + limits.DURATION_MS_MAX):
                break
