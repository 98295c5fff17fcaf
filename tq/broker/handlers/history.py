"""The handler for HISTORY, which merges the recent statistics of all nodes (``stats/timeseries.py``)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import attrs

from tq.auth.permissions import QueueScope
from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.broker.stats import run_times
from tq.broker.stats.counters import Statistics
from tq.broker.stats.timeseries import DAY, HOUR, TOTAL, NodeHistory, merge_histories
from tq.protocol import messages as m

_NO_HISTORY: Final[NodeHistory] = {}


@attrs.frozen(eq=False)
class HistoryHandlers:
    _replica: Replica
    _statistics: Statistics
    _remote_nodes: RemoteNodes

    def get_history(self, requester: Requester, message: m.History) -> None:
        """Collect the history of one queue, or of all visible queues, and send it."""
        queue, rid, visible = message.queue, message.rid, requester.principal.queues
        level = DAY if message.is_day else HOUR

        def send_merged(histories: list[NodeHistory]) -> None:
            history = merge_histories(level, histories)
            history["run_times"] = run_times.merge_run_times(histories, self._statistics.now_ms())
            history["marks"] = [mark for mark in history["marks"] if _is_mark_visible(mark, visible)]
            run_or_send_error(requester, rid, lambda: requester.send(m.HistoryReply(rid, history)))

        def on_peer_histories(peer_histories: Mapping[str, NodeHistory | None]) -> None:
            send_merged(
                [
                    self.local_history([level, queue]),
                    *[peer_history or _NO_HISTORY for peer_history in peer_histories.values()],
                ]
            )

        if queue is None and not visible.is_unrestricted:
            send_merged([self._local_history_for(level, visible)])  # Peers can report only one queue or all of them.
        else:
            self._remote_nodes.status_fanout.request_history(
                [level, queue], self._remote_nodes.peers_with_history(), on_peer_histories
            )

    def local_history(self, query: Any) -> NodeHistory:
        """Return this node's history for a ``[resolution, queue name or None]`` query from this or another node."""
        level, name = query
        self._statistics.advance_time()
        if name is None:
            return self._statistics.timeseries.history_of(level, TOTAL) | {
                "lately": self._last_minute_counts(),
                "run_times": self._run_times(),
            }
        queue = self._replica.machine.queue_number(name)
        if queue is None:
            return _NO_HISTORY
        times = [row for row in self._run_times() if row[0] == name]
        return self._statistics.timeseries.history_of(level, queue) | {"run_times": times}

    def _local_history_for(self, level: int, visible: QueueScope) -> NodeHistory:
        """Return this node's combined history of the visible queues."""
        self._statistics.advance_time()
        last_minute = {name: counts for name, counts in self._last_minute_counts().items() if name in visible}
        queue_numbers = {
            number
            for number in self._statistics.timeseries.last_minute_counts()
            if self._replica.machine.queue_name(number) in visible
        }
        times = [row for row in self._run_times() if row[0] in visible]
        return self._statistics.timeseries.combined_history(level, queue_numbers) | {
            "lately": last_minute,
            "run_times": times,
        }

    def _run_times(self) -> list[list[Any]]:
        """Return this node's run time histograms, in rows that start with the queue name and the task type name."""
        machine = self._replica.machine
        return self._statistics.run_times.export(lambda kind: (machine.queue_name(kind[0]), machine.type_name(kind[1])))

    def _last_minute_counts(self) -> dict[str, list[int]]:
        """Return this node's event counts for the last minute, by queue name."""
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
