"""``answers={allowed: True}``: in a test, each question of this promise is answered as soon as it is asked."""

from __future__ import annotations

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
    """An actor of the world. said: by type, content type and bytes of each answer."""

    def __init__(self, world: SimRuntime, answers: Mapping[Any, Any]) -> None:
        self._runtime = world
        self._values = {promise.name: promise.encoded(value) for promise, value in answers.items()}
        self._checked_at = (0, 0)
        self.sleeping = 0
        self.sessions: dict[bytes, int] = {}

    def pump(self) -> bool:
        """Look at what is new. Whether anything was answered."""
        leader = self._runtime.leader()
        if leader is None:
            return False
        broker = self._runtime.broker(leader)
        now = (id(broker), broker.applied_index)
        if now == self._checked_at:
            return False
        self._checked_at = now
        is_new = False
        for name, answer in self._values.items():
            waiting, _cursor = list_tasks(broker.txn, {"state": ["waiting"], "type": name}, limits.LIST_TASKS_MAX, None)
            for task in waiting:
                if task["reason"] == UNANSWERED:
                    command = Settle(task["id"], [COMPLETE, [*answer]], COMPLETED_BY)
                    broker.leadership.propose(command, 1, limits.KIB, lambda _answer, _index: None)
                    is_new = True
        return is_new

    def due_ms(self) -> int | None:
        return None
