"""Strategies that run the journal's sync on the event loop, on a thread, or on either depending on the disk's speed.

On a fast disk, a sync takes 0.3 ms and switching to a thread adds half of that, so **inline** is faster. On a slow
disk, the event loop must keep serving keepalives and reads, so a **thread** syncs and wakes the loop afterwards.

**auto** syncs inline until the median or the p99 of the recent syncs exceeds its threshold. It switches back at half of
those thresholds, to avoid flapping. A single low threshold on the p99 would react to every stall of a busy CPU, which
the thread makes worse. A single sync that takes long enough to delay heartbeats also selects the thread.
While the event loop has nothing else to do, as on a follower without clients, moderately slow syncs stay inline too.

Only one job runs at a time. The thread touches only the job, and ``take`` returns the result to the event loop.
"""

from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from typing import Literal, Protocol

import attrs

from tq import limits
from tq.errors import InternalError
from tq.system import Clock

SyncMode = Literal["inline", "thread", "auto"]
Job = Callable[[], None]
_MODE_CHECK_INTERVAL = 32  # the number of syncs between two checks of the percentiles
_STALL_MS = 100
_IDLE_LOOP_MEDIAN_MS_MAX = 5


@attrs.define
class SyncResult:
    """The outcome of a sync job. ``error`` is None if the job succeeded."""

    error: OSError | None
    duration_ms: float


@attrs.frozen
class SyncStatistics:
    """The number of syncs since startup, and percentiles of the last ``SYNC_SAMPLES`` durations."""

    mode: str
    syncs: int
    last_ms: float
    p50_ms: float
    p99_ms: float


class SyncStrategy(Protocol):
    """A way to run the Raft log's write-and-fsync jobs, one at a time.

    ``wake`` is called, from any thread, when a job finishes after ``start`` has returned.
    """

    wake: Callable[[], None] | None

    def start(self, job: Job) -> None:
        """Run the job, either inline or on a thread. No other job may be in flight."""
        ...

    def take(self) -> SyncResult | None:
        """Return the job's result once it has finished, or else None. Each result is returned only once."""
        ...

    @property
    def in_flight(self) -> bool: ...
    def statistics(self) -> SyncStatistics: ...
    def close(self) -> None:
        """Wait until no job is running."""
        ...


