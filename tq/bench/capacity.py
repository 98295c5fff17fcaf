"""The capacity curve: how many tasks start per second, and how soon, at each rate of single submissions.

The load resembles a fleet of web servers. Tasks with 1 KB of JSON arrive at random times, whether or not earlier ones
have a response, and one default worker runs them. Latencies count from the planned arrival, so that a slow broker
cannot hide its delays by slowing the generator down. Each rate gets a new cluster, with TLS and an API key.
"""

import itertools
import json
import math
import random
import selectors
import tempfile
import time
from array import array
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import attrs

from tq import limits
from tq.bench.app_tasks import record_start, save_starts
from tq.bench.measurements import Measurement, format_figure, get_percentile
from tq.bench.steady_state import EXPIRY_GRACE_SECONDS, PACE_TOLERANCE, Retention, has_expired
from tq.bench.submitters import CONNECTIONS, Connection, Requests
from tq.bench.testbed import OVERTIME_SECONDS
from tq.bench.tls_testbed import TlsBenchCluster
from tq.devserver.processes import ProcessFailed
from tq.model import task_spec
from tq.net.options import ConnectionOptions
from tq.protocol.peer import ConnectionLost

RATES: Final = (250, 1_000, 2_000, 3_000, 4_000, 5_000, 7_000, 10_000, 20_000)
WARM_UP_SECONDS: Final = 0.5
# A rate is sustained if 99% of the offered tasks are accepted and started within these times.
SUBMIT_MS_MAX: Final = 50
START_MS_MAX: Final = 100
_ORDER: Final = json.dumps({f"field{number}": "x" * 36 for number in range(20)})
_DUE_PLACEHOLDER: Final = b"@" * 18  # Each request replaces it with its planned arrival, padded to the same length.
_PAYLOAD: Final = b'{"due_s":%b,"order":%b}' % (_DUE_PLACEHOLDER, _ORDER.encode())


@attrs.frozen
class Point:
    """The result of one offered rate. A percentile is infinite if too few tasks were accepted or started."""

    rate: int
    started_per_second: float
    submit_p99_ms: float
    start_p50_ms: float
    start_p99_ms: float
    rejected: int
    elections: int
    expired_leases: int
    is_retention_behind: bool = False

    @property
    def is_sustained(self) -> bool:
        is_prompt = self.submit_p99_ms < SUBMIT_MS_MAX and self.start_p99_ms < START_MS_MAX
        return is_prompt and not self.rejected and not self.is_retention_behind

    def describe(self) -> str:
        latencies = {"submit p99": self.submit_p99_ms, "start p50": self.start_p50_ms, "start p99": self.start_p99_ms}
        parts = [f"{name} {format_figure(ms)} ms" for name, ms in latencies.items() if ms < math.inf]
        if self.start_p99_ms == math.inf:
            parts.append("backlog grows")
        faults = {"rejected": self.rejected, "elections": self.elections, "expired leases": self.expired_leases}
        return ", ".join(parts + [f"{name}: {count:,}" for name, count in faults.items() if count])


def summarize(points: Sequence[Point]) -> Iterator[Measurement]:
    """Yield the peak, the sustained rate and the curve. ``points`` are in ascending order of their rates."""

    def row(label: str, value: float | None, note: str) -> Measurement:
        return Measurement("capacity", label, value, "/s", None, "higher", note, is_headline=True)

    peak = max(points, key=lambda point: point.started_per_second)
    yield row("Peak of tasks started", peak.started_per_second, f"{peak.rate:,} offered")
    if sustained := [point for point in points if point.is_sustained]:
        yield row("Highest sustained rate", sustained[-1].rate, sustained[-1].describe())
    else:
        yield row("Highest sustained rate", None, "no rate met the latency targets")
    for point in points:
        yield row(f"Tasks started, {point.rate:,} offered", point.started_per_second, point.describe())


