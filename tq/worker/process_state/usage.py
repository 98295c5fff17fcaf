"""What a worker says of itself in each heartbeat: processor, memory, tasks."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, Final

import psutil

from tq import revision
from tq.system import Clock
from tq.version import VERSION
from tq.worker.core import WorkerCore, WorkerState
from tq.worker.process_state.leak_check import LeakMonitor

INTERNAL_THREADS_MAX: Final = 50  # threads: those of trio's pool, the loops, the heartbeats
REVISION_WAIT_S: Final = 1.0

MEASUREMENT_ERRORS: Final = (psutil.Error, OSError)  # it is gone; or there is no descriptor left to look


def rss_bytes(pid: int | None = None) -> int:
    """Memory of a process, by default this one; 0 if that cannot be told."""
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except MEASUREMENT_ERRORS:
        return 0


def child_pids() -> list[int]:
    """Process ids of those that this process has started, and that run."""
    return [child.pid for child in psutil.Process().children()]


def versions() -> dict[str, str]:
    """What runs here: tq, and the user's code, if he says its version."""
    app = os.environ.get("TQ_APP_VERSION")
    return {"version": VERSION, "app_version": app[:100]} if app else {"version": VERSION}


class UsageReporter:
    """Called on the heartbeats' thread. Child processes are counted in, as long as they run."""

    def __init__(
        self,
        core: WorkerCore,
        slots: int,
        children: Callable[[], Iterable[int]],
        is_draining: Callable[[], bool],
        clock: Clock,
    ) -> None:
        """is_draining: a signal said so, though the core may not have heard of it yet."""
        self._is_draining = is_draining
        self._leak_monitor = LeakMonitor(INTERNAL_THREADS_MAX + slots)
        self._core = core
        self._clock = clock
        self._started_ms = clock.monotonic_ms()
        self._slots = slots
        self._child_pids = children
        self._processes = {os.getpid(): psutil.Process()}
        self._versions = versions()
        self._revision = revision.begin()
        self._measure()  # the first call begins the measurement

    def __call__(self) -> dict[str, Any]:
        """cpu_percent: of one processor, since the last call. stuck: handlers that run although their tasks are over.
        draining: there only if so; should the worker be killed now, what it holds goes back uncounted."""
        cpu, rss = self._measure()
        statistics = self._core.statistics
        running = list(self._core.attempts.running.values())  # a copy in one step: the loop goes on meanwhile
        is_draining = self._is_draining() or self._core.state is not WorkerState.RUNNING
        return {
            **({"draining": 1} if is_draining else {}),
            **self._leak_monitor.measure(),
            "cpu_percent": round(cpu),
            "rss_bytes": rss,
            "processes": len(self._processes),
            "uptime_ms": self._clock.monotonic_ms() - self._started_ms,
            "slots": self._slots,
            **self._versions,
            "revision": self._revision(REVISION_WAIT_S),
            "running": len(running),
            "stuck": sum(1 for job in running if job.is_abandoned),
            "claimed": statistics.claimed,
            "completed": statistics.completed,
            "failed": statistics.failed,
            "stopped": statistics.stopped,
            "stale": statistics.stale,
        }

    def _measure(self) -> tuple[float, int]:
        """Processor and memory of all that can be told of."""
        cpu, rss = 0.0, 0
        known, self._processes = self._processes, {}
        for pid in {os.getpid(), *self._child_pids()}:
            try:
                process = known.get(pid) or psutil.Process(pid)
                cpu += process.cpu_percent()
                rss += process.memory_info().rss
                self._processes[pid] = process
            except MEASUREMENT_ERRORS:
                continue
        return cpu, rss
