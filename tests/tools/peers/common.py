"""Helpers for both benchmarks: starting tq nodes and counting task runs."""

import os
import select
from pathlib import Path

from tests.tools.peers.zones import Node, Zones
from tq.devserver.processes import Process, ProcessFailed, Sandbox, start_all

ROOT = Path(__file__).resolve().parents[3]
PERFORMANCE_PAGE = ROOT / "docs" / "reference" / "performance.md"
PUBLISHED = {
    "tasks": "peers",
    "backlog": "backlog on three nodes",
    "loopback": "clusters on loopback",
    "startup": "startup",
}
"""The name of each published comparison's markers on the performance page."""
SILENT_SECONDS_MAX = 30.0
QUIET_SECONDS = 0.2


class Runs:
    """A named pipe that receives one byte for each task or step that runs."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "runs"
        os.mkfifo(self.path)
        self._pipe = os.open(self.path, os.O_RDWR)  # Also open for writing, so that reads never reach end of file.

    def read_count(self, limit: int, process: Process) -> int:
        """Wait for at least one run, and return the number of new runs, up to ``limit``."""
        if not select.select([self._pipe], [], [], SILENT_SECONDS_MAX)[0] or not process.alive:
            raise ProcessFailed(f"{process.name} exited or stopped running tasks\n{process.tail()}")
        return len(os.read(self._pipe, limit))

    def discard_until_quiet(self) -> None:
        """Discard runs until none has arrived for ``QUIET_SECONDS``."""
        while select.select([self._pipe], [], [], QUIET_SECONDS)[0]:
            os.read(self._pipe, 4_096)

    def wait(self, count: int, process: Process) -> None:
        """Wait for ``count`` more runs."""
        while count:
            count -= self.read_count(count, process)


def tq(sandbox: Sandbox, count: int, zones: Zones | None = None) -> str:
    """Start ``count`` nodes and return their addresses, with the leader's first."""
    settings = {"limits": {"disk_free_min_bytes": 0}}
    nodes = [sandbox.broker(settings)] if count == 1 else sandbox.brokers(count, settings)
    if zones is not None:
        zones.place([Node(node, node.data, int(node.peer_address.rpartition(":")[2])) for node in nodes])
    start_all(nodes)
    return ",".join(node.address for node in sorted(nodes, key=lambda node: not node.is_leader()))
