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
from tq.broker.leader.name_admission import NameAdmission
from tq.errors import Backpressure, NotLeader, TqError
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import NamesForget
from tq.system import Clock

ROWS_PER_COMMAND = 500  # rows, an entry
COMMAND_BYTES = 16
PAUSE_MS_MIN = 10_000
PAUSE_FACTOR = (
    20  # as long as the search took: at most a twentieth of the time goes into it, also when all names are in use
)
URGENT_PAUSE_FACTOR = 4  # the same while something waits for it
REJECTED_PAUSE_MS = 60_000  # until a cluster with older nodes is asked again
WARNING_THRESHOLD = limits.NAMES_MAX * 4 // 5


class NameCollector:
    def __init__(
        self, machine: Callable[[], StateMachine], clock: Clock, propose: Propose, log: Any, wanted: NameAdmission
    ) -> None:
        self._machine = machine
        self._clock = clock
        self._propose = propose
        self._log = log
        self._name_admission = wanted
        self._names_after_sweep = 0  # names behind the last search
        self._is_in_flight = False
        self._sweep_started_ms: int | None = None
        self._paused_until_ms = self._urgent_paused_until_ms = clock.monotonic_ms()
        self._has_warned = False

    def run_once(self) -> None:
        self._name_admission.reject_expired()
        rest_until_ms = self._urgent_paused_until_ms if self._name_admission else self._paused_until_ms
        if self._is_in_flight or self._clock.monotonic_ms() < rest_until_ms:
            return
        machine = self._machine()
        most = max(machine.name_counts.values())
        self._warn_if_near_limit(most)
        if self._name_admission or machine.is_sweeping or most >= (self._names_after_sweep + limits.NAMES_MAX) // 2:
            self._propose_step()

    def _propose_step(self) -> None:
        if self._sweep_started_ms is None:
            self._sweep_started_ms = self._clock.monotonic_ms()
            if not self._machine().is_sweeping:
                self._name_admission.on_sweep_started()
        try:
            self._propose(
                NamesForget(ROWS_PER_COMMAND),
                ROWS_PER_COMMAND,
                COMMAND_BYTES,
                lambda answer, _index: self._on_applied(answer),
            )
        except (Backpressure, NotLeader):
            return  # the next look tries again
        self._is_in_flight = True

    def _on_applied(self, answer: object) -> None:
        self._is_in_flight = False
        if answer is False:
            self._propose_step()
            return
        now_ms = self._clock.monotonic_ms()
        began_ms, self._sweep_started_ms = self._sweep_started_ms, None
        if isinstance(answer, TqError):  # older nodes, or another leader
            self._paused_until_ms = self._urgent_paused_until_ms = now_ms + REJECTED_PAUSE_MS
            self._name_admission.on_sweep_finished(is_last=True)
        else:
            assert began_ms is not None
            self._names_after_sweep = max(self._machine().name_counts.values())
            took_ms = now_ms - began_ms
            self._paused_until_ms = now_ms + max(PAUSE_MS_MIN, PAUSE_FACTOR * took_ms)
            self._urgent_paused_until_ms = now_ms + URGENT_PAUSE_FACTOR * took_ms
            self._name_admission.on_sweep_finished()

    def _warn_if_near_limit(self, most: int) -> None:
        """Once each time that it becomes so."""
        is_scarce = most >= WARNING_THRESHOLD
        if is_scarce and not self._has_warned:
            self._log.warning(
                "the number of queue or task type names is near its limit. At the limit, tasks with new names are "
                "rejected",
                **self._machine().name_counts,
                limit=limits.NAMES_MAX,
            )
        self._has_warned = is_scarce
