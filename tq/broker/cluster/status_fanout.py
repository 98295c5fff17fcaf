"""Requests status reports or statistics from the other nodes, and responds to their requests.

A node that does not respond in time is reported as such, because a status page that waits for a dead node is useless.
Responses are not cached here. Each query has an ID, so late responses are ignored.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from tq.broker.core.deadlines import Deadline, Deadlines
from tq.errors import InternalError
from tq.model import cbor
from tq.model.chart_data import NodeHistory

STATUS_REQUEST: Final = 0  # [kind, query ID]
STATUS_RESPONSE: Final = 1  # [kind, query ID, report]
HISTORY_REQUEST: Final = 2  # [kind, query ID, query]. Sent only to nodes that support it.
HISTORY_RESPONSE: Final = 3  # [kind, query ID, history]
RESPONSE_TIMEOUT_MS: Final = 1_000

PeerReport = dict[str, Any]
ReportsCallback = Callable[[dict[str, PeerReport | None]], None]
"""Called once with each other node's report, or None for a node that did not respond."""
RequestStatus = Callable[[ReportsCallback], None]


@attrs.define(eq=False)
class PendingQuery:
    """A query that is waiting for responses from the nodes in ``missing``."""

    done: ReportsCallback
    reports: dict[str, PeerReport | None]
    missing: set[str]
    deadline: Deadline | None = None


class StatusFanout:
    """Sends a query to several nodes and collects their responses."""

    def __init__(
        self,
        peer_ids: Sequence[str],
        send: Callable[[str, bytes], bool],
        own_status: Callable[[], PeerReport],
        deadlines: Deadlines,
        on_report: Callable[[str, PeerReport], None] = lambda _peer, _status: None,
        own_history: Callable[[Any], NodeHistory] = lambda _query: {},
    ) -> None:
        """Store the callbacks.

        Args:
            send: Queues a message for a peer, and returns False if it cannot.
            own_status: Returns this node's status report.
            on_report: Called with each status report when it arrives.
            own_history: Returns this node's statistics for a history query.
        """
        self._peer_ids = peer_ids
        self._send = send
        self._own_status = own_status
        self._deadlines = deadlines
        self._on_report = on_report
        self._own_history = own_history
        self._last_query_id = 0
        self._queries: dict[int, PendingQuery] = {}

    def request_status(self, done: ReportsCallback) -> None:
        """Request the status of all other nodes."""
        self._broadcast([STATUS_REQUEST], self._peer_ids, done)

    def request_history(self, query: Any, peers: Sequence[str], done: ReportsCallback) -> None:
        """Request the recent statistics of ``peers``."""
        self._broadcast([HISTORY_REQUEST, query], peers, done)

    def _broadcast(self, fields: list[Any], peers: Sequence[str], done: ReportsCallback) -> None:
        """Send a query to ``peers``, and call ``done`` when all have responded or the timeout has passed.

        ``fields`` is the message kind followed by its arguments. A node that did not respond has None as its report.
        """
        self._last_query_id += 1
        query_id = self._last_query_id
        kind, *arguments = fields
        message = cbor.dumps([kind, query_id, *arguments])
        contacted = {peer for peer in peers if self._send(peer, message)}
        pending = PendingQuery(done, dict.fromkeys(self._peer_ids), contacted)
        if not contacted:
            done(pending.reports)
            return
        self._queries[query_id] = pending
        pending.deadline = self._deadlines.call_later(RESPONSE_TIMEOUT_MS, lambda: self._finish(query_id))

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a request or response from another node. A malformed message is a bug and raises InternalError."""
        match cbor.loads(data):
            case [int(kind), int(query_id)] if kind == STATUS_REQUEST:
                self._send(peer, cbor.dumps([STATUS_RESPONSE, query_id, self._own_status()]))
            case [int(kind), int(query_id), dict(status)] if kind == STATUS_RESPONSE:
                self._on_response(peer, query_id, status, self._on_report)
            case [int(kind), int(query_id), query] if kind == HISTORY_REQUEST:
                self._send(peer, cbor.dumps([HISTORY_RESPONSE, query_id, self._own_history(query)]))
            case [int(kind), int(query_id), dict(history)] if kind == HISTORY_RESPONSE:
                self._on_response(peer, query_id, history, _ignore_report)
            case other:
                raise InternalError(f"node {peer} sent an unrecognized status message: {str(other)[:80]!r}")

    def _on_response(
        self, peer: str, query_id: int, status: PeerReport, on_report: Callable[[str, PeerReport], None]
    ) -> None:
        """Store a peer's response, and finish the query if it was the last one. Ignore late and duplicate responses."""
        pending = self._queries.get(query_id)
        if pending is None or peer not in pending.missing:
            return
        on_report(peer, status)
        pending.reports[peer] = status
        pending.missing.discard(peer)
        if not pending.missing:
            self._finish(query_id)

    def _finish(self, query_id: int) -> None:
        pending = self._queries.pop(query_id)
        if pending.deadline is not None:
            pending.deadline.cancel()
        pending.done(pending.reports)


def _ignore_report(_peer: str, _report: PeerReport) -> None: ...
