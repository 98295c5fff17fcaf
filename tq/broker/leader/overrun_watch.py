"""Ends the overruns (``statemachine/attempts/overruns.py``) whose handlers are no longer running.

A worker reports the end of a stopped handler once. That report can be lost, and the grant may never have arrived, so
heartbeats also list the handlers that are still running. A heartbeat can be older than a recent grant, so its list
counts only one lease period after the grant, as it does for the lease itself.
"""

from contextlib import suppress
from typing import Any

import attrs

from tq.broker.core.request_limits import ITEM_BYTES
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure, NotLeader
from tq.limits import BATCH_TASKS_MAX
from tq.model.enums import State
from tq.statemachine import commands
from tq.statemachine.attempts import overrun_record
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views.overrun_views import is_blocking


@attrs.frozen
class OverrunWatch:
    """Compares a worker's reports with its stored overruns. Attempts are given as ``[task ID, fence]``."""

    _replica: Replica
    _leadership: Leadership

    def on_heartbeat(self, session: bytes, listed: list[list[Any]]) -> list[list[Any]]:
        """End the session's overruns that are not listed, and return those that block other tasks."""
        txn = self._replica.txn
        overruns = list(overrun_record.read_all(txn, session))
        if not overruns:
            return []
        fences, now_ms = {fence for _id, fence in listed}, self._replica.log_time.now_ms()
        before_ms = now_ms - self._leadership.leases.lease_ms
        ended = [each for each in overruns if each.fence not in fences and each.started_ms <= before_ms]
        self._end(session, [[each.id, each.fence] for each in ended])
        return [[each.id, each.fence] for each in overruns if each.fence in fences and is_blocking(txn, each, now_ms)]

    def on_handlers_ended(self, session: bytes, attempts: list[list[Any]]) -> None:
        """End the overruns of these attempts, or prevent them if the attempts have not been ended yet."""
        self._end(session, [[id, fence] for id, fence in attempts if self._may_overrun(session, id, fence)])

    def _may_overrun(self, session: bytes, id: bytes, fence: int) -> bool:
        task = read_task(self._replica.txn, id)
        if task is not None and (task.state, task.session, task.fence) == (State.RUNNING, session, fence):
            return True
        return overrun_record.read(self._replica.txn, session, fence) is not None

    def _end(self, session: bytes, attempts: list[list[Any]]) -> None:
        with suppress(Backpressure, NotLeader):  # A later heartbeat tries again.
            for start in range(0, len(attempts), BATCH_TASKS_MAX):
                part = attempts[start : start + BATCH_TASKS_MAX]
                command = commands.OverrunsEnd(session, part)
                self._leadership.propose(command, len(part), len(part) * ITEM_BYTES, lambda _result, _index: None)