class SyncDurations:
    """The durations of the most recent disk syncs, up to ``SYNC_SAMPLES`` of them."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=limits.SYNC_SAMPLES)
        self.count = 0

    def add(self, duration_ms: float) -> None:
        self._samples.append(duration_ms)
        self.count += 1

    @property
    def last_ms(self) -> float:
        return self._samples[-1] if self._samples else 0.0

    def percentile(self, percent: int) -> float:
        """Return a percentile of the recent durations in milliseconds, or 0 if there are none."""
        if not self._samples:
            return 0.0
        return sorted(self._samples)[(len(self._samples) - 1) * percent // 100]

    def statistics(self, mode: str) -> SyncStatistics:
        return SyncStatistics(mode, self.count, self.last_ms, self.percentile(50), self.percentile(99))


class InlineSync:
    """Runs each job on the calling thread."""

    def __init__(self, clock: Clock, durations: SyncDurations | None = None) -> None:
        self.wake: Callable[[], None] | None = None
        self.durations = SyncDurations() if durations is None else durations
        self._clock = clock
        self._result: SyncResult | None = None

    def start(self, job: Job) -> None:
        """Run the job to completion now, and keep its result for ``take``."""
        if self._result is not None:
            raise InternalError("cannot start a sync while another is in progress")
        self._result = _run_job(job, self._clock)
        self.durations.add(self._result.duration_ms)

    def take(self) -> SyncResult | None:
        result, self._result = self._result, None
        return result

    @property
    def in_flight(self) -> bool:
        """Whether a job has run and ``take`` has not collected its result yet."""
        return self._result is not None

    def statistics(self) -> SyncStatistics:
        return self.durations.statistics("inline")

    def close(self) -> None:
        pass


class ThreadSync:
    """Runs jobs on a thread that starts with the first job and exits in ``close``."""

    def __init__(self, clock: Clock, durations: SyncDurations | None = None) -> None:
        # The sync thread calls this after each job, so that the event loop collects the result.
        self.wake: Callable[[], None] | None = None
        self.durations = SyncDurations() if durations is None else durations
        self._clock = clock
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._results: deque[SyncResult] = deque()  # append and popleft are atomic, so no lock is needed
        self._thread: Thread | None = None
        self._in_flight = False

    def start(self, job: Job) -> None:
        """Queue a job for the sync thread, which is started on first use. Only one job may be in progress."""
        if self._in_flight:
            raise InternalError("cannot start a sync while another is in progress")
        if self._thread is None:
            self._thread = Thread(target=self._run_thread, name="tq-journal-sync", daemon=True)
            self._thread.start()
        self._in_flight = True
        self._jobs.put(job)

    def _run_thread(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._results.append(_run_job(job, self._clock))
            wake = self.wake
            if wake is not None:
                wake()

    def take(self) -> SyncResult | None:
        """Return the result of the job that the thread has finished, or None if there is none yet."""
        if not self._results:
            return None
        result = self._results.popleft()
        self._in_flight = False
        self.durations.add(result.duration_ms)
        return result

    @property
    def in_flight(self) -> bool:
        return self._in_flight

    def statistics(self) -> SyncStatistics:
        return self.durations.statistics("thread")

    def close(self) -> None:
        """Stop the sync thread, after waiting for any job in progress."""
        self.wake = None
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None


class AutoSync:
    """Switches between inline and threaded syncs according to their recent durations.

    Attributes:
        is_loop_idle: Returns whether the event loop has no clients to serve during a sync.
    """

    def __init__(self, clock: Clock) -> None:
        self.is_loop_idle: Callable[[], bool] = lambda: False
        self._durations = SyncDurations()
        self._inline = InlineSync(clock, self._durations)
        self._thread = ThreadSync(clock, self._durations)
        self._current: InlineSync | ThreadSync = self._inline  # The strategy in use.
        self._is_slow = self._is_very_slow = False
        self._last_check_count = 0  # How many syncs had finished when the strategy was last chosen.

    @property
    def wake(self) -> Callable[[], None] | None:
        return self._thread.wake

    @wake.setter
    def wake(self, wake: Callable[[], None] | None) -> None:
        self._thread.wake = wake

    def start(self, job: Job) -> None:
        if not self._current.in_flight:
            self._rate_disk()
            needs_thread = self._is_very_slow or (self._is_slow and not self.is_loop_idle())
            self._current = self._thread if needs_thread else self._inline
        self._current.start(job)

    def _rate_disk(self) -> None:
        """Reassess the disk's speed after every ``_MODE_CHECK_INTERVAL`` syncs, and after each slow one."""
        last_ms = self._durations.last_ms
        is_due = self._durations.count >= self._last_check_count + _MODE_CHECK_INTERVAL
        if not is_due and last_ms <= limits.SYNC_P99_SLOW_MS:
            return
        self._last_check_count = self._durations.count
        p50_ms, p99_ms = self._durations.percentile(50), self._durations.percentile(99)

        def exceeds(median_ms: float, did_exceed: bool) -> bool:
            scale = 0.5 if did_exceed else 1
            return p50_ms > median_ms * scale or p99_ms > limits.SYNC_P99_SLOW_MS * scale or last_ms > _STALL_MS

        self._is_slow = exceeds(limits.SYNC_MEDIAN_SLOW_MS, self._is_slow)
        self._is_very_slow = exceeds(_IDLE_LOOP_MEDIAN_MS_MAX, self._is_very_slow)

    def take(self) -> SyncResult | None:
        return self._current.take()

    @property
    def in_flight(self) -> bool:
        return self._current.in_flight

    def statistics(self) -> SyncStatistics:
        mode = "thread" if self._current is self._thread else "inline"
        return self._durations.statistics(f"auto: {mode}")

    def close(self) -> None:
        self._thread.close()


def new_sync(mode: SyncMode, clock: Clock) -> SyncStrategy:
    match mode:
        case "inline":
            return InlineSync(clock)
        case "thread":
            return ThreadSync(clock)
        case "auto":
            return AutoSync(clock)


def _run_job(job: Job, clock: Clock) -> SyncResult:
    """Run a job, and return its duration and any OSError."""
    started_s = clock.monotonic_s()
    failure: OSError | None = None
    try:
        job()
    except OSError as error:
        failure = error
    return SyncResult(failure, (clock.monotonic_s() - started_s) * 1000)
