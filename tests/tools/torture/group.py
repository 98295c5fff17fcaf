"""The brokers of a torture run: a single node, or a cluster whose links can fail."""

import os
import time
from collections.abc import Sequence

from tests.integration.upgrade import released
from tests.support.fault_injection.machine import Machine, Machines, skip_reason
from tests.tools.torture.failed import TortureFailed
from tests.tools.torture.final_state import digest_at_newest_index
from tests.tools.torture.hosts import Hosts
from tests.tools.torture.links import Links, Proxies
from tests.tools.torture.node_pool import NodePool
from tq import Client
from tq.devserver.processes import Broker, Sandbox, Settings
from tq.errors import TqError

SETTINGS = {
    "leases": {"lease_ms": 2_000, "heartbeat_ms": 500, "session_ms": 2_000, "crashes_max": 20},
    "limits": {"disk_free_min_bytes": 0},
    "log": {"level": "info", "format": "text"},
}
LOG_KEEP_BYTES = 1 << 20  # a few seconds of log, so that a longer outage requires a snapshot
INSTALLED = "snapshot installed"
DISAGREED = "replicas disagree"
READY_SECONDS_MAX = 60.0
HEALED_SECONDS_MAX = 20.0
CAUGHT_UP_SECONDS_MAX = 45.0
STOP_SECONDS_MAX = 40.0


class Group:
    """The brokers and their links. Leaving the ``with`` block closes the links. The sandbox owns the processes.

    Attributes:
        brokers: The current members.
        pool: The source of new nodes, or None if the members cannot change.
        outdated: The members that still run an older release.
        expected_disagreements: How many disagreements the nodes logged while a store was corrupt.
    """

    def __init__(
        self, sandbox: Sandbox, nodes: int, profile: str, *, on_hosts: bool = False, changes_members: bool = False
    ) -> None:
        self._folder = sandbox.folder
        self.pool: NodePool | None = None
        self.outdated: list[Broker] = []
        self.expected_disagreements = 0
        self.links: Links | None = None
        self.hosts: Hosts | None = None
        settings: Settings = SETTINGS
        if nodes > 1:
            settings = {
                **SETTINGS,
                "cluster": {"profile": profile, "downgrade_window_ms": 0},
                "storage": {"log_keep_bytes": LOG_KEEP_BYTES},
            }
        if on_hosts:
            self.links = self.hosts = Hosts(sandbox)
            self.brokers = self.hosts.brokers(nodes, settings)
        elif nodes > 1:
            self.links = proxies = Proxies()
            if changes_members and skip_reason() is None:
                self.pool = NodePool(sandbox, nodes, settings, proxies.ways)
                self.brokers = self.pool.create(self.pool.names[:nodes])
            else:
                self.brokers = sandbox.brokers(nodes, settings, proxies.ways.add)
        else:
            self.brokers = [sandbox.broker(settings)]
        self.machines: dict[str, Machine] = {}  # empty for a single node, or if machine faults are unavailable
        if self.pool is not None:
            self.machines = self.pool.machines
        elif nodes > 1 and skip_reason() is None:
            machines = Machines(sandbox.folder)
            self.machines = {broker.name: machines.under(broker) for broker in self.brokers}

    @property
    def by_name(self) -> dict[str, Broker]:
        return {broker.name: broker for broker in self.brokers}

    @property
    def addresses(self) -> str:
        return ",".join(broker.address for broker in self.brokers)

    def __enter__(self) -> Group:
        return self

    def __exit__(self, *_error: object) -> None:
        if self.links is not None:
            self.links.close()

    def use_release(self, commit: str) -> None:
        """Make all nodes run an older release, until ``upgrade_one`` replaces it. Call this before ``start``."""
        source = released.install(self._folder / "release", commit)
        self.outdated = list(self.brokers)
        for broker in self.outdated:
            broker.environ["PYTHONPATH"] = str(source)

    def upgrade_one(self) -> None:
        broker = self.outdated.pop()
        broker.stop(STOP_SECONDS_MAX)
        broker.environ["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")
        broker.start()
        self.healed()

    def start(self) -> None:
        for broker in self.brokers:
            broker.start()
        self.wait_ready()

    def wait_ready(self) -> None:
        for broker in self.brokers:
            broker.wait_ready(READY_SECONDS_MAX)

    def addresses_for(self, number: int) -> str:
        """Return the broker addresses for a client or worker. Every second one gets only a single node."""
        if number % 2 == 0:
            return self.addresses
        return self.brokers[number // 2 % len(self.brokers)].address

    def leader(self, among: Sequence[str]) -> str | None:
        """Return the leader if it is one of these nodes, or None."""
        return next((name for name in among if self.by_name[name].alive and self.by_name[name].is_leader()), None)

    def healed(self) -> float:
        """Wait until every node serves a linearizable read and has caught up, and return the seconds taken.

        Raises ``TortureFailed`` on a timeout.
        """
        started_s = time.monotonic()
        self.wait_ready()
        for broker in self.brokers:
            with Client(broker.address) as client:
                try:
                    client.list(limit=1, linearizable=True, timeout=HEALED_SECONDS_MAX)
                except TqError as error:
                    raise TortureFailed(f"{broker.name} is not serving requests: {error}\n{broker.tail()}") from error
        if len(self.brokers) > 1:
            self._catch_up()
        if self.hosts is not None:
            self.hosts.settle()
        return time.monotonic() - started_s

    def _catch_up(self) -> None:
        """Wait until all nodes have applied the newest entry that any node has now."""
        deadline = time.monotonic() + CAUGHT_UP_SECONDS_MAX
        with Client(self.addresses) as client:
            nodes = client.cluster_status()["nodes"]
            goal = max(node.get("last") or 0 for node in nodes)
            while not all((node.get("applied") or 0) >= goal for node in nodes):
                if time.monotonic() > deadline:
                    progress = {node["id"]: (node.get("role"), node.get("applied")) for node in nodes}
                    tails = "\n".join(broker.tail() for broker in self.brokers)
                    raise TortureFailed(f"not all nodes have applied index {goal}: {progress}\n{tails}")
                time.sleep(0.1)
                nodes = client.cluster_status()["nodes"]

    def count_logged(self, event: str) -> int:
        """Return how often an event appears in the logs of the current and former members."""
        logs = {broker.log for broker in self.brokers} | set(self._folder.glob("n[0-9].log"))
        return sum(log.read_text("utf-8", "replace").count(event) for log in logs)

    def stop(self) -> None:
        """Stop all nodes gracefully and concurrently. Raises ``TortureFailed`` if one exits with an error."""
        for broker in self.brokers:
            if broker.alive:
                broker.terminate()
        for broker in self.brokers:
            broker.wait(STOP_SECONDS_MAX)
            if broker.exit_code != 0:
                raise TortureFailed(f"{broker.name} exited with status {broker.exit_code}\n{broker.tail()}")

    def stop_and_compare(self) -> tuple[int, set[bytes]]:
        """Stop all nodes, and return an index and the set of their digests there, which should have one element."""
        if len(self.brokers) > 1:
            self._catch_up()
        self.stop()
        return digest_at_newest_index([broker.data for broker in self.brokers])