def measure_rate(nodes: int, rate: int, seconds: float, keep_seconds: float | None = None) -> Point:
    """Offer ``rate`` tasks per second to a new cluster. Raises ``ProcessFailed``.

    With ``keep_seconds``, the cluster keeps finished tasks for about that long, and then their tombstones. The
    measurement starts when the first tombstones expire.
    """
    settings, warm_up_seconds = None, WARM_UP_SECONDS
    if keep_seconds is not None:
        settings = Retention(round(rate * keep_seconds), round(1000 * keep_seconds)).settings
        warm_up_seconds = 2 * keep_seconds + EXPIRY_GRACE_SECONDS
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        TlsBenchCluster(nodes, Path(folder), settings) as cluster,
    ):
        cluster.start_workers(1, None, "tq.bench.app_tasks")
        client, load = cluster.client, _Load(rate, seconds, warm_up_seconds)
        term = client.stats()["raft"]["term"]
        try:
            load.run(cluster.connection_options)
        except (ConnectionLost, OSError) as error:
            raise ProcessFailed(f"the load lost a connection: {error}\n{cluster.broker.tail()}") from error
        # Tasks are purged in order, and their tombstones expire in order, so one task shows the progress of both.
        is_retention_behind = keep_seconds is not None and not has_expired(client, load.old_task_id)
        path = Path(folder, "starts")
        saving = client.submit(save_starts.name, bytes(path), priority=limits.PRIORITY_MAX)
        client.wait(saving.id, timeout=OVERTIME_SECONDS)
        times = array("d", path.read_bytes())
        stats = client.stats()
    starts = list(zip(times[::2], times[1::2], strict=True))
    delays = [started_s - due_s for due_s, started_s in starts if load.is_measured(due_s)]
    return Point(
        rate,
        started_per_second=sum(load.is_measured(started_s) for _due_s, started_s in starts) / seconds,
        submit_p99_ms=load.percentile_ms(load.latencies, 0.99),
        start_p50_ms=load.percentile_ms(delays, 0.5),
        start_p99_ms=load.percentile_ms(delays, 0.99),
        rejected=load.rejected,
        elections=stats["raft"]["term"] - term,
        expired_leases=stats["leases_expired"],
        is_retention_behind=is_retention_behind,
    )


class _Load:
    """Submits tasks at random times. A task whose connection is full counts as offered, but is never sent.

    Attributes:
        old_task_id: A task whose age exceeds the warm-up when the load ends, by the delay that retention may have.
    """

    def __init__(self, rate: int, seconds: float, warm_up_seconds: float) -> None:
        self.rejected = 0
        self.old_task_id = b""
        self.latencies: list[float] = []
        self._rate = rate
        self._seconds = seconds
        self._warm_up_seconds = warm_up_seconds
        self._start_s = math.inf
        self._offered = 0
        self._requests = Requests(task_spec.Spec(b"", record_start.name, _PAYLOAD))

    def is_measured(self, time_s: float) -> bool:
        return self._start_s <= time_s < self._start_s + self._seconds

    def percentile_ms(self, durations: list[float], share: float) -> float:
        """Return a percentile of all offered tasks. Those without a duration count as infinitely slow."""
        return 1000 * get_percentile(sorted(durations) + [math.inf] * (self._offered - len(durations)), share)

    def run(self, options: ConnectionOptions) -> None:
        with ExitStack() as stack, selectors.DefaultSelector() as selector:
            connections = [Connection(options) for _ in range(CONNECTIONS)]
            for connection in connections:
                selector.register(stack.enter_context(connection.socket), selectors.EVENT_READ, connection)
            due_s, turns = time.monotonic(), itertools.cycle(connections)
            self._start_s = due_s + self._warm_up_seconds
            old_until_s = due_s + (1 - PACE_TOLERANCE) * self._seconds
            # The load continues until the last measured task has had time to start.
            while (now_s := time.monotonic()) < self._start_s + self._seconds + WARM_UP_SECONDS:
                while due_s <= now_s:
                    self._submit(next(turns), due_s)
                    due_s += random.expovariate(self._rate)
                if now_s < old_until_s:
                    self.old_task_id = self._requests.last_task_id
                for key, _events in selector.select(due_s - time.monotonic()):
                    self._read_responses(key.data)

    def _submit(self, connection: Connection, due_s: float) -> None:
        self._offered += self.is_measured(due_s)
        if connection.has_capacity:
            rid, frame = self._requests.build()
            connection.submit(rid, frame.replace(_DUE_PLACEHOLDER, b"%18.6f" % due_s, 1), due_s)

    def _read_responses(self, connection: Connection) -> None:
        for due_s, rejection in connection.receive():
            if rejection is not None:
                self.rejected += 1
            elif self.is_measured(due_s):
                self.latencies.append(time.monotonic() - due_s)
