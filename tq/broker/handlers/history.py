"""HISTORY: what happened lately, as all nodes together know it (``broker/stats/timeseries.py``)."""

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

    def get_history(self, asker: Requester, message: m.History) -> None:
        queue, rid, seen = message.queue, message.rid, asker.principal.queues
        level = DAY if message.is_day else HOUR

        def answer(known: list[NodeHistory]) -> None:
            history = merge_histories(level, known)
            history["run_times"] = run_times.merge_run_times(known, self._statistics.now_ms())
            history["marks"] = [mark for mark in history["marks"] if _is_mark_visible(mark, seen)]
            run_or_send_error(asker, rid, lambda: asker.send(m.HistoryReply(rid, history)))

        def received(others: Mapping[str, NodeHistory | None]) -> None:
            answer([self.local_history([level, queue]), *[one or _NO_HISTORY for one in others.values()]])

        if queue is None and not seen.is_unrestricted:
            answer([self._local_history_for(level, seen)])  # others can only be asked for all queues, or for one
        else:
            self._remote_nodes.status_fanout.request_history(
                [level, queue], self._remote_nodes.peers_with_history(), received
            )

    def local_history(self, what: Any) -> NodeHistory:
        """What this node knows, for itself and for another one that asks."""
        level, name = what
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

    def _local_history_for(self, level: int, seen: QueueScope) -> NodeHistory:
        """Of the queues that there are for who asks."""
        self._statistics.advance_time()
        lately = {name: counts for name, counts in self._last_minute_counts().items() if name in seen}
        numbers = {
            number
            for number in self._statistics.timeseries.last_minute_counts()
            if self._replica.machine.queue_name(number) in seen
        }
        times = [row for row in self._run_times() if row[0] in seen]
        return self._statistics.timeseries.combined_history(level, numbers) | {"lately": lately, "run_times": times}

    def _run_times(self) -> list[list[Any]]:
        machine = self._replica.machine
        return self._statistics.run_times.export(lambda kind: (machine.queue_name(kind[0]), machine.type_name(kind[1])))

    def _last_minute_counts(self) -> dict[str, list[int]]:
        machine = self._replica.machine
        return {
            machine.queue_name(queue): counts
            for queue, counts in self._statistics.timeseries.last_minute_counts().items()
        }


def _is_mark_visible(mark: list[Any], seen: QueueScope) -> bool:
    """A pause is of a queue, a new leader of none."""
    queue = mark[2].get("queue")
    return queue is None or queue in seen
