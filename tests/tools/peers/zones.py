"""Imitates three availability zones with cloud volumes on one machine, in the same way for every system."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.fault_injection.delay_proxy import DelayProxy
from tests.support.fault_injection.machine import Delays, Machines
from tq.devserver.processes import Process, ProcessFailed, Sandbox

ROUND_TRIP_MS = 1
SYNC_MS = 2
QUORUM = 2


class Node(NamedTuple):
    """A server that has not started yet, with its data directory and the port to which other nodes connect."""

    process: Process
    data: Path
    peer_port: int


class Counters(NamedTuple):
    """A cluster's delayed network chunks and syncs so far."""

    chunks: Delays
    syncs: Delays


class MeasuredDelays(NamedTuple):
    """The delays during a run of single submissions. Durations are means, and syncs are counted on all nodes."""

    round_trip_ms: float
    sync_ms: float
    syncs_per_submission: float
    fastest_submission_ms: float


class Zones:
    """The delayed network and disks of one cluster."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox

    def place(self, nodes: Sequence[Node]) -> None:
        """Delay the syncs of each node and the connections between the nodes, from their next start."""
        self._proxy = DelayProxy(self._sandbox, [node.peer_port for node in nodes], ROUND_TRIP_MS * 1000 // 2)
        machines = Machines(self._sandbox.folder)
        self._machines = [machines.under_process(node.process, node.data, self._proxy.ports) for node in nodes]
        for machine in self._machines:
            machine.sync_ms = SYNC_MS

    def read_counters(self) -> Counters:
        syncs = [machine.slow_syncs for machine in self._machines]
        return Counters(self._proxy.forwarded, Delays(*map(sum, zip(*syncs, strict=True))))


def verify_delays(name: str, before: Counters, after: Counters, submissions: int, fastest_ms: float) -> MeasuredDelays:
    """Return the delays during a system's single submissions. Raises ``ProcessFailed`` if it bypassed a delay."""
    chunks, syncs = (
        Delays(end.count - start.count, end.total_ns - start.total_ns) for start, end in zip(before, after, strict=True)
    )
    # Each submission needs a request to a follower, its response, and a sync on a quorum.
    if chunks.count < 2 * submissions or syncs.count < QUORUM * submissions or fastest_ms < ROUND_TRIP_MS + SYNC_MS:
        raise ProcessFailed(
            f"{name} bypassed a delay: {submissions} submissions caused {chunks.count} delayed network chunks and "
            f"{syncs.count} delayed syncs, and the fastest submission took {fastest_ms:.2f} ms"
        )
    round_trip_ms, sync_ms = 2 * chunks.total_ns / chunks.count / 1e6, syncs.total_ns / syncs.count / 1e6
    return MeasuredDelays(round_trip_ms, sync_ms, syncs.count / submissions, fastest_ms)
