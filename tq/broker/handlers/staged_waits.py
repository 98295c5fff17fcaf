"""Activates a staged workflow when a client waits for one of its tasks (``tq/statemachine/workflows/staging.py``).

The client may be middleware in the attempt that has yet to report the workflow, so the wait could otherwise never end.
GET_STATES counts as a wait, because ``as_completed`` sends only that request before it waits for events.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, get_args

import attrs

from tq.broker.authz.queue_filter import is_task_visible
from tq.broker.cluster.relay import Relay
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.request_limits import ITEM_BYTES
from tq.broker.core.requester import Requester
from tq.broker.core.routing import LeaderState, Router
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.replica import Replica
from tq.errors import TqError
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.views.staged_work import find_awaited_workflows
from tq.statemachine.workflows.staging import has_staged_workflows

Wait = m.WaitTask | m.GetValues | m.ReadStream | m.GetStates
WAITS: Final[tuple[type[m.Request], ...]] = get_args(Wait)
Handler = Callable[[Requester, Any], None]


@attrs.frozen(eq=False)
class StagedWaits:
    _replica: Replica
    _router: Router
    _relay: Relay
    _leadership: Leadership

    def handle(self, handler: Handler, requester: Requester, message: Wait) -> None:
        """Pass a wait to its handler, after the leader has activated the workflows that it needs."""

        def check() -> None:
            if workflows := self._find_workflows(requester, message):
                self._activate(workflows, handler, requester, message)
            else:
                handler(requester, message)

        min_index = 0 if isinstance(message, m.ReadStream) else message.min_index
        self._replica.when_applied(requester, message.rid, min_index, check)

    def _find_workflows(self, requester: Requester, message: Wait) -> list[bytes]:
        txn = self._replica.txn
        ids = message.ids if isinstance(message, m.GetStates) else [message.id] if message.wait_ms else []
        if not ids or not has_staged_workflows(txn):
            return []
        return find_awaited_workflows(txn, [id for id in ids if is_task_visible(txn, requester, id)])

    def _activate(self, workflows: list[bytes], handler: Handler, requester: Requester, message: Wait) -> None:
        def on_applied(result: object, _index: int) -> None:
            if isinstance(result, TqError):
                requester.send_error(message.rid, result)
            else:
                run_or_send_error(requester, message.rid, lambda: handler(requester, message))

        if self._router.is_serving:
            count = len(workflows)
            self._leadership.propose(commands.WorkflowsActivate(workflows), count, count * ITEM_BYTES, on_applied)
        elif self._router.leader_state is LeaderState.REMOTE and not requester.is_relayed:
            self._relay.forward(self._router.leader_id, requester, message)
        else:
            raise self._router.not_leader_error()
