"""A simulated cluster of complete brokers, monitored by checkers. The same seed always produces the same run.

Time jumps from one event to the next. The caller drives the clients (see ``workload/``), and ``run`` delivers their
responses. The Raft checkers inspect every committed entry and every leader as the run proceeds. What the clients
observed is checked afterwards, by ``checkers/history.py`` and ``checkers/replay.py``.
"""

from collections.abc import Callable

from tq import config
from tq.broker.broker import Broker
from tq.errors import TqError
from tq.raft.commit_queue import Entry
from tq.sim.checkers.effects import DeterminismChecker
from tq.sim.checkers.raft import CommitChecker, ElectionChecker, LogMatchingChecker
from tq.sim.checkers.unanswered_requests import check_answered
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.disk import PowerLoss
from tq.sim.event_loop import EventLoop
from tq.sim.host import ELECTION_MS, Host
from tq.sim.network import SimNetwork
from tq.sim.random import SeededRandom
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.statemachine.views import queries

START_WALL_MS = 1_700_000_000_000  # The default start time of VirtualClock
STOP_MS = 2_000  # How long a graceful shutdown waits for in-flight requests
LEASES = config.LeasesSection(lease_ms=3_000, heartbeat_ms=1_000, session_ms=4_000)


class SimCluster(EventLoop):
    """A set of simulated hosts on a simulated network.

    Args:
        expected: The errors that may stop a node. Any other error ends the run.

    Attributes:
        on_broker: Called with each new broker before it applies any entry.
        installations: The number of snapshots that running nodes have installed.
    """

    def __init__(
        self,
        seed: int,
        size: int = 3,
        *,
        leases: config.LeasesSection = LEASES,
        expected: tuple[type[TqError], ...] = (),
    ) -> None:
        super().__init__()
        self.seed = seed
        self.random = SeededRandom(seed)
        self.network = SimNetwork(self.random.fork())
        self._leases = leases
        names = [f"n{number}" for number in range(1, size + 1)]
        self._initial_members = tuple(names)
        self.hosts = {
            name: Host(name, names, leases, self.random.fork(), self.network, lambda: self.now_ms) for name in names
        }
        self.leaders = ElectionChecker()
        self.logs = LogMatchingChecker()
        self.committed = CommitChecker()
        self.effects = DeterminismChecker()  # Checks that all nodes derive the same results from each log entry.
        self.on_broker: Callable[[Host, Broker], None] = lambda host, broker: None
        self.installations = 0
        self._installed_counts: dict[str, int] = {}  # The snapshots seen so far, by process name.
        self._expected = expected
        self._cluster_id: bytes | None = None
        for host in self.hosts.values():
            host.on_broker = self._watch_broker
            host.on_entries = self._watch_entries

    @property
    def true_wall_ms(self) -> int:
        """The correct Unix time, from which the hosts' clocks may drift or jump away."""
        return START_WALL_MS + self.now_ms

    def log_time_ms(self) -> int:
        """Return the log time of the latest entry that any running node has applied."""
        return max(queries.log_time_ms(host.store.txn) for host in self.live())

    def add_host(self, name: str, *listed: str) -> Host:
        """Add a host with an empty disk, without starting it.

        ``listed`` gives the cluster nodes in the new host's configuration. It defaults to all hosts, including the new
        one. If ``listed`` omits the new host, the host is configured to join the cluster automatically.
        """
        names = list(listed) or [*self.hosts, name]
        host = Host(name, names, self._leases, self.random.fork(), self.network, lambda: self.now_ms)
        host.clock.set_wall_ms(self.true_wall_ms)
        host.on_broker, host.on_entries = self._watch_broker, self._watch_entries
        self.hosts[name] = host
        return host

    # ---- processes ----------------------------------------------------------------------------------

    def start_all(self) -> None:
        for name in self.hosts:
            self.start(name)

    def start(self, name: str) -> bool:
        """Start a node. Return False if a simulated power loss or an ``expected`` error has ended its process."""
        host = self.hosts[name]
        try:
            host.start()
        except PowerLoss:
            host.lose_power()
            return False
        except self._expected as error:
            host.failures.append(error)
            host.kill()
            return False
        return True

    def kill(self, name: str) -> None:
        self.hosts[name].kill()

    def lose_power(self, name: str) -> None:
        self.hosts[name].lose_power()

    def stop(self, name: str) -> None:
        """Shut a node down gracefully, as SIGTERM does: transfer leadership, finish in-flight requests and exit.

        The simulation keeps running during the shutdown, so a fault may end the process first. Each stage therefore
        checks that the host still runs the same broker.
        """
        host, broker = self.hosts[name], self.broker(name)
        _min_election_ms, max_election_ms = ELECTION_MS
        if broker.leadership.transfer.try_start("it stops"):  # The argument is the reason, for the log.
            self._run_while(lambda: host.broker is broker and broker.node.leader_id in (None, name), max_election_ms)
        if host.broker is broker:
            broker.stop()
            host.let_clients_read()
            self._run_while(lambda: host.broker is broker and not broker.is_idle, STOP_MS)
        if host.broker is broker:
            broker.replica.checkpoint()
            host.kill()

    def _run_while(self, condition: Callable[[], bool], timeout_ms: int) -> None:
        end_ms = self.now_ms + timeout_ms
        while condition() and self.now_ms < end_ms:
            self.run(5)

    def live(self) -> list[Host]:
        """Return the hosts that have a process, including paused ones."""
        return [host for host in self.hosts.values() if host.is_up]

    def broker(self, name: str) -> Broker:
        broker = self.hosts[name].broker
        assert broker is not None, f"{name} has no running broker"
        return broker

    def leader(self) -> str | None:
        """Return the name of the serving leader with the highest term, or None if there is none."""
        leaders = [host for host in self.live() if host.broker is not None and host.broker.is_serving]
        return max(leaders, key=lambda host: host.node.term if host.node else 0).name if leaders else None

    def followers(self) -> list[str]:
        leader = self.leader()
        return [host.name for host in self.live() if host.broker is not None and host.name != leader]

    # ---- time -----------------------------------------------------------------------------------------

    def elect(self, within_ms: int = 10_000) -> str:
        """Run until a leader is serving and every unpaused node recognizes and can reach it. Returns its name."""

        def is_known() -> bool:
            leader = self.leader()
            running = [host for host in self.live() if not host.is_paused]
            return leader is not None and all(
                host.node and host.node.leader_id == leader and (host.name == leader or leader in host.reachable)
                for host in running
            )

        self.run_until(is_known, within_ms, "a leader that every node recognizes and can reach")
        leader = self.leader()
        assert leader is not None
        return leader

    def _due_ms(self) -> int | None:
        """Return the time of the next network delivery or work on an unpaused host, or None if there is neither."""
        due = [host.next_ms() for host in self.hosts.values() if host.is_up and not host.is_paused]
        arrival = self.network.next_due_ms()
        if arrival is not None:
            due.append(arrival)
        return min(due, default=None)

    def _pass_time(self, for_ms: int) -> None:
        for host in self.hosts.values():
            host.pass_time(for_ms)

    def step(self) -> None:
        """Deliver the network data that is due, and run each host that has work."""
        for arrival in self.network.take_due(self.now_ms):
            if arrival.to in self.hosts:  # The host may have been removed.
                self.hosts[arrival.to].arrived(arrival)
        for host in self.hosts.values():
            if host.is_up and not host.is_paused and host.next_ms() <= self.now_ms:
                self._serve(host)

    def _serve(self, host: Host) -> None:
        """Run the work that is due on one host, and then check the host against Raft's safety rules.

        A simulated power loss or an error that the test expects ends the host's process instead.
        """
        try:
            host.serve()
        except PowerLoss:
            host.lose_power()
            return
        except self._expected as error:
            host.failures.append(error)
            host.kill()
            return
        node = host.node
        # The host has no Raft node until its cluster has formed.
        if node is None:
            return
        # The host has installed a snapshot since the last call. That replaced its log, so the whole log must be checked
        # again.
        if host.installed != self._installed_counts.get(host.process_name, 0):
            self._installed_counts[host.process_name] = host.installed
            self.installations += 1
            self.logs.forget(host.name)
        self.logs.check_log(host.name, node.journal)
        if node.leader_term and self.leaders.record_leader(host.name, node.leader_term):
            self.committed.check_new_leader(host.name, node.leader_term, node.journal)
        if host.broker is not None and host.broker.is_serving and host.broker.replica.machine.format < OLDEST_LIVE:
            raise InvariantViolation(f"{host.name} serves a state of format {host.broker.replica.machine.format}")
        # Fail if a response to a client is overdue. Only the time in which the host was not paused counts.
        check_answered(host.clients, host.running_ms)

    # ---- checks ----

    def _watch_broker(self, host: Host, broker: Broker) -> None:
        """Attach the checkers to a new broker, and check that it belongs to the same cluster as all earlier ones."""
        assert host.identity is not None
        self._cluster_id = self._cluster_id or host.identity.cluster_id
        if host.identity.cluster_id != self._cluster_id:
            raise InvariantViolation(f"{host.name} has formed a second cluster")
        # The log may have changed during the restart, so it must be checked again from the start.
        self.logs.forget(host.name)
        self.effects.watch(host.process_name, broker)
        self.on_broker(host, broker)

    def _watch_entries(self, host: Host, entries: list[Entry]) -> None:
        """Check the entries that a host has just committed.

        They must match what other nodes committed, and a quorum must have synced them. Entry 1 is the placeholder that
        starts every log, so it needs no quorum.
        """
        assert host.node is not None
        host.synced_entries.update(host.node.journal)
        for entry in entries:
            is_first = self.committed.record_commit(host.name, entry)
            if is_first and entry.index > 1:
                self.committed.check_quorum(entry, *self._find_holders(host, entry))

    def _find_holders(self, host: Host, entry: Entry) -> tuple[list[str], int]:
        """Return the voters that have synced ``entry`` to disk, and the total number of voters, for the quorum check.

        During a membership change, two sets of voters could have committed the entry: the current set, and the set at
        the entry's index. The result is for the set in which the larger fraction has the entry.
        """
        assert host.node is not None
        listed = host.node.journal.membership.at(entry.index)
        voter_sets = [host.node.membership.voters, self._initial_members if listed is None else listed.voters]
        candidates = [
            ([id for id in ids if id in self.hosts and self.hosts[id].synced_entries.has(entry)], len(ids))
            for ids in voter_sets
        ]

        def synced_fraction(candidate: tuple[list[str], int]) -> float:
            holders, voter_count = candidate
            return len(holders) / voter_count

        return max(candidates, key=synced_fraction)

    # ---- recovery ----

    def heal(self) -> None:
        """Clear all network, disk and process faults, and start every node that is down."""
        self.network.heal()
        # Restore the default minimum and maximum latency.
        self.network.delay_ms = (1, 3)
        for host in self.hosts.values():
            host.is_paused = False
            host.disk.clear_faults()
            host.message_faults.loss = host.message_faults.duplicate = host.message_faults.late = 0
            # A start can fail, so repeat it until the host is up.
            while not host.is_up:
                self.start(host.name)

    def settle(self, within_ms: int = 20_000) -> None:
        """Run until every node has applied all committed entries."""
        self.elect(within_ms)

        def is_equal() -> bool:
            applied = {host.broker.applied_index if host.broker else -1 for host in self.hosts.values()}
            return len(applied) == 1 and self.committed.last_index in applied

        self.run_until(is_equal, within_ms, "every node to apply all committed entries")
