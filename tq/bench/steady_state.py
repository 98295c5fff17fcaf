"""Measures end-to-end throughput and CPU time while the broker removes old tasks as fast as new ones arrive.

A cluster that has run for days purges one finished task and expires one tombstone for each new task. Short retention
settings produce that steady state within seconds. The broker does both jobs in the background, so it could appear
faster by falling behind. The load therefore pauses until they catch up, and a result counts only if they kept pace.
"""

import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Final

import attrs

from tq import Client, TaskSpec
from tq.bench import host_info
from tq.bench.tasks import NOOP
from tq.bench.testbed import BenchCluster
from tq.devserver.processes import ProcessFailed, Settings
from tq.errors import NotFound

BATCH: Final = 100
BATCHES_PER_SAMPLE: Final = 10
"""After this many batches, the load reads the counters and picks a task whose tombstone it will watch."""
BACKLOG_MAX: Final = 4_000
"""The load pauses while more tasks than this are waiting for a worker, a purge or their tombstone's expiry."""
EXPIRY_GRACE_SECONDS: Final = 1.0
PACE_TOLERANCE: Final = 0.05
"""The share by which the purges and the expired tombstones may each differ from the completed tasks."""
OVERTIME_SECONDS: Final = 180.0
POLL_SECONDS: Final = 0.01
_PAYLOAD: Final = b"x" * 100


@attrs.frozen
class Retention:
    finished_keep_tasks: int
    tombstone_keep_ms: int

    @property
    def settings(self) -> Settings:
        return {"retention": attrs.asdict(self)}


KEEP_EVERYTHING: Final = Retention(finished_keep_tasks=100_000_000, tombstone_keep_ms=0)


@attrs.frozen
class Progress:
    """The leader's counters, or the difference between two readings. ``expired`` counts tombstones."""

    seconds: float
    cpu_seconds: float
    completed: int
    purged: int
    expired: int

    def since(self, start: Progress) -> Progress:
        return Progress(*(end - begin for begin, end in zip(attrs.astuple(start), attrs.astuple(self), strict=True)))

    @property
    def is_steady(self) -> bool:
        """Whether purging and tombstone expiry both ran at the rate at which tasks completed."""
        tolerance = PACE_TOLERANCE * self.completed
        return self.completed > 0 and all(
            abs(count - self.completed) <= tolerance for count in (self.purged, self.expired)
        )

    @property
    def per_second(self) -> float:
        return self.completed / self.seconds

    @property
    def broker_us(self) -> float:
        return self.cpu_seconds * 1e6 / self.completed

    def describe(self) -> str:
        return f"{self.completed:,} tasks completed, {self.purged:,} purged, {self.expired:,} tombstones expired"


class Load:
    """Submits tasks to a new cluster that has workers, as fast as the cluster can run and remove them."""

    def __init__(self, cluster: BenchCluster, retention: Retention) -> None:
        self._cluster = cluster
        self._retention = retention
        self._submitted = 0
        self._recent: deque[Progress] = deque()  # The readings whose newest tombstones need not have expired yet.
        self._due_tombstones = 0
        self._watched: deque[tuple[int, str]] = deque()  # The number and ID of the last task of each sample.
        self._expired = 0

    def measure_empty_store(self, seconds: float) -> Progress:
        """Return the progress during ``seconds``, on a cluster that purges nothing."""
        self._run_until(lambda progress: progress.completed > 0, "no task completed")
        return self._run_until(lambda progress: progress.completed > 0, "no task completed", seconds)

    def measure_steady_state(self, seconds: float) -> Progress:
        """Return the progress during at least ``seconds`` of the steady state. Raises ``ProcessFailed`` without one."""
        self._run_until(lambda progress: progress.expired > 0, "no tombstone expired")
        return self._run_until(lambda progress: progress.is_steady, "the steady state was not reached", seconds)

    def _run_until(self, is_done: Callable[[Progress], bool], failure: str, seconds_min: float = 0.0) -> Progress:
        """Keep the load running until the progress since this call satisfies ``is_done``, and return that progress."""
        start = self._read()
        while True:
            total = self._read()
            progress = total.since(start)
            if progress.seconds >= seconds_min and is_done(progress):
                return progress
            if progress.seconds > seconds_min + OVERTIME_SECONDS:
                raise ProcessFailed(f"{failure} within {progress.seconds:.0f} s: {progress.describe()}")
            if self._count_backlog(total) > BACKLOG_MAX:
                time.sleep(POLL_SECONDS)
                continue
            for _ in range(BATCHES_PER_SAMPLE):
                tasks = self._cluster.client.submit_many([TaskSpec(NOOP, _PAYLOAD) for _ in range(BATCH)])
                self._submitted += BATCH
            self._watched.append((self._submitted, tasks[-1].id))

    def _count_backlog(self, total: Progress) -> int:
        """Record a reading, and return the largest backlog: unfinished tasks, overdue purges or overdue tombstones."""
        self._recent.append(total)
        due_s = total.seconds - self._retention.tombstone_keep_ms / 1000 - EXPIRY_GRACE_SECONDS
        while self._recent[0].seconds < due_s:
            self._due_tombstones = self._recent.popleft().purged
        return max(
            self._submitted - total.completed,
            total.completed - total.purged - self._retention.finished_keep_tasks,
            self._due_tombstones - total.expired,
        )

    def _read(self) -> Progress:
        stats = self._cluster.client.stats()
        events: Counter[str] = Counter()
        for _queue, event, count in stats["events"]:
            events[event] += count
        # The broker does not count expired tombstones. They expire in order, so the watched ones show how many have.
        client, watched = self._cluster.client, self._watched
        while watched and watched[0][0] <= events["purged"] and has_expired(client, watched[0][1]):
            self._expired = watched.popleft()[0]
        cpu_seconds = host_info.read_cpu_seconds(self._cluster.broker.pid)
        return Progress(time.monotonic(), cpu_seconds, events["completed"], events["purged"], self._expired)


def has_expired(client: Client, id: str | bytes) -> bool:
    """Return whether neither a task nor a tombstone has this ID."""
    try:
        client.get(id, parts=0)
    except NotFound as error:
        return not error.detail.get("purged")
    return False
