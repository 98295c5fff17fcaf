"""``cluster``, which simulates several broker nodes in the test's process and injects faults."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from tq.errors import InvalidRequest, InvalidState
from tq.sim.checkers.replay import check_replay
from tq.store.digest import state_digest
from tq.testing.simulation import LEASE_DEFAULT, Simulation
from tq.testing.worker import Worker
from tq.util.units import Seconds

SIZES = (1, 3, 5, 7)
ELECTION_TIMEOUT_MS = 30_000
SETTLE_TIMEOUT_MS = 120_000
CLIENT = "client"


class Cluster(Simulation):
    """A simulated cluster with fault injection. Create it with ``cluster()``, and use it in a ``with`` block.

    The nodes are named ``"n1"``, ``"n2"`` and so on. Methods that take a node also accept ``"leader"``. They raise
    ``InvalidRequest`` for an unknown name, and ``InvalidState`` for ``"leader"`` while there is no leader.

    The simulation continuously checks the invariants of the replicated log and tq's guarantees. Any violation fails the
    test.
    """

    def __enter__(self) -> Cluster:
        super().__enter__()
        return self

    def _start_nodes(self) -> None:
        """Start the nodes, and wait until all of them recognize the first leader."""
        super()._start_nodes()
        self._runtime.elect(ELECTION_TIMEOUT_MS)

    @property
    def nodes(self) -> list[str]:
        """The names of all nodes, including those that are not running."""
        return list(self._runtime.hosts)

    @property
    def leader(self) -> str | None:
        """The name of the leader, or None if no leader is currently serving requests."""
        return self._runtime.leader()

    def elect(self) -> str:
        """Advance virtual time until a leader is serving requests, and return its name.

        Raises:
            AssertionError: No leader was elected within 30 virtual seconds, usually because there is no quorum.
        """
        self._runtime.run_until(lambda: self.leader is not None, ELECTION_TIMEOUT_MS, "a leader")
        return self._resolve_name("leader")

    # ---- faults ---------------------------------------------------------------------------------------

    def kill(self, node: str | Worker) -> str:
        """Kill a node or a worker, like ``kill -9``. A node keeps its synced data, and ``restart`` starts it again.

        Args:
            node: A node name, ``"leader"``, or a ``Worker``.

        Returns:
            The name of the node or worker that was killed.

        Raises:
            InvalidState: The node is not running.
        """
        if isinstance(node, Worker):
            node.kill()
            return node.name
        name = self._require_running(node)
        self._runtime.kill(name)
        return name

    def lose_power(self, node: str) -> str:
        """Simulate a power failure on a node. Writes that were not synced are randomly lost or torn.

        Args:
            node: A node name, or ``"leader"``.

        Returns:
            The node's name.

        Raises:
            InvalidState: The node is not running.
        """
        name = self._require_running(node)
        self._runtime.lose_power(name)
        return name

    def stop(self, node: str) -> str:
        """Shut a node down gracefully, like SIGTERM, and advance virtual time until it has exited.

        The node transfers leadership and responds to the requests in progress before it exits.

        Args:
            node: A node name, or ``"leader"``.

        Returns:
            The node's name.

        Raises:
            InvalidState: The node is not running.
        """
        name = self._require_running(node)
        self._runtime.stop(name)
        return name

    def restart(self, node: str) -> None:
        """Start a node that was killed or stopped, with the data on its simulated disk.

        Args:
            node: The node's name.

        Raises:
            InvalidState: The node is already running.
        """
        name = self._resolve_name(node)
        if self._runtime.hosts[name].is_up:
            raise InvalidState(f"cannot restart {name}: it is already running")
        self._runtime.start(name)

    def partition(self, *groups: list[Any] | tuple[Any, ...] | set[Any]) -> None:
        """Partition the network into groups that cannot reach each other, until you call ``heal``.

        A new partition replaces the previous one. Nodes that you do not list form one more group. Workers and clients
        that you do not list can reach every node.

        Args:
            *groups: Lists of node names, workers and ``"client"``, which stands for the test's clients.

        Raises:
            InvalidRequest: A name is unknown or appears in two groups.

        Example:
            ```python
            nodes.partition(["leader"])  # isolate the leader from the other nodes
            ```
        """
        partitions = [{self._resolve_name(name) for name in group} for group in groups]
        seen: set[str] = set()
        for group in partitions:
            if group & seen:
                raise InvalidRequest.of("groups", sorted(group & seen), "a name must not appear in two groups")
            seen |= group
        unlisted = set(self.nodes) - seen
        partitions += [unlisted] if unlisted else []
        self.heal()
        self._runtime.partitions = partitions
        for name in self.nodes:
            for other in self.nodes:
                if self._runtime.is_partitioned(name, other):
                    self._runtime.network.cut(name, other)

    def heal(self) -> None:
        """Remove the network partition. Nodes that were killed stay down until you call ``restart``."""
        self._runtime.partitions = []
        self._runtime.network.heal()

    def _resolve_name(self, node: Any) -> str:
        """Return the name of a node, a worker or the client, resolving ``"leader"`` to the current leader."""
        if isinstance(node, Worker):
            return node.name
        if node == "leader":
            leader = self.leader
            if leader is None:
                raise InvalidState("the cluster currently has no leader. Call `elect()` to wait for one.")
            return leader
        if (
            node not in self._runtime.hosts
            and node != CLIENT
            and not any(node == worker.name for worker in self._workers)
        ):
            raise InvalidRequest.of("node", node, f'must be "leader" or one of {", ".join(self.nodes)}')
        return str(node)

    def _require_running(self, node: str) -> str:
        name = self._resolve_name(node)
        if name not in self._runtime.hosts:
            raise InvalidRequest.of("node", node, f'must be "leader" or one of {", ".join(self.nodes)}')
        if not self._runtime.hosts[name].is_up:
            raise InvalidState(f"node {name} is not running. Start it with `restart({name!r})`.")
        return name

    # ---- final checks ---------------------------------------------------------------------------------

    def _check_guarantees(self) -> None:
        """Repair all faults, wait until every node has applied the whole log, and fail the test if a guarantee was
        broken.

        There are three checks. All nodes must have the same state, which is compared by digest. The recorded requests
        and responses must agree with the final state. Replaying the committed log must reproduce each recorded read and
        digest.
        """
        runtime = self._runtime
        runtime.partitions = []
        runtime.heal()
        runtime.settle(SETTLE_TIMEOUT_MS)
        for host in runtime.hosts.values():
            broker = runtime.broker(host.name)
            runtime.effects.compare(host.process_name, broker.applied_index, state_digest(broker.txn))
        broker = runtime.broker(self._resolve_name("leader"))
        settings = broker.replica.applier.machine.settings
        self._raise_violations(self._history.find_violations(broker.txn, broker.config.retention.tombstone_keep_ms))
        entries = [runtime.committed.entries[index] for index in sorted(runtime.committed.entries)]
        reads = self._history.records.reads
        self._raise_violations(
            [str(violation) for violation in check_replay(entries, settings, reads, runtime.effects.digests)]
        )


def cluster(
    size: int = 3,
    *,
    seed: int = 0,
    lease: Seconds = LEASE_DEFAULT,
    start: datetime | None = None,
    check: bool = True,
    answers: Mapping[Any, Any] = {},
) -> Cluster:
    """Create a simulated cluster in this process, for testing how tasks behave when nodes or workers fail.

    The nodes run the real broker code on a simulated network, disks and clocks.

    Args:
        size: The number of nodes: 1, 3, 5 or 7.
        seed: The random seed. The same seed and the same test produce the same run.
        lease: The number of seconds after which an unresponsive worker loses its tasks, from 1 to 86,400. Defaults to
            30.
        start: The initial virtual time, as a timezone-aware ``datetime``. Defaults to 2026-01-01 UTC.
        check: Whether to repair all faults at the end of the block, and then verify that the nodes agree and that tq's
            guarantees held. This takes a few milliseconds per task.
        answers: A mapping from promises to the values that complete them automatically, such as ``{approval: True}``.

    Returns:
        A ``Cluster``, to be used in a ``with`` block.

    Raises:
        InvalidRequest: ``size`` or ``lease`` is out of range, ``start`` has no time zone, or a value in ``answers`` has
            the wrong type.

    Example:
        ```python
        with cluster(3) as nodes:
            nodes.run(app)
            handle = add.submit(2, 3)
            nodes.kill("leader")
            assert handle.result(timeout=60) == 5
        ```
    """
    if size not in SIZES:
        raise InvalidRequest.of("size", size, "must be 1, 3, 5 or 7")
    return Cluster(size, seed=seed, lease=lease, start=start, check=check, answers=answers)
