"""Describes and measures the host machine, without which benchmark results cannot be interpreted."""

import os
import platform
import time
from collections.abc import Callable
from importlib import metadata
from pathlib import Path

import attrs
import psutil

from tq import limits, portability
from tq.bench.measurements import LatencySummary, summarize_latencies

SYNC_BYTES = 4_096
SAMPLE_SECONDS_MIN = 0.1
CALIBRATION_LOOPS = 100_000
CALIBRATION_ROUNDS = 5
LIBRARIES = ("tq", "trio", "cbor2", "lmdb", "pysyncobj")


@attrs.frozen
class HostInfo:
    """The hardware and software that a benchmark ran on. The field names appear in ``tq bench --json``.

    Attributes:
        python_step_ns: The time per iteration of a fixed calibration loop, which reflects interpreter and CPU speed.
        sync: The latency of a small write followed by fdatasync.
        busy_before: The percentage of all cores that was in use just before the run.
        is_realtime: Whether the process has real-time priority (``chrt``), which shields it from other processes.
    """

    cores: int
    memory_gb: float
    processor: str
    kernel: str
    python: str
    python_step_ns: float
    libraries: dict[str, str]
    sync: LatencySummary
    busy_before: float
    is_realtime: bool

    def format_lines(self) -> list[str]:
        versions = " · ".join(f"{name} {version}" for name, version in self.libraries.items())
        return [
            f"{self.cores} cores ({self.processor}), {self.memory_gb:.1f} GB, {platform.system()} {self.kernel}",
            f"CPU used by other processes before the run: {self.busy_before:.0f} %"
            + (" · run at real-time priority" if self.is_realtime else ""),
            f"Python {self.python}, {self.python_step_ns:.0f} ns per calibration loop · {versions}",
            f"write and fdatasync of 4 KiB: p50 {self.sync.p50_ms:.2f} ms, p99 {self.sync.p99_ms:.2f} ms",
        ]


def gather(folder: Path, syncs: int = 200, busy_seconds: float = 1.0) -> HostInfo:
    """Inspect this machine, measuring the disk that contains ``folder``.

    ``syncs`` is the number of synced writes to time. The CPU load is sampled for ``busy_seconds``.
    """
    return HostInfo(
        cores=portability.usable_cpu_count(),
        memory_gb=psutil.virtual_memory().total / 1e9,
        processor=portability.read_proc_fields("cpuinfo").get("model name") or platform.machine(),
        kernel=platform.release(),
        python=platform.python_version(),
        python_step_ns=_measure_loop_ns(),
        libraries={name: metadata.version(name) for name in LIBRARIES},
        sync=summarize_latencies(_measure_syncs(folder / "sync-probe", syncs)),
        busy_before=psutil.cpu_percent(interval=busy_seconds),
        is_realtime=portability.has_realtime_priority(),
    )


def _measure_loop_ns() -> float:
    """Return the nanoseconds per iteration of a fixed Python loop, taking the best of several rounds.

    The figure makes benchmark results from different machines comparable. An interpreter's build options can change its
    speed by a third, and a shared host can change it by more.
    """
    times = []
    for _ in range(CALIBRATION_ROUNDS):
        table: dict[int, tuple[int, str]] = {}
        started = time.perf_counter()
        for number in range(CALIBRATION_LOOPS):
            table[number & 7] = (number, str(number))
        times.append(time.perf_counter() - started)
    return min(times) / CALIBRATION_LOOPS * 1e9


def _measure_syncs(path: Path, count: int) -> list[float]:
    """Return the durations in seconds of ``count`` small synced writes."""
    block = b"\xa5" * SYNC_BYTES
    times = []
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        for _ in range(count):
            started = time.perf_counter()
            os.write(descriptor, block)
            portability.sync_data(descriptor)
            times.append(time.perf_counter() - started)
    finally:
        os.close(descriptor)
        path.unlink()
    return times


def read_memory_mb(pid: int) -> tuple[float, float]:
    """Return a process's anonymous and resident memory in MB. Only the latter includes the store's mapped pages.

    Only Linux reports anonymous memory. On other systems, both figures are the resident memory.
    """
    fields = portability.read_proc_fields(f"{pid}/status")
    if not fields:
        resident_mb = psutil.Process(pid).memory_info().rss / limits.MIB
        return resident_mb, resident_mb
    anonymous_kb, resident_kb = (int(fields[name].split()[0]) for name in ("RssAnon", "VmRSS"))
    return anonymous_kb / 1024, resident_kb / 1024


class BackgroundLoad:
    """Measures the share of the machine's CPU that processes outside the benchmark use."""

    def __init__(self, read_use: Callable[[], tuple[float, float]] | None = None) -> None:
        """Take the first sample. ``read_use`` returns the machine's total CPU seconds and those of other processes."""
        self._read_cpu_use = read_use or read_cpu_use
        self._last_sample = self._read_cpu_use()
        self._percent = 0.0

    def sample_percent(self) -> float:
        """Return the percentage of total CPU time that other processes have used since the last sample.

        If the last sample is too recent to give a meaningful figure, the previous percentage is returned.
        """
        total, background = self._read_cpu_use()
        if total - self._last_sample[0] > SAMPLE_SECONDS_MIN:
            share = (background - self._last_sample[1]) / (total - self._last_sample[0])
            self._percent = min(100.0, max(0.0, share * 100))
            self._last_sample = total, background
        return self._percent


def read_cpu_use() -> tuple[float, float]:
    """Return the machine's total CPU seconds since boot (busy and idle), and those used by other processes.

    This process and its exited children do not count as other processes.
    """
    seconds = psutil.cpu_times()._asdict()  # macOS reports only user, nice, system and idle.
    used = sum(seconds.get(state, 0.0) for state in ("user", "nice", "system", "irq", "softirq", "steal"))
    # The first four values of `os.times` are the user and system times of this process and of its exited children.
    return used + seconds["idle"] + seconds.get("iowait", 0.0), used - sum(os.times()[:4])


def read_cpu_seconds(pid: int) -> float:
    """Return a process's user and system CPU time."""
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)
