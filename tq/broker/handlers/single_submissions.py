"""Validates and proposes the single submissions of many requests as one batch.

``leader/submit_batching.py`` merges submissions only after each has passed every layer. This module merges the most
common ones earlier, so that the disk check, the secret scan and the proposal run once for all of them.

Invariants:

- Each request is still decoded, admitted, authorized and rate limited on its own. That includes the checks for a
  queue-restricted API key, and the removal of hidden tasks from its response.
- The order of requests is preserved, because the dispatcher calls ``flush`` before it handles any other request.
- No request is rejected here. If a request or a batch fails a check, each request concerned goes to the ordinary
  handler, so a bad request affects no other.
- Nothing stays here after ``collect`` returns, so the leadership cannot change in between.
"""

from collections.abc import Callable
from functools import partial
from itertools import chain, groupby
from typing import Any, Final, NamedTuple

from tq import limits
from tq.broker.authz import scoped_ids, secret_scan
from tq.broker.core.connection import Connection
from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.histogram import Histogram
from tq.broker.core.requester import Requester
from tq.broker.handlers.conflicts import explain_conflicts
from tq.broker.handlers.writes import WriteHandlers
from tq.broker.leader.admission import Admission
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.submit_batching import are_independent
from tq.broker.replica.replica import Replica
from tq.errors import TqError
from tq.model.declared_options import explicit_options
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine.access import scoped_submit
from tq.statemachine.commands import Submit, SubmitScoped

SPEC_BYTES_MAX: Final = 8 * limits.KIB  # Far below the size limits of a request, which therefore need no check.
REQUESTS_MAX: Final = 128

_Request = tuple[Connection, m.SubmitTask, float]
"""A request with one small task, and the time of its arrival."""


class _BatchKey(NamedTuple):
    """What the requests of a batch have in common. It is empty unless they need a SUBMIT_SCOPED command.

    That command fails as a whole if a deploy has just moved a task to a forbidden queue. Its tasks must therefore have
    the same queue patterns, type and explicit options, so that a deploy affects all of them or none.
    """

    patterns: tuple[str, ...] = ()
    type: str = ""
    explicit: frozenset[str] = frozenset()


_UNSCOPED: Final = _BatchKey()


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
        if self._requests:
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
            and message.plan is None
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
        # Usually all tasks are independent, and one check of the whole list is much faster.
        is_independent = len(requests) == 1 or are_independent([message.specs[0] for _, message, _ in requests])
        for key, group in groupby(requests, partial(self._choose_batch, is_independent)):
            batch = list(group)
            if key is None or not self._try_propose_together(key, batch):
                self._handle_separately(batch)
        self._admission.on_submissions_proposed()

    def _handle_separately(self, requests: list[_Request]) -> None:
        for connection, message, arrived_s in requests:
            submit = (
                self._writes.submit if connection.principal.queues.is_unrestricted else self._writes.submit_restricted
            )
            run_or_send_error(connection, message.rid, partial(submit, connection, message, arrived_s=arrived_s))

    def _choose_batch(self, is_known_independent: bool, request: _Request) -> _BatchKey | None:
        """Check a request's options and queue restrictions. Return None if it needs the ordinary handler."""
        connection, message, _arrived_s = request
        scope = connection.principal.queues
        if not is_known_independent and not are_independent(message.specs):
            return None
        if scope.is_unrestricted:
            return _UNSCOPED
        try:
            submitted = parse(message.specs[0])
        except TqError:
            return None
        task = self._replica.machine.manifests.preview_parsed(submitted, message.specs[0])
        is_scoped = scoped_submit.is_needed([submitted], has_groups=False)
        # A race for a unique key would fail the whole command, and a debounced task could replace another of the batch.
        if (is_scoped and (task.unique or task.debounce)) or self._writes.find_forbidden(connection, {0: task}):
            return None
        return _BatchKey(scope.patterns, task.type, frozenset(explicit_options(submitted))) if is_scoped else _UNSCOPED

    def _try_propose_together(self, key: _BatchKey, requests: list[_Request]) -> bool:
        """Propose the requests as one command, or return False if some request may be delayed or rejected."""
        leadership = self._leadership
        submissions = [message.specs for _connection, message, _arrived_s in requests]
        specs = list(chain.from_iterable(submissions))
        # A batch must not share the delay of one request, or take more of the queue than its requests would.
        if len(specs) > 1 and (leadership.name_admission.is_near_limit or not leadership.proposer.has_capacity):
            return False
        if leadership.is_disk_full() or secret_scan.check_specs(specs):
            return False
        command = SubmitScoped(specs, False, list(key.patterns)) if key.patterns else Submit(specs)
        try:
            leadership.propose(command, len(specs), sum(map(len, specs)), partial(self._respond, requests))
        except TqError:
            return False  # The ordinary handler repeats the checks, and sends each request its own error.
        leadership.proposer.command_count += len(requests) - 1
        leadership.claims.upcoming.queued += submissions
        return True

    def _respond(self, requests: list[_Request], result: Any, index: int) -> None:
        if isinstance(result, TqError):
            for connection, message, _arrived_s in requests:
                connection.send_error(message.rid, result)
            return
        now_s = self._now_s()
        for (connection, message, arrived_s), item in zip(requests, result, strict=True):
            self._submit_latency.observe(now_s - arrived_s)
            items = [item]
            if item:
                if not connection.principal.queues.is_unrestricted:
                    items = scoped_ids.make_submit_filter(self._replica.txn, connection, message.specs)(items)
                items = explain_conflicts(self._replica, message.specs, items)
            connection.send(m.SubmitReply(message.rid, index, items))
