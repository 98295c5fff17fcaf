"""The handler for FAILURES, which groups failed tasks by their error."""

from collections.abc import Iterator

from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.broker.stats.counters import Statistics
from tq.protocol import messages as m


class FailureHandlers:
    def __init__(self, replica: Replica, statistics: Statistics) -> None:
        self._statistics = statistics
        self._replica = replica

    @handles(m.Failures)
    def list_failures(self, requester: Requester, message: m.Failures) -> None:
        """Reply with the failed tasks in the visible queues, grouped by error."""
        self._replica.chunked_replies.reply(requester, message.rid, self._build_reply(requester, message))

    def _build_reply(self, requester: Requester, message: m.Failures) -> Iterator[None]:
        rows, is_complete = yield from self._statistics.failures.get(requester.principal.queues, message)
        rows.sort(key=lambda row: (-row["dead"], -row["retrying"], row["queue"], row["type"]))
        requester.send(m.FailuresReply(message.rid, self._replica.applied_index, rows, is_complete))
