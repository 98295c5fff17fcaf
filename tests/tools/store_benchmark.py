"""Measures a large store: ``python -m tests.tools.store_benchmark [tasks] [--directory PATH]``.

It submits the tasks, then claims and completes a tenth of them, with checkpoints as frequent as a broker's. It prints
the checkpoint durations, the file size, and the time to compute the digest and to open the store.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tq import limits
from tq.bench import host_info
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk

TASKS_DEFAULT = 1_000_000
SUBMIT_N = 500
CLAIM_N = 100
PAYLOAD_BYTES = 100
SESSION = b"bench-session-01"
START_MS = 1_700_000_000_000


class _Run:
    """Applies commands to one store and records its checkpoint durations."""

    def __init__(self, store: LmdbStore, monotonic_s: Callable[[], float]) -> None:
        self._store = store
        self._machine = StateMachine(store.txn)
        self._monotonic_s = monotonic_s
        self._index = 0
        self._due_s = monotonic_s()
        self.checkpoints_ms: list[float] = []

    def submit(self, tasks: int) -> None:
        for first in range(0, tasks, SUBMIT_N):
            ids = [START_MS.to_bytes(6, "big") + n.to_bytes(10, "big") for n in range(first, first + SUBMIT_N)]
            self._apply(c.Submit([encode(Spec(id, "echo", bytes(PAYLOAD_BYTES))) for id in ids]))

    def work(self, tasks: int) -> None:
        self._apply(c.SessionOpen(SESSION, "bench", ["echo"], ["default"]))
        for _ in range(0, tasks, CLAIM_N):
            grants = self._apply(c.Claim(SESSION, self._index, [], CLAIM_N))
            assert isinstance(grants, list)
            self._apply(
                c.Report(SESSION, [[grant[0][2:18], grant[3], 0, ["text/plain", b"ok"]] for grant in grants], 1)
            )

    def checkpoint(self) -> None:
        started_s = self._monotonic_s()
        self._store.checkpoint(self._index)
        ended_s = self._monotonic_s()
        self.checkpoints_ms.append((ended_s - started_s) * 1000)
        self._due_s = ended_s + limits.CHECKPOINT_MS_DEFAULT / 1000

    def _apply(self, command: c.Command) -> object:
        self._index += 1
        response = self._machine.apply(self._index, encode_entry(START_MS + self._index, [command])).responses[0]
        if self._monotonic_s() >= self._due_s or self._store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
            self.checkpoint()
        return response


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("tasks", type=int, nargs="?", default=TASKS_DEFAULT)
    parser.add_argument("--directory", help="a directory on the disk to measure; defaults to a temporary one")
    options = parser.parse_args()
    clock = RealClock()
    monotonic_s = clock.monotonic_s
    with tempfile.TemporaryDirectory(prefix="tq-bench-", dir=options.directory) as directory:
        print("\n".join(host_info.gather(Path(directory)).format_lines()))
        disk = RealDisk(directory)
        store = LmdbStore.open(disk, "store", clock)
        run = _Run(store, monotonic_s)
        for name, work, tasks in (("submit", run.submit, options.tasks), ("work", run.work, options.tasks // 10)):
            run.checkpoints_ms = []
            _show(f"{name} {tasks:,}", monotonic_s, lambda work=work, tasks=tasks: work(tasks))  # type: ignore[misc]
            run.checkpoint()
            _show_checkpoints(run.checkpoints_ms)
        size = store.statistics()
        print(f"file {size.file_bytes:,} bytes, in use {size.used_bytes:,}, map {size.map_bytes:,}")
        _show("digest", monotonic_s, lambda: state_digest(store.txn))
        store.close()
        _show("open", monotonic_s, lambda: StateMachine(LmdbStore.open(disk, "store", clock).txn))


def _show_checkpoints(durations_ms: list[float]) -> None:
    durations_ms = sorted(durations_ms)
    median, p99 = durations_ms[len(durations_ms) // 2], durations_ms[len(durations_ms) * 99 // 100]
    print(
        f"  {len(durations_ms)} checkpoints, ms: median {median:.1f}, p99 {p99:.1f}, max {durations_ms[-1]:.1f},"
        f" total {sum(durations_ms) / 1000:.1f} s"
    )


def _show(name: str, monotonic_s: Callable[[], float], call: Callable[[], object]) -> None:
    started_s, cpu_s = monotonic_s(), time.process_time()
    call()
    print(f"{name}: {monotonic_s() - started_s:.2f} s, CPU {time.process_time() - cpu_s:.2f} s")


if __name__ == "__main__":
    main()
