"""A fresh broker or cluster for one benchmark scenario, with its load generators and workers.

Clients and workers get the addresses of all nodes, with the leader's first, so that they connect to the leader.
"""

import json
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

import attrs

from tq import Client, TaskSpec
from tq.bench.load_generators import READY
from tq.devserver.processes import Broker, Process, ProcessFailed, Sandbox, Settings, start_all, wait_until

HANDLERS = "tq.bench.tasks"
DEFAULT_QUEUE = "default"
SETTINGS: Settings = {"limits": {"disk_free_min_bytes": 0}}
START_DELAY_SECONDS = 0.05  # Time for every generator to notice its gate file.
READY_SECONDS_MAX = 60.0
OVERTIME_SECONDS = 60.0  # How long a generator may wait for its last responses.
POLL_SECONDS = 0.005
WORKERS_READY_SECONDS_MAX = 30.0
SLOW_POLL_SECONDS = 0.05  # More frequent polling would distort the leader's CPU time.
FINISH_SECONDS_MAX = 300.0


@attrs.frozen
class LoadResult:
    """One load generator's results: the tasks accepted during its run, and its request latencies."""

    tasks: int
    seconds: float
    count: int
    p50_ms: float
    p99_ms: float
    max_ms: float


class BenchCluster:
    """A context manager that starts a cluster, and on exit stops every process that it started."""

    def __init__(self, nodes: int = 1, profile: str = "default", settings: Settings | None = None) -> None:
        """Create ``nodes`` brokers without starting them.

        ``profile`` is the value of the ``cluster.profile`` setting, and applies only if there are several nodes.
        ``settings`` contains further sections of the broker configuration.
        """
        self.sandbox = Sandbox("tq-bench-")
        merged = {**SETTINGS, **(settings or {})}
        if nodes == 1:
            self.brokers = [self.sandbox.broker(merged)]
        else:
            self.brokers = self.sandbox.brokers(nodes, {**merged, "cluster": {"profile": profile}})
        self.workers: list[Process] = []
        self.client: Client
        self.environ: dict[str, str] = {}  # Additional variables for generators and workers.
        self._load_count = 0

    def __enter__(self) -> Self:
        try:
            start_all(self.brokers)
            self.broker = self.wait_for_leader()
            self.client = self.connect()
        except BaseException:
            self.sandbox.close()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self.client.close()
        self.sandbox.close()

    def connect(self) -> Client:
        return Client(self.addresses)

    def wait_for_leader(self) -> Broker:
        """Wait until a broker is the leader, and return it. Raises ``ProcessFailed`` on timeout."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        while time.monotonic() < deadline:
            for broker in self.brokers:
                if broker.alive and broker.is_leader():
                    return broker
            time.sleep(POLL_SECONDS)
        raise ProcessFailed(f"no leader was elected within {READY_SECONDS_MAX:g} s\n{self.brokers[0].tail()}")

    @property
    def addresses(self) -> str:
        """The comma-separated addresses of all nodes, starting with the initial leader."""
        others = [broker for broker in self.brokers if broker is not self.broker]
        return ",".join(broker.address for broker in (self.broker, *others))

    # ---- loads -------------------------------------------------------------------------------------

    def run_load(self, kind: str, seconds: float, processes: int = 1, **options: object) -> list[LoadResult]:
        """Run load generators to completion and return their results."""
        generators = self.prepare_load(kind, seconds, processes, **options)
        self.start_load(generators)
        return self.finish_load(generators, seconds)

    def prepare_load(self, kind: str, seconds: float, processes: int = 1, **options: object) -> list[Process]:
        """Start load generators, which connect and then wait for ``start_load``."""
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        prepared = []
        for _ in range(processes):
            self._load_count += 1
            name = f"load-{self._load_count}"
            argv = [sys.executable, "-m", "tq.bench.load_generators", kind, "--address", self.addresses]
            argv += ["--gate", str(self._get_gate_path(name)), "--seconds", str(seconds), *arguments]
            prepared.append(self.sandbox.process(name, argv, environ=self.environ))
            prepared[-1].start()
        return prepared

    def start_load(self, *prepared: Sequence[Process]) -> None:
        """Wait until all generators are ready, and start them simultaneously. Raises ``ProcessFailed``.

        Each generator polls for its own "gate" file, to which the common start time is written atomically.
        """
        processes = [process for group in prepared for process in group]
        wait_until(
            lambda: all(process.tail(1).endswith(READY) for process in processes),
            "the load generators were not ready",
            READY_SECONDS_MAX,
            processes,
        )
        start = time.monotonic() + START_DELAY_SECONDS
        for process in processes:
            gate = self._get_gate_path(process.name)
            draft = gate.with_suffix(".draft")
            draft.write_text(repr(start), "ascii")
            draft.rename(gate)
        time.sleep(START_DELAY_SECONDS)

    def finish_load(self, generators: Sequence[Process], seconds: float) -> list[LoadResult]:
        """Wait for the generators to exit and return their results. Raises ``ProcessFailed``."""
        loads = []
        for process in generators:
            if process.wait(seconds + OVERTIME_SECONDS) != 0:
                raise ProcessFailed(f"{process.name} failed\n{process.tail()}")
            loads.append(LoadResult(**json.loads(process.last_line())))  # A generator prints its result last.
        return loads

    def _get_gate_path(self, name: str) -> Path:
        """Return the file that tells the load generator ``name`` when to start."""
        return self.sandbox.folder / f"{name}.gate"

    def fill(self, count: int, type: str, priority: int = 150, batch: int = 1_000) -> None:
        """Submit ``count`` tasks in batches."""
        payload = b"x" * 100
        for start in range(0, count, batch):
            self.client.submit_many(
                [TaskSpec(type=type, payload=payload, priority=priority) for _ in range(min(batch, count - start))]
            )

    # ---- workers -----------------------------------------------------------------------------------

    def start_workers(
        self, count: int, concurrency: int | None, module: str = HANDLERS, arguments: Sequence[str] = ()
    ) -> None:
        """Start ``tq worker`` processes with further ``arguments``, and wait until all have connected."""
        for _ in range(count):
            name = f"worker-{len(self.workers) + 1}"
            worker = self.sandbox.worker(
                self.addresses,
                module,
                *([] if concurrency is None else ["--concurrency", str(concurrency)]),
                "--name",
                name,
                *arguments,
                name=name,
                environ=self.environ,
            )
            worker.start()
            self.workers.append(worker)
        wait_until(
            lambda: len(self.client.workers()) >= len(self.workers),
            "the workers were not ready",
            WORKERS_READY_SECONDS_MAX,
            self.workers,
        )

    # ---- task counts -------------------------------------------------------------------------------

    def count_tasks(self) -> dict[str, int]:
        """Return the number of pending (``waiting``), running and completed tasks in all queues."""
        total: dict[str, int] = {"waiting": 0, "running": 0, "completed": 0}
        for queue in self.client.queues():
            total["waiting"] += queue.pending_total
            total["running"] += queue.running
            total["completed"] += queue.completed
        return total

    def wait_completed(self, count: int, seconds_max: float) -> float:
        """Wait until ``count`` tasks have completed, and return the monotonic time. Raises ``ProcessFailed`` on
        timeout.
        """
        failure = f"{count} tasks did not complete"
        wait_until(lambda: self.count_tasks()["completed"] >= count, failure, seconds_max, poll_s=POLL_SECONDS)
        return time.monotonic()

    def wait_until(self, is_done: Callable[[], bool], failure: str) -> None:
        """Poll until ``is_done`` returns True. On timeout, raises ``ProcessFailed`` with the message ``failure``."""
        wait_until(is_done, failure, FINISH_SECONDS_MAX, poll_s=SLOW_POLL_SECONDS)

    def describe_syncs(self) -> str:
        """Describe the broker's recent disk sync latency."""
        raft = self.client.stats()["raft"]
        return f"disk sync p50 {raft['sync_p50_ms']:.2f} ms, p99 {raft['sync_p99_ms']:.2f} ms ({raft['sync_mode']})"
