"""Leader only: propose the search for names of queues and types that nothing has any
more, so that there is room for new ones.

It begins when half of the room that the last one left is used up. Not sooner: it costs a look at every task,
and its first entry ends the way back to a version that does not know it. Such a cluster, and one that still
has older nodes, goes on with what it has. While something waits for room (``broker/leader/name_admission.py``), it
begins sooner.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tq import limits
from tq.broker.core.periodic import Propose
from tq.broker.leader.name_admission import NewNames
from tq.errors import Backpressure, NotLeader, TqError
from tq.statemachine.apply import Machine
from tq.statemachine.commands import NamesForget
from tq.system import Clock

SLICE = 500  # rows, an entry
COMMAND_BYTES = 16
REST_MS = 10_000
REST_TIMES = (
    20  # as long as the search took: at most a twentieth of the time goes into it, also when all names are in use
)
WANTED_REST_TIMES = 4  # the same while something waits for it
REFUSED_MS = 60_000  # until a cluster with older nodes is asked again
WARN_AT = limits.NAMES_MAX * 4 // 5


class ForgetNames:
    def __init__(
        self, machine: Callable[[], Machine], clock: Clock, propose: Propose, log: Any, wanted: NewNames
    ) -> None:
        self._machine = machine
        self._clock = clock
        self._propose = propose
        self._log = log
        self._wanted = wanted
        self._left = 0  # names behind the last search
        self._is_under_way = False
        self._began_ms: int | None = None
        self._rest_until_ms = self._wanted_rest_until_ms = clock.monotonic_ms()
        self._is_warned = False

    def run_once(self) -> None:
        self._wanted.look()
        rest_until_ms = self._wanted_rest_until_ms if self._wanted else self._rest_until_ms
        if self._is_under_way or self._clock.monotonic_ms() < rest_until_ms:
            return
        machine = self._machine()
        most = max(machine.names.values())
        self._warn(most)
        if self._wanted or machine.is_sweeping or most >= (self._left + limits.NAMES_MAX) // 2:
            self._step()

    def _step(self) -> None:
        if self._began_ms is None:
            self._began_ms = self._clock.monotonic_ms()
            if not self._machine().is_sweeping:
                self._wanted.search_begins()
        try:
            self._propose(NamesForget(SLICE), SLICE, COMMAND_BYTES, lambda answer, _index: self._done(answer))
        except (Backpressure, NotLeader):
            return  # the next look tries again
        self._is_under_way = True

    def _done(self, answer: object) -> None:
        self._is_under_way = False
        if answer is False:
            self._step()
            return
        now_ms = self._clock.monotonic_ms()
        began_ms, self._began_ms = self._began_ms, None
        if isinstance(answer, TqError):  # older nodes, or another leader
            self._rest_until_ms = self._wanted_rest_until_ms = now_ms + REFUSED_MS
            self._wanted.search_ended(is_last=True)
        else:
            assert began_ms is not None
            self._left = max(self._machine().names.values())
            took_ms = now_ms - began_ms
            self._rest_until_ms = now_ms + max(REST_MS, REST_TIMES * took_ms)
            self._wanted_rest_until_ms = now_ms + WANTED_REST_TIMES * took_ms
            self._wanted.search_ended()

    def _warn(self, most: int) -> None:
        """Once each time that it becomes so."""
        is_scarce = most >= WARN_AT
        if is_scarce and not self._is_warned:
            self._log.warning(
                "the number of queue or task type names is near its limit. At the limit, tasks with new names are "
                "rejected",
                **self._machine().names,
                limit=limits.NAMES_MAX,
            )
        self._is_warned = is_scarce
