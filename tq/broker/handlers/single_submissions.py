"""Validates and proposes the single submissions of many requests as one batch.

``leader/submit_batching.py`` merges submissions only after each has passed every layer. This module merges the most
common ones earlier, so that the disk check, the secret scan and the proposal run once for all of them.

Invariants:

- Each request is still decoded, admitted, authorized and rate limited on its own.
- The order of requests is preserved, because the dispatcher calls ``flush`` before it handles any other request.
- No request is rejected here. If a batch fails a check, each of its requests goes to the ordinary handler, so a bad
  request affects no other.
- Nothing stays here after ``collect`` returns, so the leadership cannot change in between.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tq import limits
from tq.broker.authz import secret_scan
from tq.broker.core.connection import Connection
from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.histogram import Histogram
from tq.broker.core.requester import Requester
from tq.broker.handlers.conflicts import explain_conflicts
from tq.broker.handlers.writes import WriteHandlers
from tq.broker.leader.admission import Admission
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.submit_batching import MERGEABLE_FORMAT
from tq.broker.replica.replica import Replica
from tq.errors import TqError
from tq.protocol import messages as m
from tq.statemachine.commands import Submit

SPEC_BYTES_MAX: Final = 8 * limits.KIB  # Far below the size limits of a request, which therefore need no check.
REQUESTS_MAX: Final = 128

_Request = tuple[Connection, m.SubmitTask, float]
"""A request with one small task, and the time of its arrival."""


class SingleSubmissions:
    """Collects consecutive requests that each submit one small task."""

    def __init__(
        self,
        context: NodeContext,
        replica: Replica,
        leadership: Leadership,
        admission: Admission,
        writes: WriteHandlers,
        submit_latency: Histogram,
    ) -> None:
        self._router = context.router
        self._now_s = context.clock.monotonic_s
        self._replica = replica
        self._leadership = leadership
        self._admission = admission
        self._writes = writes
        self._submit_latency = submit_latency
        self._is_collecting = False
        self._requests: list[_Request] = []

    def collect(self, handle_requests: Callable[[], None]) -> None:
        """Call ``handle_requests``, during which ``try_add`` accepts requests, and then propose them."""
        self._is_collecting = True
        try:
            handle_requests()
        finally:
            self._is_collecting = False
        self.flush()

    def try_add(self, requester: Requester, message: m.SubmitTask) -> bool:
        """Take an authorized request, or return False if it needs the ordinary handler.

        A worker's connection is exempt from ``Admission``. Only the number of commands in the proposer's queue limits
        its requests, so they must remain separate commands.
        """
        if not (
            self._is_collecting
            and self._router.is_serving
            and len(message.specs) == 1
            and len(message.specs[0]) <= SPEC_BYTES_MAX
            and not (message.atomic or message.groups or message.parent)
            and message.workflow is None
            and isinstance(requester, Connection)
            and not requester.is_worker
        ):
            return False
        self._requests.append((requester, message, self._now_s() - self._admission.waited_s))
        if len(self._requests) >= REQUESTS_MAX:
            self.flush()
        return True

    def flush(self) -> None:
        """Propose the collected requests."""
        if not self._requests:
            return
        requests, self._requests = self._requests, []
        if len(requests) == 1 or not self._try_propose_together(requests):
            for connection, message, arrived_s in requests:
                submit = partial(self._writes.submit, connection, message, arrived_s=arrived_s)
                run_or_send_error(connection, message.rid, submit)
        self._admission.on_submissions_proposed()

    def _try_propose_together(self, requests: list[_Request]) -> bool:
        """Propose the requests as one command, or return False if some request may be delayed or rejected."""
        leadership = self._leadership
        specs = [message.specs[0] for _connection, message, _arrived_s in requests]
        command = Submit(specs)
        if (
            command.format != MERGEABLE_FORMAT
            or leadership.name_admission.is_near_limit
            or not leadership.proposer.has_capacity
            or secret_scan.check_specs(specs)
        ):
            return False
        try:
            self._writes.check_disk()
            leadership.propose(command, len(specs), sum(map(len, specs)), partial(self._respond, requests))
        except TqError:
            return False  # The ordinary handler repeats the checks, and sends each request its own error.
        leadership.proposer.count_merged(len(requests) - 1)
        leadership.claims.upcoming.queued += [message.specs for _connection, message, _arrived_s in requests]
        return True

    def _respond(self, requests: list[_Request], result: Any, index: int) -> None:
        if isinstance(result, TqError):
            for connection, message, _arrived_s in requests:
                connection.send_error(message.rid, result)
            return
        now_s = self._now_s()
        for (connection, message, arrived_s), item in zip(requests, result, strict=True):
            self._submit_latency.observe(now_s - arrived_s)
            items = explain_conflicts(self._replica, message.specs, [item]) if item else [item]
            connection.send(m.SubmitReply(message.rid, index, items))
