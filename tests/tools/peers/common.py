"""What both comparisons need: tq's nodes, and the pipe that counts."""

from __future__ import annotations

import os
import select
from pathlib import Path

from tq.bench.processes import Process, ProcessFailed, Sandbox, start_all

ROOT = Path(__file__).resolve().parents[3]
SILENT_SECONDS_MAX = 30.0


class Runs:
    """The pipe into which each task or step writes when it runs."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "runs"
        os.mkfifo(self.path)
        self._pipe = os.open(self.path, os.O_RDWR)  # so that it never ends

    def some(self, most: int, process: Process) -> int:
        """How many more have run, when at least one has."""
        if not select.select([self._pipe], [], [], SILENT_SECONDS_MAX)[0] or not process.alive:
            raise ProcessFailed(f"{process.name} exited or stopped running tasks\n{process.tail()}")
        return len(os.read(self._pipe, most))

    def wait(self, count: int, process: Process) -> None:
        """Until so many more have run."""
        while count:
            count -= self.some(count, process)


def tq(ground: Sandbox, count: int) -> str:
    """The addresses of so many nodes, the leader's first."""
    settings = {"limits": {"disk_free_min_bytes": 0}}
    nodes = [ground.broker(settings)] if count == 1 else ground.brokers(count, settings)
    start_all(nodes)
    return ",".join(node.address for node in sorted(nodes, key=lambda node: not node.is_leader()))
