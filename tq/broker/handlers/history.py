"""The handler for HISTORY, which merges the recent statistics of all nodes (``stats/timeseries.py``)."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import attrs

from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.broker.stats import run_times
from tq.broker.stats.counters import Statistics
from tq.broker.stats.timeseries import DAY, HOUR, TOTAL, merge_histories
from tq.model.chart_data import NodeHistory
from tq.protocol import messages as m

_NO_HISTORY: Final[NodeHistory] = {}


@attrs.frozen(eq=False)
class HistoryHandlers:
    _replica: Replica
    _statistics: Statistics
    _remote_nodes: RemoteNodes

    @handles(m.History)
    def get_history(self, requester: Requester, message: m.History) -> None:
        """Collect the nodes' chart data for one queue, or for all visible queues, and send the merged result.

        The data covers the last hour or the last day. Its ``marks`` are events to show on the charts, such as a leader
        change.
        """
        queue, rid, visible = message.queue, message.rid, requester.principal.queues
        time_span = DAY if message.is_day else HOUR

        def send_merged(histories: list[NodeHistory]) -> None:
            history = merge_histories(time_span, histories)
            now_ms = self._statistics.now_ms()
            history["run_times"] = run_times.merge_run_times(histories, now_ms)
            history |= run_times.merge_timings(histories, time_span, now_ms)
            history["marks"] = [mark for mark in history["marks"] if _is_mark_visible(mark, visible)]
            run_or_send_error(requester, rid, lambda: requester.send(m.HistoryReply(rid, history)))

        def on_peer_histories(peer_histories: Mapping[str, Any]) -> None:
            send_merged(
                [
                    self.local_history([time_span, queue]),
                    *[peer_history or _NO_HISTORY for peer_history in peer_histories.values()],
                ]
            )

        # The caller may see only some queues. Peers can report one queue or all of them, but no subset, so use only
        # this node's data.
        if queue is None and not visible.is_unrestricted:
            send_merged([self._local_history_for(time_span, visible)])
        else:
            self._remote_nodes.status_fanout.request_history(
                [time_span, queue], self._remote_nodes.peers_with_history(), on_peer_histories
            )

    def local_history(self, query: Any) -> NodeHistory:
        """Return this node's chart data for a query from this or another node.

        The query is ``[HOUR or DAY, queue name]``, where the name None means all queues. The data for all queues
        includes ``lately``, which holds each queue's counts for the last minute.
        """
        time_span, name = query
        self._statistics.advance_time()
        if name is None:
            return self._statistics.timeseries.history_of(time_span, TOTAL) | {
                "lately": self._last_minute_counts(),
                **self._durations(time_span, [TOTAL], ALL_QUEUES),
            }
        queue = self._replica.machine.queue_number(name)
        if queue is None:
            return _NO_HISTORY
        return self._statistics.timeseries.history_of(time_span, queue) | self._durations(time_span, [queue], {name})

    def _local_history_for(self, time_span: int, visible: QueueScope) -> NodeHistory:
        """Return this node's chart data for the last ``HOUR`` or ``DAY``, summed over the visible queues.

        ``lately`` holds each of those queues' counts for the last minute.
        """
        self._statistics.advance_time()
        last_minute = {name: counts for name, counts in self._last_minute_counts().items() if name in visible}
        # The time series uses queue numbers instead of names. Its last-minute counts list every queue that it tracks.
        queue_numbers = {
            number
            for number in self._statistics.timeseries.last_minute_counts()
            if self._replica.machine.queue_name(number) in visible
        }
        return self._statistics.timeseries.combined_history(time_span, queue_numbers) | {
            "lately": last_minute,
            **self._durations(time_span, queue_numbers, visible),
        }

    def _durations(
        self, time_span: int, queue_numbers: Iterable[int], queue_names: QueueScope | set[str]
    ) -> NodeHistory:
        """Return this node's wait and run time histograms for some queues, both combined and by task type.

        ``queue_numbers`` and ``queue_names`` select the same queues.
        """
        machine, times = self._replica.machine, self._statistics.run_times
        # The first callback converts a (queue number, type number) key to names. The second selects queues by name.
        by_type = times.export_types(
            lambda key: (machine.queue_name(key[0]), machine.type_name(key[1])), lambda name: name in queue_names
        )
        return by_type | times.export_queues(time_span, queue_numbers)

    def _last_minute_counts(self) -> dict[str, list[int]]:
        machine = self._replica.machine
        return {
            machine.queue_name(queue): counts
            for queue, counts in self._statistics.timeseries.last_minute_counts().items()
        }


def _is_mark_visible(mark: list[Any], visible: QueueScope) -> bool:
    """Return whether the caller may see a chart marker. Some, such as a leader change, belong to no queue."""
    _time_ms, _kind, facts = mark
    queue = facts.get("queue")
    return queue is None or queue in visible
