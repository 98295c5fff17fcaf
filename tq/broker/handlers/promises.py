"""SETTLE: somebody answers a promise."""

from __future__ import annotations

from tq import limits
from tq.broker.authz import scoped_ids, secret_scan
from tq.broker.authz.queue_filter import check_task, find_hidden_specs
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.request_limits import ITEM_BYTES, check_value_count
from tq.broker.core.requester import Requester
from tq.broker.handlers.promise_validation import check_promise_value
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.replica import Replica
from tq.errors import TqError
from tq.model.enums import FAIL, Outcome
from tq.model.task_spec import Spec, parse
from tq.protocol import messages as m
from tq.statemachine.commands import Settle
from tq.util.redact import mask_secrets


class PromiseHandlers:
    def __init__(self, replica: Replica, leadership: Leadership) -> None:
        self._replica = replica
        self._leadership = leadership

    def settle(self, asker: Requester, message: m.Settle) -> None:
        rid, promise, (outcome, body) = message.rid, message.promise, message.answer
        described = self._check_promise(asker, promise)
        id = promise if described is None else described.id
        if outcome == Outcome.COMPLETE:
            check_promise_value(self._replica.txn, id, *body)
        if outcome == FAIL:
            body = [mask_secrets(text) for text in body]
        size = ITEM_BYTES + len(promise) + sum(map(len, body))
        by = asker.principal.name or asker.peer
        reply = make_responder(asker, rid, lambda answer, index: m.SettleReply(rid, index, *answer))

        def decided(answer: object, index: int = 0) -> None:
            if described is not None and isinstance(answer, TqError):
                answer = scoped_ids.redact_settle_error(self._replica.txn, asker, described, answer)
            reply(answer, index)

        self._leadership.propose(Settle(promise, [outcome, body], by), 1, size, decided)

    def _check_promise(self, asker: Requester, promise: bytes) -> Spec | None:
        """Raise TqError unless the caller may complete the promise. Return its spec, or None if it is given by id."""
        txn = self._replica.txn
        if len(promise) == limits.ID_BYTES:
            check_task(txn, asker, promise)
            return None
        check_value_count("promise", [promise], len(promise))
        refused = secret_scan.check_specs([promise]) or find_hidden_specs(txn, asker, [promise])
        if refused:
            raise refused[0]
        described = parse(promise)
        if scoped_ids.is_hidden_id(txn, asker, described.id):
            raise scoped_ids.name_conflict()
        return described
