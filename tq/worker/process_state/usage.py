"""Collects the statistics that a worker sends with each heartbeat: CPU, memory and task counts."""

import os
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import psutil

from tq import revision
from tq.system import Clock
from tq.version import VERSION
from tq.worker.core import WorkerCore, WorkerState
from tq.worker.lifecycle.watchdog import WatchedLoop
from tq.worker.process_state.restore import LeakMonitor

INTERNAL_THREADS_MAX: Final = 50  # Trio's thread pool, the event loops and the heartbeat thread.
RECENT_MS: Final = 300_000
REVISION_WAIT_S: Final = 1.0

MEASUREMENT_ERRORS: Final = (psutil.Error, OSError)  # The process has exited, or no descriptor is free to read /proc.


def rss_bytes(pid: int | None = None) -> int:
    """Return the resident memory of a process, by default this one, or 0 if it cannot be measured."""
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except MEASUREMENT_ERRORS:
        return 0


def child_pids() -> list[int]:
    return [child.pid for child in psutil.Process().children()]


def versions() -> dict[str, str]:
    """Return tq's version, and the app's version if ``TQ_APP_VERSION`` is set."""
    app_version = os.environ.get("TQ_APP_VERSION")
    return {"version": VERSION, "app_version": app_version[:100]} if app_version else {"version": VERSION}


class RecentOutcomes:
    """Derives the outcomes of about the last ``RECENT_MS`` from samples of the worker's lifetime counters."""

    def __init__(self) -> None:
        self._baseline = (0, 0)
        self._samples: deque[tuple[int, tuple[int, int]]] = deque()

    def measure(self, now_ms: int, completed: int, failed: int) -> dict[str, int]:
        self._samples.append((now_ms, (completed, failed)))
        while self._samples[0][0] <= now_ms - RECENT_MS:
            _sampled_ms, self._baseline = self._samples.popleft()
        completed_before, failed_before = self._baseline
        return {"recent_completed": completed - completed_before, "recent_failed": failed - failed_before}


class UsageReporter:
    """Builds the statistics of a heartbeat, including the usage of child processes. Called on the heartbeat thread."""

    def __init__(
        self,
        core: WorkerCore,
        slots: int,
        get_child_pids: Callable[[], Iterable[int]],
        is_draining: Callable[[], bool],
        clock: Clock,
        get_unhealthy_loop: Callable[[], WatchedLoop | None] = lambda: None,
    ) -> None:
        self._get_unhealthy_loop = get_unhealthy_loop
        # Returns whether a shutdown signal has arrived, even if the event loop has not handled it yet.
        self._is_draining = is_draining
        self._leak_monitor = LeakMonitor(INTERNAL_THREADS_MAX + slots + core.settings.spare_threads)
        self._core = core
        self._clock = clock
        self._started_ms = clock.monotonic_ms()
        self._recent_outcomes = RecentOutcomes()
        self._slots = slots
        self._child_pids = get_child_pids
        self._processes = {os.getpid(): psutil.Process()}
        self._versions = versions()
        self._revision = revision.begin()  # Returns tq's source revision, which a background thread determines.
        # psutil reports the CPU usage since its previous call, so this first call only sets the starting point.
        self._measure()

    def __call__(self) -> dict[str, Any]:
        """Return the current statistics.

        ``cpu_percent`` is relative to one CPU, since the previous call. ``stuck`` counts handlers that are still
        running although their attempts have ended. ``draining`` is present only while draining. If the worker is killed
        then, the broker releases its tasks without counting a crash. ``blocked_ms`` and ``blocked_loop`` are present
        only while an event loop is blocked. An embedded worker adds ``embedded``, and ``stuck_slots``, which counts the
        stuck handlers that have no spare thread. ``delayed_claim`` renews the leases of grants that are still arriving.
        """
        cpu, rss = self._measure()
        statistics = self._core.statistics
        # Copy atomically, because the event loop keeps changing it.
        running = list(self._core.attempts.running.values())
        is_draining = self._is_draining() or self._core.state is not WorkerState.RUNNING
        loop, is_embedded = self._get_unhealthy_loop(), self._core.settings.is_embedded
        return {
            **({"draining": 1} if is_draining else {}),
            **({} if (seq := self._core.delayed_claim) is None else {"delayed_claim": seq}),
            **({} if loop is None else {"blocked_ms": loop.blocked_ms, "blocked_loop": loop.name}),
            **({"embedded": 1, "stuck_slots": self._core.attempts.count_stuck_slots()} if is_embedded else {}),
            **self._leak_monitor.measure(),
            "cpu_percent": round(cpu),
            "rss_bytes": rss,
            "processes": len(self._processes),
            "uptime_ms": self._clock.monotonic_ms() - self._started_ms,
            "slots": self._slots,
            **self._versions,
            # A background thread looks up tq's source revision, so this waits briefly for the result.
            "revision": self._revision(REVISION_WAIT_S),
            "running": len(running),
            "stuck": sum(1 for attempt in running if attempt.is_abandoned),
            "claimed": statistics.claimed,
            "completed": statistics.completed,
            "failed": statistics.failed,
            **self._recent_outcomes.measure(self._clock.monotonic_ms(), statistics.completed, statistics.failed),
            "stopped": statistics.stopped,
            # The number of outcomes that the broker rejected because their attempts had already ended.
            "stale": statistics.stale,
        }

    def _measure(self) -> tuple[float, int]:
        """Return the total CPU percentage and resident memory of the processes that can be measured."""
        cpu, rss = 0.0, 0
        # psutil measures CPU usage since the last call on the same object, so the objects are reused. Rebuilding the
        # dict drops the processes that have exited.
        previous, self._processes = self._processes, {}
        for pid in {os.getpid(), *self._child_pids()}:
            try:
                process = previous.get(pid) or psutil.Process(pid)
                cpu += process.cpu_percent()
                rss += process.memory_info().rss
                self._processes[pid] = process
            except MEASUREMENT_ERRORS:
                continue
        return cpu, rss
