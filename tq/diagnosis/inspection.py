"""Finds the problems of a cluster, from data that any client can read, and reports the data that is unavailable."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import tee
from typing import Any, Final

from tq.diagnosis import rules
from tq.diagnosis.failures import check_failure_group
from tq.diagnosis.findings import Finding, Problem, rank, rank_problems
from tq.diagnosis.nodes import check_nodes, is_embedded_queue
from tq.diagnosis.queues import are_embedded, check_limit, check_lost_workers, check_queues, check_workers
from tq.errors import PermissionDenied, TqError
from tq.model.status import ClusterStatus
lazy from tq.client.models import FailureGroup, History, QueueInfo, WorkerInfo
lazy from tq.client.operations.named_limits import LimitInfo

TIMEOUT_S: Final = 5.0
STATUS: Final = "cluster_status"
SUBJECTS: Final = {
    STATUS: "the queue",
    "queues": "the pending and dead tasks",
    "workers": "the workers",
    "failures": "the errors of failed tasks",
    "limits": "the limits",
    "history": None,  # It only refines the urgency of failures.
}
"""The client methods to call, and what cannot be checked without each."""


def list_problems(
    status: ClusterStatus,
    queues: Iterable[QueueInfo],
    workers: Sequence[WorkerInfo] | None,
    failures: Iterable[FailureGroup] | None = None,
    history: History | None = None,
    limits: Iterable[LimitInfo] | None = None,
) -> list[Problem]:
    """Return all problems, most severe first. Pass None for data that is unavailable, for example without a leader."""
    return rank_problems(scan_findings(status, queues, workers, failures, history, limits))


def scan_findings(
    status: ClusterStatus,
    queues: Iterable[QueueInfo],
    workers: Sequence[WorkerInfo] | None,
    failures: Iterable[FailureGroup] | None = None,
    history: History | None = None,
    limits: Iterable[LimitInfo] | None = None,
) -> Iterator[Finding | None]:
    """Yield the findings about nodes, queues, failing tasks and workers, in no particular order.

    None is yielded for each queue and for each harmless item, so that a broker can do other work during a long scan.
    """
    yield from check_nodes(status)
    is_embedded = is_embedded_queue(status) or are_embedded(workers)
    if failures is None:  # The errors are unknown, so dead tasks are reported by queue instead.
        queues, again = tee(queues)
        yield from (rules.DEAD_IN_QUEUE.find(queue.name, count=queue.dead) if queue.dead else None for queue in again)
    yield from check_queues(queues, workers, is_embedded=is_embedded)
    yield from (check_failure_group(group, history) for group in failures or ())
    yield from check_workers(workers or (), is_embedded_queue=is_embedded_queue(status))
    if workers is not None and (lost := status.get("lost_workers")):
        yield check_lost_workers(lost, is_embedded=is_embedded)
    yield from map(check_limit, limits or ())


class Inspection:
    """One look at a cluster. Fill it with ``fetch`` or ``afetch``."""

    def __init__(self, status: ClusterStatus | None = None) -> None:
        self._responses: dict[str, Any] = {} if status is None else {STATUS: status}
        self._errors: dict[str, TqError] = {}

    def fetch(self, client: object) -> None:
        """Make the requests with a ``Client``."""
        for method in self._list_requests():
            try:
                self._responses[method] = getattr(client, method)(timeout=TIMEOUT_S)
            except TqError as error:
                self._errors[method] = error

    async def afetch(self, call: Callable[..., Awaitable[object]]) -> None:
        """Make the requests with ``call``, which receives a client method's name and its keyword arguments."""
        for method in self._list_requests():
            try:
                self._responses[method] = await call(method, timeout=TIMEOUT_S)
            except TqError as error:
                self._errors[method] = error

    def list_findings(self) -> list[Finding]:
        """Return the findings in the data that has arrived, most severe first."""
        if (status := self._responses.get(STATUS)) is None:
            return []
        get = self._responses.get
        findings = scan_findings(
            status, get("queues", ()), get("workers"), get("failures"), get("history"), get("limits")
        )
        return rank(findings)

    def list_problems(self) -> list[Problem]:
        return [finding.problem for finding in self.list_findings()]

    def list_gaps(self) -> list[Problem]:
        """Return an ``unchecked`` problem for each kind of data that is missing."""
        if STATUS in self._responses and not self._has_leader():
            return [rules.UNCHECKED_WITHOUT_LEADER.find(is_starting=is_embedded_queue(self._responses[STATUS])).problem]
        return [report_gap(subject, error) for method, error in self._errors.items() if (subject := SUBJECTS[method])]

    def list_deaths(self) -> list[tuple[FailureGroup, Problem]] | None:
        """Return each group of dead tasks with its problem, or None if the groups are unknown."""
        groups: Sequence[FailureGroup] | None = self._responses.get("failures")
        if groups is None:
            return None
        history = self._responses.get("history")
        return [(each, found.problem) for each in groups if each.dead and (found := check_failure_group(each, history))]

    def _list_requests(self) -> Iterator[str]:
        """Yield the next method after each response. Without a leader, only the nodes can be checked."""
        if STATUS not in self._responses:
            yield STATUS
        if STATUS in self._responses and self._has_leader():
            yield from (method for method in SUBJECTS if method != STATUS)

    def _has_leader(self) -> bool:
        return bool(self._responses[STATUS]["cluster"].get("leader"))


def report_gap(subject: str, error: TqError) -> Problem:
    remedy = rules.GRANT_ROLE if isinstance(error, PermissionDenied) else None
    return rules.UNCHECKED.find(subject=subject, reason=error.message.removesuffix("."), remedy=remedy).problem
