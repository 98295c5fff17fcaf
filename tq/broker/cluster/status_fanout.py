"""What each node says of itself, asked of all when somebody wants to see the cluster.

A node that does not answer in time is shown as such: a status page that waits for a dead node is no help. Answers are
never kept; questions are numbered, so a late answer finds nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from tq.broker.core.deadlines import Deadline, Deadlines
from tq.errors import InternalError
from tq.model import cbor

STATUS_REQUEST: Final = 0  # [ASK, number]
STATUS_RESPONSE: Final = 1  # [TELL, number, status]
HISTORY_REQUEST: Final = 2  # [ASK_RECENT, number, what]; goes to nodes that know it
HISTORY_RESPONSE: Final = 3  # [TELL_RECENT, number, answer]
RESPONSE_TIMEOUT_MS: Final = 1_000

PeerReport = dict[str, Any]
ReportsCallback = Callable[[dict[str, PeerReport | None]], None]
"""Called once, with what each other node said; None for one that did not."""
RequestStatus = Callable[[ReportsCallback], None]


@attrs.define(eq=False)
class PendingQuery:
    done: ReportsCallback
    reports: dict[str, PeerReport | None]
    missing: set[str]
    deadline: Deadline | None = None


class StatusFanout:
    def __init__(
        self,
        others: Sequence[str],
        send: Callable[[str, bytes], bool],
        own: Callable[[], PeerReport],
        deadlines: Deadlines,
        on_report: Callable[[str, PeerReport], None] = lambda _peer, _status: None,
        own_history: Callable[[Any], PeerReport] = lambda _what: {},
    ) -> None:
        """send: (peer, message), False if it cannot be. own: what this node reports of itself. on_report: called
        with each such answer when it comes. recent: what it has counted."""
        self._peer_ids = others
        self._send = send
        self._own_status = own
        self._deadlines = deadlines
        self._on_report = on_report
        self._own_history = own_history
        self._last_query_id = 0
        self._queries: dict[int, PendingQuery] = {}

    def request_status(self, done: ReportsCallback) -> None:
        self._broadcast([STATUS_REQUEST], self._peer_ids, done)

    def request_history(self, what: Any, peers: Sequence[str], done: ReportsCallback) -> None:
        self._broadcast([HISTORY_REQUEST, what], peers, done)

    def _broadcast(self, words: list[Any], peers: Sequence[str], done: ReportsCallback) -> None:
        self._last_query_id += 1
        number = self._last_query_id
        kind, *what = words
        message = cbor.dumps([kind, number, *what])
        asked = {peer for peer in peers if self._send(peer, message)}
        question = PendingQuery(done, dict.fromkeys(self._peer_ids), asked)
        if not asked:
            done(question.reports)
            return
        self._queries[number] = question
        question.deadline = self._deadlines.call_later(RESPONSE_TIMEOUT_MS, lambda: self._finish(number))

    def on_message(self, peer: str, data: bytes) -> None:
        match cbor.loads(data):
            case [int(kind), int(number)] if kind == STATUS_REQUEST:
                self._send(peer, cbor.dumps([STATUS_RESPONSE, number, self._own_status()]))
            case [int(kind), int(number), dict(status)] if kind == STATUS_RESPONSE:
                self._on_response(peer, number, status, self._on_report)
            case [int(kind), int(number), what] if kind == HISTORY_REQUEST:
                self._send(peer, cbor.dumps([HISTORY_RESPONSE, number, self._own_history(what)]))
            case [int(kind), int(number), dict(answer)] if kind == HISTORY_RESPONSE:
                self._on_response(peer, number, answer, _ignore_report)
            case other:
                raise InternalError(f"node {peer} sent an unrecognized status message: {str(other)[:80]!r}")

    def _on_response(
        self, peer: str, number: int, status: PeerReport, on_report: Callable[[str, PeerReport], None]
    ) -> None:
        question = self._queries.get(number)
        if question is None or peer not in question.missing:
            return
        on_report(peer, status)
        question.reports[peer] = status
        question.missing.discard(peer)
        if not question.missing:
            self._finish(number)

    def _finish(self, number: int) -> None:
        question = self._queries.pop(number)
        if question.deadline is not None:
            question.deadline.cancel()
        question.done(question.reports)


def _ignore_report(_peer: str, _answer: PeerReport) -> None: ...
