"""A cluster of whole brokers in one world, watched by checkers. The same seed gives the same run.

Time jumps from event to event. Clients are moved by whoever uses the cluster (tq/sim/workload); what they are
answered goes on through ``run``. The checkers look at every entry that any node hands out and at every leader; what
clients saw is judged at the end (checkers/history.py, checkers/replay.py).
"""

from __future__ import annotations

from collections.abc import Callable

from tq import config
from tq.broker.broker import Broker
from tq.errors import TqError
from tq.raft.commit_queue import Entry
from tq.sim.checkers.effects import DeterminismChecker
from tq.sim.checkers.raft_committed import CommitChecker
from tq.sim.checkers.raft_leaders import ElectionChecker
from tq.sim.checkers.raft_logs import LogMatchingChecker
from tq.sim.checkers.unanswered_requests import check_answered
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.disk import PowerLoss
from tq.sim.event_loop import EventLoop
from tq.sim.host import ELECTION_MS, Host
from tq.sim.network import SimNetwork
from tq.sim.random import SeededRandom
from tq.statemachine.views import queries

START_WALL_MS = 1_700_000_000_000  # as each clock's
STOP_MS = 2_000  # for what is in flight
LEASES = config.LeasesSection(lease_ms=3_000, heartbeat_ms=1_000, session_ms=4_000)


