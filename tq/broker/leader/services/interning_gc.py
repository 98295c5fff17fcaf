"""The leader's service that sweeps for unused queue and type names, to free capacity for new ones.

A sweep starts when half of the capacity that the previous sweep left is used up. It does not start earlier, because it
scans every task. While commands are waiting for capacity (``leader/name_admission.py``), sweeps start sooner.
"""

from collections.abc import Callable
from typing import Any

from tq import limits
from tq.broker.core.periodic import Propose
from tq.broker.leader.name_admission import NameAdmission
from tq.errors import Backpressure, NotLeader, TqError
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import NamesForget
from tq.system import Clock

ROWS_PER_COMMAND = 500
COMMAND_BYTES = 16
PAUSE_MS_MIN = 10_000
PAUSE_FACTOR = 20  # Pause for this multiple of a sweep's duration, so that sweeping takes at most 5% of the time.
URGENT_PAUSE_FACTOR = 4  # The factor while commands are waiting.
REJECTED_PAUSE_MS = 60_000  # The pause after a sweep that has failed.
WARNING_THRESHOLD = limits.NAMES_MAX * 4 // 5


class NameCollector:
    def __init__(
        self,
        machine: Callable[[], StateMachine],
        clock: Clock,
        propose: Propose,
        log: Any,
        name_admission: NameAdmission,
    ) -> None:
        self._machine = machine
        self._clock = clock
        self._propose = propose
        self._log = log
        self._name_admission = name_admission  # Holds the commands that are waiting for room for new names.
        self._names_after_sweep = 0  # The number of names that the last garbage collection (sweep) left.
        self._is_in_flight = False
        # When this node began working on the current sweep, or None between sweeps.
        self._sweep_started_ms: int | None = None
        # No sweep starts before these times. The urgent one applies while commands are waiting.
        self._paused_until_ms = self._urgent_paused_until_ms = clock.monotonic_ms()
        self._has_warned = False

    def run_once(self) -> None:
        """Start or continue a garbage collection (sweep) of unused queue and task type names, if one is needed.

        A cluster can have only ``NAMES_MAX`` names of each kind. A sweep starts when commands are waiting because their
        new names do not fit. It also starts when the number of names has grown halfway from the last sweep's result to
        that limit. Sweeps are separated by a pause, which is shorter while commands are waiting.
        """
        self._name_admission.reject_expired()
        # ``_name_admission`` is truthy while commands are waiting.
        paused_until_ms = self._urgent_paused_until_ms if self._name_admission else self._paused_until_ms
        if self._is_in_flight or self._clock.monotonic_ms() < paused_until_ms:
            return
        machine = self._machine()
        name_count = max(machine.name_counts.values())
        self._warn_if_near_limit(name_count)
        if (
            self._name_admission
            or machine.is_sweeping
            or name_count >= (self._names_after_sweep + limits.NAMES_MAX) // 2
        ):
            self._propose_step()

    def _propose_step(self) -> None:
        """Propose the next command of a sweep. If no sweep is running, this command starts one."""
        if self._sweep_started_ms is None:
            self._sweep_started_ms = self._clock.monotonic_ms()
            # Commands that need room for new names wait for one whole sweep, so report each start. Continuing a sweep
            # that an earlier leader left unfinished does not count as a start.
            if not self._machine().is_sweeping:
                self._name_admission.on_sweep_started()
        try:
            self._propose(
                NamesForget(ROWS_PER_COMMAND),
                ROWS_PER_COMMAND,
                COMMAND_BYTES,
                lambda result, _index: self._on_applied(result),
            )
        except Backpressure, NotLeader:
            return  # The next tick tries again.
        self._is_in_flight = True

    def _on_applied(self, result: object) -> None:
        """Continue the sweep if ``result`` is False. Otherwise it has finished or failed, and a pause begins."""
        self._is_in_flight = False
        if result is False:
            self._propose_step()
            return
        now_ms = self._clock.monotonic_ms()
        started_ms, self._sweep_started_ms = self._sweep_started_ms, None
        if isinstance(result, TqError):  # For example, leadership was lost.
            self._paused_until_ms = self._urgent_paused_until_ms = now_ms + REJECTED_PAUSE_MS
            # No names will be freed soon, so the waiting commands are proposed whether or not their names fit.
            self._name_admission.on_sweep_finished(is_final_attempt=True)
        else:
            assert started_ms is not None
            # The larger of the numbers of queue names and type names. Its growth determines when the next sweep starts.
            self._names_after_sweep = max(self._machine().name_counts.values())
            duration_ms = now_ms - started_ms
            self._paused_until_ms = now_ms + max(PAUSE_MS_MIN, PAUSE_FACTOR * duration_ms)
            self._urgent_paused_until_ms = now_ms + URGENT_PAUSE_FACTOR * duration_ms
            self._name_admission.on_sweep_finished()

    def _warn_if_near_limit(self, name_count: int) -> None:
        is_near_limit = name_count >= WARNING_THRESHOLD
        if is_near_limit and not self._has_warned:
            self._log.warning(
                "the number of queue or task type names is near its limit. At the limit, tasks with new names are "
                "rejected",
                **self._machine().name_counts,
                limit=limits.NAMES_MAX,
            )
        self._has_warned = is_near_limit
