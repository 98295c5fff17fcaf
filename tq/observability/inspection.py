"""Fetches the data from which ``diagnostics.py`` derives problems, and reports what it could not fetch."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final

from tq.errors import PermissionDenied, TqError
from tq.model.status import ClusterStatus
from tq.observability.diagnostics import Failures, check_failure_group, list_problems
from tq.observability.node_diagnostics import Problem, is_embedded_queue

TIMEOUT_S: Final = 5.0
UNCHECKED: Final = "unchecked"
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

    def list_problems(self) -> list[Problem]:
        """Return the problems in the data that has arrived, most severe first."""
        if (status := self._responses.get(STATUS)) is None:
            return []
        get = self._responses.get
        return list_problems(status, get("queues", ()), get("workers"), get("failures"), get("history"), get("limits"))

    def list_gaps(self) -> list[Problem]:
        """Return an ``unchecked`` problem for each kind of data that is missing."""
        if STATUS in self._responses and not self._has_leader():
            cause = (
                "the broker is starting" if is_embedded_queue(self._responses[STATUS]) else "the cluster has no leader"
            )
            return [Problem(UNCHECKED, "now", f"Cannot check the tasks and workers while {cause}")]
        return [_report_gap(subject, error) for method, error in self._errors.items() if (subject := SUBJECTS[method])]

    def list_deaths(self) -> list[tuple[Failures, Problem]] | None:
        """Return each group of dead tasks with its problem, or None if the groups are unknown."""
        groups: Sequence[Failures] | None = self._responses.get("failures")
        if groups is None:
            return None
        history = self._responses.get("history")
        return [(group, problem) for group in groups if group.dead and (problem := check_failure_group(group, history))]

    def _list_requests(self) -> Iterator[str]:
        """Yield the next method after each response. Without a leader, only the nodes can be checked."""
        if STATUS not in self._responses:
            yield STATUS
        if STATUS in self._responses and self._has_leader():
            yield from (method for method in SUBJECTS if method != STATUS)

    def _has_leader(self) -> bool:
        return bool(self._responses[STATUS]["cluster"].get("leader"))


def _report_gap(subject: str, error: TqError) -> Problem:
    action = "give the API key the role `app` or `viewer`" if isinstance(error, PermissionDenied) else ""
    return Problem(UNCHECKED, "now", f"Cannot check {subject}: {error.message.removesuffix('.')}", action=action)
