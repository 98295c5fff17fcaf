"""Handlers that list and change named limits, and that acquire and settle them for running tasks.

An API key that is restricted to some queues can use and see only the names that match its queue patterns.
"""

from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.queue_filter import check_queues, find_hidden_leases
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.handler_table import handles
from tq.broker.core.request_limits import check_range
from tq.broker.core.requester import Requester
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.replica import Replica
from tq.errors import InvalidRequest
from tq.model import cbor
from tq.model.named_limits import CHANGES, AcquireOutcome, LimitView, Settlement
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.commands.named_limits import SUBMITTER
from tq.statemachine.limits import step_requests
from tq.statemachine.limits.limit_changes import not_found
from tq.statemachine.views import limit_views

CHANGE_BYTES: Final = 2_048
"""The maximum size of a ``LimitChange`` command."""


@attrs.frozen(eq=False)
class LimitHandlers:
    _replica: Replica
    _leadership: Leadership
    _auditor: Auditor

    @handles(m.AcquireLimits)
    def acquire(self, requester: Requester, message: m.AcquireLimits) -> None:
        """Charge a step's limits, waiting for them as long as the request allows.

        A request without limits only asks whether the limit that the task has paused was resumed.
        """
        leases = self._leadership.leases
        leases.touch(message.session)
        if find_hidden_leases(self._replica.txn, leases, requester, [[message.id, message.fence]]):
            index = self._replica.applied_index
            requester.send(m.AcquireLimitsReply(message.rid, index, int(AcquireOutcome.STALE), None))
        elif not message.uses:
            is_listed = step_requests.is_rejected_call(self._replica.txn, message.id)
            outcome = AcquireOutcome.WAITING if is_listed else AcquireOutcome.GRANTED
            requester.send(m.AcquireLimitsReply(message.rid, self._replica.applied_index, int(outcome), None))
        else:
            self._leadership.limit_waits.acquire(requester, message)

    @handles(m.SettleLimits)
    def settle(self, requester: Requester, message: m.SettleLimits) -> None:
        """End charges, and reply with the delay that each pause imposes on its task."""
        check_range("items", len(message.items), 1, limits.BATCH_TASKS_MAX)
        leadership, settlements = self._leadership, [Settlement(*item) for item in message.items]
        leadership.leases.touch(message.session)
        pauses = [item.pause for item in settlements if item.pause is not None]
        check_queues(requester, [name for name, _key, _duration_ms in pauses])
        hidden = find_hidden_leases(self._replica.txn, leadership.leases, requester, message.items)
        visible = [item for position, item in enumerate(message.items) if position not in hidden]
        for id, fence, number, *_ in visible:
            leadership.limit_waits.end_wait(id, fence, number)

        def reply(result: Any, index: int) -> m.Message:
            time_ms, delays_ms = result
            remaining = iter(delays_ms)
            merged = [0 if position in hidden else next(remaining) for position in range(len(settlements))]
            return m.SettleLimitsReply(message.rid, index, time_ms, merged)

        # Like a claim, this skips the disk space check: a full disk must not keep slots occupied.
        leadership.proposer.propose(
            commands.LimitsSettle(visible),
            max(1, len(visible)),
            len(cbor.dumps(visible)),
            make_responder(requester, message.rid, reply),
        )

    @handles(m.Limits)
    def list_limits(self, requester: Requester, message: m.Limits) -> None:
        """Send the limits that the caller may see, or one limit with its keys."""
        replica, name = self._replica, message.name
        if name is None and message.key is not None:
            raise InvalidRequest.of("key", message.key, "requires the name of a limit")

        def send() -> None:
            txn, now_ms = replica.txn, replica.log_time.now_ms()
            if name is None:
                permitted = requester.principal.queues
                views = [view for view in limit_views.list_limits(txn, now_ms) if view["name"] in permitted]
            elif (view := limit_views.read_limit(txn, name, now_ms, message.key)) is not None:
                views = [view]
            else:
                requester.send_error(message.rid, not_found(name))
                return
            requester.send(
                m.LimitsReply(message.rid, replica.applied_index, [_redact(requester, view) for view in views])
            )

        replica.when_applied(requester, message.rid, message.min_index, send)

    @handles(m.OfferLimit)
    def offer(self, requester: Requester, message: m.OfferLimit) -> None:
        """Propose a submitter's declaration, unless a worker declares that limit."""
        machine, rid = self._replica.machine, message.rid
        if message.name in machine.manifests.limits:
            requester.send(m.OfferLimitReply(rid, self._replica.applied_index))
            return
        command = commands.LimitsDeclare(SUBMITTER, [[message.name, message.kind, message.value]])
        done = make_responder(requester, rid, lambda _result, index: m.OfferLimitReply(rid, index))
        self._leadership.propose(command, 1, CHANGE_BYTES, done)

    @handles(m.ChangeLimit)
    def change(self, requester: Requester, message: m.ChangeLimit) -> None:
        """Set, unset, pause or resume a limit, and reply with its new state."""
        if message.change not in CHANGES:
            raise InvalidRequest.of("change", message.change, f"must be one of {', '.join(CHANGES)}")
        replica, name, key = self._replica, message.name, message.key

        def reply(_result: Any, index: int) -> m.Message:
            view = limit_views.read_limit(replica.txn, name, replica.log_time.now_ms(), key)
            return m.ChangeLimitReply(message.rid, index, view and _redact(requester, view))

        command = commands.LimitChange(name, message.change, key, message.kind, message.value, message.duration_ms)
        done = make_responder(requester, message.rid, reply)
        self._auditor.propose(requester, command, operations=1, size=CHANGE_BYTES, done=done)


def _redact(requester: Requester, view: LimitView) -> LimitView:
    """Hide a limit's error from a restricted API key, because the call may belong to any queue."""
    if not requester.principal.queues.is_unrestricted:
        view.pop("error", None)
    return view
