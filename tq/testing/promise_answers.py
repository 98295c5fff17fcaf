"""Implements ``answers={approval: True}``, which completes each promise of that type as soon as it is created."""

from collections.abc import Mapping
from typing import Any, Final

from tq import limits
from tq.model.enums import COMPLETE, Reason
from tq.statemachine.commands import Settle
from tq.statemachine.views.listing import list_tasks
from tq.testing.runtime import SimRuntime

COMPLETED_BY: Final = "the test"
UNANSWERED: Final = Reason.UNANSWERED.name.lower()


class PromiseCompleter:
    """A participant in the simulation that completes each open promise with the value that the test has configured."""

    def __init__(self, runtime: SimRuntime, answers: Mapping[Any, Any]) -> None:
        self._runtime = runtime
        # The content type and serialized value, by promise name.
        self._values = {promise.name: promise.encoded(value) for promise, value in answers.items()}
        self._checked_at = (0, 0)  # The identity of the leader's broker, and its applied index, at the last check.
        # The `Actor` protocol requires these two. No coroutine waits for this actor, and it has no worker sessions.
        self.sleeping = 0
        self.sessions: dict[bytes, int] = {}

    def pump(self) -> bool:
        """Complete each open promise for which the test has configured a value, and return whether there were any.

        The broker stores an open promise as a waiting task with the reason ``UNANSWERED``. The search is skipped if the
        leader has applied no log entry since the previous call.
        """
        leader = self._runtime.leader()
        if leader is None:
            return False
        broker = self._runtime.broker(leader)
        state_version = (id(broker), broker.applied_index)
        if state_version == self._checked_at:
            return False
        self._checked_at = state_version
        has_completed = False
        for name, value in self._values.items():
            waiting, _cursor = list_tasks(broker.txn, {"state": ["waiting"], "type": name}, limits.LIST_TASKS_MAX, None)
            for task in waiting:
                if task["reason"] == UNANSWERED:
                    command = Settle(task["id"], [COMPLETE, [*value]], COMPLETED_BY)
                    # The command changes one task, its size is about 1 KiB, and its result is not needed.
                    broker.leadership.propose(command, 1, limits.KIB, lambda _result, _index: None)
                    has_completed = True
        return has_completed

    def due_ms(self) -> int | None:
        """Return None, because this participant has no timer for which virtual time must advance."""
        return None