class SimCluster(EventLoop):
    """
    Args:
        expected: errors that may stop a node; any other ends the run.

    Attributes:
        on_broker: sees each new broker before it applies anything.
        installations: snapshots that nodes have taken while they ran.
    """

    def __init__(
        self, seed: int, size: int = 3, *, leases: config.LeasesSection = LEASES,
        expected: tuple[type[TqError], ...] = (),
    ) -> None:  # fmt: skip
        super().__init__()
        self.seed = seed
        self.random = SeededRandom(seed)
        self.streams = SimNetwork(self.random.fork())
        self._leases = leases
        names = [f"n{number}" for number in range(1, size + 1)]
        self._founders = tuple(names)
        self.hosts = {
            name: Host(name, names, leases, self.random.fork(), self.streams, lambda: self.now_ms) for name in names
        }
        self.leaders = ElectionChecker()
        self.logs = LogMatchingChecker()
        self.committed = CommitChecker()
        self.effects = DeterminismChecker()
        self.on_broker: Callable[[Host, Broker], None] = lambda host, broker: None
        self.installations = 0
        self._installed: dict[str, int] = {}  # by life
        self._expected = expected
        self._cluster_id: bytes | None = None
        for host in self.hosts.values():
            host.on_broker = self._watch_broker
            host.on_entries = self._watch_entries

    @property
    def true_wall_ms(self) -> int:
        return START_WALL_MS + self.now_ms

    def log_time_ms(self) -> int:
        """Of the last entry that any node applied."""
        return max(queries.log_time_ms(host.store.txn) for host in self.live())

    def add_host(self, name: str, *listed: str) -> Host:
        """A machine with an empty disk is there. listed: nodes in its configuration; none: all that there are.
        One that is not listed there joins by itself."""
        names = list(listed) or [*self.hosts, name]
        host = Host(name, names, self._leases, self.random.fork(), self.streams, lambda: self.now_ms)
        host.clock.set_wall_ms(self.true_wall_ms)
        host.on_broker, host.on_entries = self._watch_broker, self._watch_entries
        self.hosts[name] = host
        return host

    # ---- processes ----------------------------------------------------------------------------------

    def start_all(self) -> None:
        for name in self.hosts:
            self.start(name)

    def start(self, name: str) -> bool:
        """Whether it started: the power may go meanwhile."""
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
        """SIGTERM: it hands leadership over, answers what is in flight, and ends. Time passes."""
        host, broker = self.hosts[name], self.broker(name)
        if broker.leadership.transfer.try_start("it stops"):
            self._run_while(lambda: host.broker is broker and broker.node.leader_id in (None, name), ELECTION_MS[1])
        if host.broker is broker:
            broker.stop()
            host.clients_read()
            self._run_while(lambda: host.broker is broker and not broker.is_idle, STOP_MS)
        if host.broker is broker:
            broker.replica.checkpoint()
            host.kill()

    def _run_while(self, condition: Callable[[], bool], at_most_ms: int) -> None:
        end_ms = self.now_ms + at_most_ms
        while condition() and self.now_ms < end_ms:
            self.run(5)

    def live(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.is_up]

    def broker(self, name: str) -> Broker:
        broker = self.hosts[name].broker
        assert broker is not None, f"{name} serves nobody"
        return broker

    def leader(self) -> str | None:
        """Who serves as the leader in the highest term, of those that run."""
        leading = [host for host in self.live() if host.broker is not None and host.broker.is_serving]
        return max(leading, key=lambda host: host.node.term if host.node else 0).name if leading else None

    def followers(self) -> list[str]:
        leader = self.leader()
        return [host.name for host in self.live() if host.broker is not None and host.name != leader]

    # ---- time -----------------------------------------------------------------------------------------

    def elect(self, within_ms: int = 10_000) -> str:
        """A leader that serves, and that all who run know and reach."""

        def is_known() -> bool:
            leader = self.leader()
            running = [host for host in self.live() if not host.is_paused]
            return leader is not None and all(
                host.node and host.node.leader_id == leader and (host.name == leader or leader in host.reachable)
                for host in running
            )

        self.run_until(is_known, within_ms, "a leader that all know and reach")
        leader = self.leader()
        assert leader is not None
        return leader

    def elect_among(self, *outside: str) -> str:
        """As ``elect``, where these nodes do not count."""
        self.run_until(lambda: self.leader() not in (None, *outside), 10_000, "a leader")
        leader = self.leader()
        assert leader is not None
        return leader

    def _due_ms(self) -> int | None:
        due = [host.next_ms() for host in self.hosts.values() if host.is_up and not host.is_paused]
        arrival = self.streams.next_due_ms()
        if arrival is not None:
            due.append(arrival)
        return min(due, default=None)

    def _pass_time(self, for_ms: int) -> None:
        for host in self.hosts.values():
            host.pass_time(for_ms)

    def step(self) -> None:
        """Do all that is due now."""
        for arrival in self.streams.take_due(self.now_ms):
            if arrival.to in self.hosts:  # else that machine was taken away
                self.hosts[arrival.to].arrived(arrival)
        for host in self.hosts.values():
            if host.is_up and not host.is_paused and host.next_ms() <= self.now_ms:
                self._serve(host)

    def _serve(self, host: Host) -> None:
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
        if node is None:
            return
        if host.installed != self._installed.get(host.process_name, 0):
            self._installed[host.process_name] = host.installed
            self.installations += 1
            self.logs.forget(host.name)
        self.logs.check_log(host.name, node.journal)
        if node.leader_term and self.leaders.record_leader(host.name, node.leader_term):
            self.committed.check_new_leader(host.name, node.leader_term, node.journal)
        check_answered(host.clients, host.running_ms)

    # ---- the watch ------------------------------------------------------------------------------------

    def _watch_broker(self, host: Host, broker: Broker) -> None:
        assert host.identity is not None
        self._cluster_id = self._cluster_id or host.identity.cluster_id
        if host.identity.cluster_id != self._cluster_id:
            raise InvariantViolation(f"{host.name} has formed a second cluster")
        self.logs.forget(host.name)
        self.effects.watch(host.process_name, broker)
        self.on_broker(host, broker)

    def _watch_entries(self, host: Host, entries: list[Entry]) -> None:
        assert host.node is not None
        host.synced_entries.update(host.node.journal)
        for entry in entries:
            first = self.committed.record_commit(host.name, entry)
            if first and entry.index > 1:
                self.committed.check_quorum(entry, *self._find_holders(host, entry))

    def _find_holders(self, host: Host, entry: Entry) -> tuple[list[str], int]:
        """Those who vote and have it, and how many vote: by the list in which it stands, or by the one in force."""
        assert host.node is not None
        listed = host.node.journal.membership.at(entry.index)
        lists = [host.node.membership.voters, self._founders if listed is None else listed.voters]
        found = [
            ([id for id in ids if id in self.hosts and self.hosts[id].synced_entries.has(entry)], len(ids))
            for ids in lists
        ]
        return max(found, key=lambda holders: len(holders[0]) / holders[1])

    # ---- the end --------------------------------------------------------------------------------------

    def heal(self) -> None:
        """All that ails the world is over: every node runs, and reaches every other."""
        self.streams.heal()
        self.streams.delay_ms = (1, 3)
        for host in self.hosts.values():
            host.is_paused = False
            host.disk.clear_faults()
            host.message_faults.loss = host.message_faults.duplicate = host.message_faults.late = 0
            while not host.is_up:
                self.start(host.name)

    def settle(self, within_ms: int = 20_000) -> None:
        """All nodes have applied all that any of them has."""
        self.elect(within_ms)

        def is_equal() -> bool:
            applied = {host.broker.applied_index if host.broker else -1 for host in self.hosts.values()}
            return len(applied) == 1 and self.committed.last_index in applied

        self.run_until(is_equal, within_ms, "all nodes have applied the same")
