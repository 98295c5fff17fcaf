"""HISTORY: what happened lately, as all nodes together know it (``broker/stats/timeseries.py``)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import attrs

from tq.auth.permissions import Queues
from tq.broker.cluster.remote_nodes import OtherNodes
from tq.broker.core.deferred_replies import attempt
from tq.broker.core.requester import Asker
from tq.broker.replica.replica import Replica
from tq.broker.stats import run_times
from tq.broker.stats.counters import Statistics
from tq.broker.stats.timeseries import ALL, DAY, HOUR, Known, joined
from tq.protocol import messages as m

_NOTHING: Final[Known] = {}


@attrs.frozen(eq=False)
class HistoryRequests:
    _replica: Replica
    _statistics: Statistics
    _others: OtherNodes

    def history(self, asker: Asker, message: m.History) -> None:
        queue, rid, seen = message.queue, message.rid, asker.principal.queues
        level = DAY if message.is_day else HOUR

        def answer(known: list[Known]) -> None:
            history = joined(level, known)
            history["run_times"] = run_times.joined(known, self._statistics.now_ms())
            history["marks"] = [mark for mark in history["marks"] if _is_seen(mark, seen)]
            attempt(asker, rid, lambda: asker.send(m.HistoryReply(rid, history)))

        def received(others: Mapping[str, Known | None]) -> None:
            answer([self.own([level, queue]), *[one or _NOTHING for one in others.values()]])

        if queue is None and not seen.are_all:
            answer([self._own_of(level, seen)])  # others can only be asked for all queues, or for one
        else:
            self._others.gather.ask_recent([level, queue], self._others.with_history(), received)

    def own(self, what: Any) -> Known:
        """What this node knows, for itself and for another one that asks."""
        level, name = what
        self._statistics.pass_time()
        if name is None:
            return self._statistics.recent.known_of(level, ALL) | {
                "lately": self._lately(),
                "run_times": self._run_times(),
            }
        queue = self._replica.machine.number_of_queue(name)
        if queue is None:
            return _NOTHING
        times = [row for row in self._run_times() if row[0] == name]
        return self._statistics.recent.known_of(level, queue) | {"run_times": times}

    def _own_of(self, level: int, seen: Queues) -> Known:
        """Of the queues that there are for who asks."""
        self._statistics.pass_time()
        lately = {name: counts for name, counts in self._lately().items() if name in seen}
        numbers = {
            number for number in self._statistics.recent.lately() if self._replica.machine.queue_name(number) in seen
        }
        times = [row for row in self._run_times() if row[0] in seen]
        return self._statistics.recent.known_of_all(level, numbers) | {"lately": lately, "run_times": times}

    def _run_times(self) -> list[list[Any]]:
        machine = self._replica.machine
        return self._statistics.run_times.known(lambda kind: (machine.queue_name(kind[0]), machine.type_name(kind[1])))

    def _lately(self) -> dict[str, list[int]]:
        machine = self._replica.machine
        return {machine.queue_name(queue): counts for queue, counts in self._statistics.recent.lately().items()}


def _is_seen(mark: list[Any], seen: Queues) -> bool:
    """A pause is of a queue, a new leader of none."""
    queue = mark[2].get("queue")
    return queue is None or queue in seen
