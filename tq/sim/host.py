"""One machine of a simulated cluster: what outlives its processes (disk, store,
clock), and the process that runs on it.

A process is what ``broker/run.py`` starts: identity, peers, node, broker, the driver's passes, a look every PERIOD_MS.
All of them are the real ones; the store is the one in memory, which falls back to its last checkpoint when the process
ends. ``serve`` does what is due now, in the order of the real loop.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from tq import config, limits
from tq.auth.api_keys import ApiKey
from tq.broker.broker import Broker
from tq.broker.cluster.join import JOIN_INTERVAL_MS, JoinClient
from tq.broker.cluster_member import Member, new_node
from tq.broker.core import periodic
from tq.broker.offline import rebuild
from tq.broker.replica.snapshot_install import finish_installation
from tq.config import PeerEntry
from tq.errors import TqError
from tq.raft.commit_queue import Entry
from tq.raft.driver import PassRunner
from tq.raft.log.recovery import has_journal
from tq.raft.log.sync import InlineSync, SyncStrategy
from tq.raft.membership.bootstrap import Identity
from tq.raft.node import Node
from tq.raft.transport.frames import CHANNEL_RAFT
from tq.raft.transport.peer_connection import Ident
from tq.sim.client import KERNEL_BYTES, SimClient
from tq.sim.clock import VirtualClock
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import SimDisk
from tq.sim.network import Arrival, SimNetwork
from tq.sim.peers import SimPeers
from tq.sim.random import SeededRandom
from tq.sim.synced_entries import SyncedEntries
from tq.store.memory import MemoryStore

ELECTION_MS = (200, 400)
HEARTBEAT_MS = 50
PART_BYTES = 4 << 10  # of a snapshot
PASSES_PER_SERVE_MAX = 50  # a node that always has something to do would stop the time
PEER_PORT = 8000
CLIENT_PORT = 9000


class MessageFaults:
    """What happens to messages of Raft between link and node: worse than TCP does. All in permille."""

    def __init__(self) -> None:
        self.loss = 0
        self.duplicate = 0
        self.late = 0
        self.late_ms = 60


class Host:
    """
    Attributes:
        broker, node, peers: of the process; None while there is none. node and broker come when the cluster is formed.
        is_paused: as by SIGSTOP: time passes, nothing is done, what comes waits in the kernel.
        running_ms: true time that processes have run here, pauses not counted.
        rate_permille: how fast its clock runs.
        sync_ms: bounds of the time that a sync takes; None: it runs inline and takes none.
        segment_bytes, keep_bytes: of the journal; what is kept of it for members that are behind.
        part_bytes: of a snapshot. election_ms, heartbeat_ms, ready_ms: of the node; all of these count from the next
            start on.
        bootstrap_wait_ms: how long an empty node waits for members of an existing cluster before it founds one. It is 0
            by default, so that scenarios do not spend their first seconds without a cluster.
        platter: what of its log is synced.
        admin_keys: what its ``auth.admin_key_file`` has.
        on_broker: sees each new broker before it applies anything.
        on_entries: sees what is committed, before it is applied.
    """

    def __init__(self, name: str, names: list[str], leases: config.LeasesSection, random: SeededRandom,
                 streams: SimNetwork, true_ms: Callable[[], int]) -> None:  # fmt: skip
        self.name = name
        self.random = random
        self.disk = SimDisk()
        self.clock = VirtualClock()
        self.store = MemoryStore(self.disk.step, self.clock)
        self.config = _config(name, names, leases)
        self.rate_permille = 1000
        self.sync_ms: tuple[int, int] | None = None
        self.segment_bytes = 16 << 10
        self.keep_bytes = 1 << 30
        self.part_bytes = PART_BYTES
        self.election_ms = ELECTION_MS
        self.heartbeat_ms = HEARTBEAT_MS
        self.ready_ms = limits.FOLLOWER_READY_MS
        self.bootstrap_wait_ms = 0
        self.message_faults = MessageFaults()
        self.is_paused = False
        self.running_ms = 0
        self.start_count = 0
        self.synced_entries = SyncedEntries()
        self.admin_keys: tuple[ApiKey, ...] = ()
        self.failures: list[TqError] = []
        self.identity: Identity | None = None
        self.peers: SimPeers | None = None
        self.node: Node | None = None
        self._member: Member | None = None
        self.broker: Broker | None = None
        self.clients: list[SimClient] = []
        self.on_broker: Callable[[Host, Broker], None] = lambda host, broker: None
        self.on_entries: Callable[[Host, list[Entry]], None] = lambda host, entries: None
        self.wake_ms = self.tick_ms = self.sync_due_ms = 0  # true time
        self._peer_addresses: dict[str, set[str]] = {}  # where it looks for each other one
        self._network = streams
        self._true_ms = true_ms
        self._passed = 0
        self._mailbox: list[Arrival] = []
        self._delayed: list[tuple[int, Ident, bytes]] = []  # due, who sent it, message
        self._sync: SyncStrategy | None = None
        self._passes: PassRunner | None = None
        self._is_woken = False
        self._bootstrap_due_ms = 0  # true time
        self._peers_due_ms = 0  # true time at which the connections to the others have something to do

    @property
    def is_up(self) -> bool:
        return self.peers is not None

    @property
    def installed(self) -> int:
        """Snapshots that this process has taken."""
        return self.broker.replica.snapshots.installed_count if self.broker is not None else 0

    @property
    def reachable(self) -> list[str]:
        return self.peers.table.reachable if self.peers is not None else []

    @property
    def process_name(self) -> str:
        return f"{self.name}/{self.start_count}"

    def pass_time(self, true_ms: int) -> None:
        before_ms, self._passed = self._passed // 1000, self._passed + true_ms * self.rate_permille
        self.clock.advance_ms(self._passed // 1000 - before_ms)
        if self.is_up and not self.is_paused:
            self.running_ms += true_ms

    # ---- lives --------------------------------------------------------------------------------------

    def start(self) -> None:
        """A new process on what is there. The power may go, a fault of the disk may stop it."""
        assert not self.is_up
        self.start_count += 1
        self._network.powered.add(self.name)
        self.disk.lock()
        others = [entry.id for entry in self.config.cluster.peers if entry.id != self.name]
        rebuild.resume(self.disk, self.random)
        self.identity = Identity(
            self.disk, self.random.fork(), node_id=self.name, peers=others, has_journal=has_journal(self.disk),
            may_bootstrap=self.config.cluster.bootstrap == "true", waits_for_contact=self.bootstrap_wait_ms > 0,
        )  # fmt: skip
        self._bootstrap_due_ms = self._true_ms() + self.bootstrap_wait_ms
        if self.identity.is_waiting_to_join:
            self.store = MemoryStore(self.disk.step, self.clock)  # what it had is put aside
        self.peers = SimPeers(
            others, self.identity, self.clock, self.random.fork(), self._network, self._true_ms,
            self._on_message, self._on_change, self._on_gone, self._has_address_of,
        )  # fmt: skip
        self._join_client = JoinClient(self.config, self.identity, self.peers.table, self._connect)
        self._network.listening.add(self.name)
        self._peer_addresses = {entry.id: {entry.peer} for entry in self.config.cluster.peers}
        self._network.addresses[self.name] = self.config.peer_entry.peer
        self.wake_ms = self.tick_ms = self._peers_due_ms = self._true_ms()
        self._attach_if_formed()

    def _attach_if_formed(self) -> None:
        if self.node is not None or self.identity is None or self.peers is None or not self.identity.is_formed:
            return
        assert self.identity.cluster_id is not None
        self._sync = InlineSync(self.clock) if self.sync_ms is None else DelayedSync()
        self.sync_due_ms = 0
        finish_installation(self.disk, self.store)
        node = new_node(
            self.config, self.identity, self.disk, self.clock, self.random.fork(), self._sync,
            self.store.checkpointed_index, election_ms=self.election_ms, heartbeat_ms=self.heartbeat_ms,
            segment_bytes=self.segment_bytes, tail_bytes_max=self.segment_bytes // 2, keep_bytes=self.keep_bytes,
            part_bytes=self.part_bytes, ready_ms=self.ready_ms,
        )  # fmt: skip
        broker = Broker(
            self.config, self.store, node, self.disk, self.clock, self.random.fork(), self.identity.cluster_id,
            self.peers.table.send, admin_keys=lambda: self.admin_keys, secrets=(b"simulated",),
        )  # fmt: skip
        node.wake = self._wake
        self.node, self.broker = node, broker
        self.tick_ms = self._true_ms()
        self.on_broker(self, broker)
        self._member = Member(self.identity, node, broker, self.peers.table, self._connect)
        self._passes = PassRunner(node, broker.before_turn, self._on_committed, broker.on_role, broker.on_reads)

    def _connect(self, others: list[PeerEntry]) -> None:
        assert self.peers is not None
        self.peers.table.set_peers([entry.id for entry in others])
        first = {entry.id: entry.peer for entry in self.config.cluster.peers}
        self._peer_addresses = {entry.id: {entry.peer, first.get(entry.id, entry.peer)} for entry in others}

    def _has_address_of(self, peer: str) -> bool:
        """Where the log says, or the configuration; a machine that was never started is looked for in vain anyway."""
        address = self._network.addresses.get(peer)
        return address is None or address in self._peer_addresses.get(peer, ())

    def configure(self, *entries: PeerEntry) -> None:
        """Its own file has these in ``cluster.peers``, too, or in the place of those of the same names; from the next
        start."""
        peers = {entry.id: entry for entry in (*self.config.cluster.peers, *entries)}
        cluster = attrs.evolve(self.config.cluster, peers=tuple(peers.values()), secret_file="simulated")
        self.config = attrs.evolve(self.config, cluster=cluster)

    def kill(self) -> None:
        """kill -9: what the kernel has stays, all else of the process is gone."""
        self._end_process()
        self._network.died(self._true_ms(), self.name)
        self.disk.crash()

    def lose_power(self) -> None:
        """What was not synced is kept, torn or gone."""
        self._end_process()
        self._network.lost_power(self.name)
        self.disk.power_loss(self.random)

    def lose_disk(self) -> tuple[SimDisk, MemoryStore]:
        """Kill the process and replace the disk with an empty one. Returns the lost disk and store."""
        if self.is_up:
            self.kill()
        lost = self.disk, self.store
        self.disk = SimDisk()
        self.store = MemoryStore(self.disk.step, self.clock)
        self.synced_entries = SyncedEntries()
        return lost

    def _end_process(self) -> None:
        for client in self.clients:
            client.reads = False
            client.socket.is_broken = True
        self.clients = []
        if self.node is not None:
            self.synced_entries.update(self.node.journal)
        self._network.listening.discard(self.name)
        self.node = self.broker = self._member = self.peers = self.identity = self._passes = self._sync = None
        self._mailbox, self._delayed = [], []
        self.is_paused = self._is_woken = False
        self.store.power_loss()

    # ---- clients --------------------------------------------------------------------------------------

    @property
    def accepts(self) -> bool:
        return self.broker is not None and not self.is_paused

    def connect(self, room: int = KERNEL_BYTES) -> SimClient:
        assert self.broker is not None
        client = SimClient(self.broker, self.name, self.disk.check_power, room)
        self.clients.append(client)
        return client

    # ---- time -----------------------------------------------------------------------------------------

    def arrived(self, arrival: Arrival) -> None:
        self._mailbox.append(arrival)

    def next_ms(self) -> int:
        """True time at which ``serve`` has something to do."""
        if self._mailbox or self._is_woken:
            return self._true_ms()
        for client in self.clients:
            if client.has_broker_input:
                return self._true_ms()
        due_ms = min(self._peers_due_ms, self.tick_ms)
        if self.node is not None:
            due_ms = min(due_ms, self.wake_ms)
        if self.sync_due_ms:
            due_ms = min(due_ms, self.sync_due_ms)
        for at_ms, _peer, _message in self._delayed:
            due_ms = min(due_ms, at_ms)
        return due_ms

    def serve(self) -> None:
        """All that is due now. PowerLoss and TqError come out of it: the owner ends this life."""
        assert self.peers is not None
        now_ms = self._true_ms()
        if self.sync_due_ms and self.sync_due_ms <= now_ms:
            self.sync_due_ms = 0
            assert isinstance(self._sync, DelayedSync)
            self._sync.run()
        mailbox, self._mailbox = self._mailbox, []
        for arrival in mailbox:
            self.peers.arrived(arrival)
        if self.broker is None and self.identity is not None and self._bootstrap_due_ms <= now_ms:
            self.identity.end_contact_wait()
        self._attach_if_formed()
        self._deliver_delayed(now_ms)
        for client in self.clients:
            if client.has_broker_input:
                client.serve()
        if self.broker is not None and (self._is_woken or self.wake_ms <= now_ms):
            self._run_passes(now_ms)
        if self.broker is not None and self.tick_ms <= now_ms:
            self.broker.tick()
            self.tick_ms = now_ms + periodic.TICK_MS
        if self.broker is None and self.tick_ms <= now_ms:
            self._join_client.send_join_request()
            self.tick_ms = now_ms + JOIN_INTERVAL_MS
        if isinstance(self._sync, DelayedSync) and self._sync.in_flight and not self.sync_due_ms:
            assert self.sync_ms is not None
            low, high = self.sync_ms
            self.sync_due_ms = now_ms + max(1, low + self.random.below(high - low + 1))
        self.peers.tick()
        self._peers_due_ms = now_ms - (-self.peers.wait_ms() * 1000 // self.rate_permille)  # by its clock; rounded up
        self.clients_read()
        self.clients = [client for client in self.clients if not client.is_closed]

    def clients_read(self) -> None:
        """What the broker has sent them."""
        for client in self.clients:
            while client.reads and client.take() and not client.is_closed:
                client.connection.flush()

    def _run_passes(self, now_ms: int) -> None:
        assert self._passes is not None
        assert self.node is not None
        for _ in range(PASSES_PER_SERVE_MAX):
            self._is_woken = False
            self._passes.run_once()
            self.synced_entries.update(self.node.journal)
            if not self._is_woken and self.node.wait_ms() > 0:
                break
        self.wake_ms = now_ms + max(1, self.node.wait_ms())

    def _wake(self) -> None:
        self._is_woken = True

    def _on_committed(self, entries: list[Entry]) -> None:
        assert self.broker is not None
        self.on_entries(self, entries)
        self.broker.on_committed(entries)

    # ---- peers ----------------------------------------------------------------------------------------

    def _on_message(self, ident: Ident, channel: int, message: bytes) -> None:
        if self._member is None:
            self._join_client.on_message(ident.node_id, channel, message)
            return
        if channel != CHANNEL_RAFT:
            self._member.on_message(ident, channel, message)
            return
        trouble = self.message_faults
        copies = 1 + self._chance(trouble.duplicate) - self._chance(trouble.loss)
        for _ in range(copies):
            if self._chance(trouble.late):
                due_ms = self._true_ms() + 1 + self.random.below(trouble.late_ms)
                self._delayed.append((due_ms, ident, message))
            else:
                self._receive(ident, message)

    def _deliver_delayed(self, now_ms: int) -> None:
        if not self._delayed:
            return
        due = [item for item in self._delayed if item[0] <= now_ms]
        self._delayed = [item for item in self._delayed if item[0] > now_ms]
        for _due, ident, message in due:
            if self.identity is not None and not self.identity.should_disconnect(
                ident
            ):  # a connection that is over says nothing
                self._receive(ident, message)

    def _receive(self, ident: Ident, message: bytes) -> None:
        assert self._member is not None
        self._member.on_message(ident, CHANNEL_RAFT, message)
        if self._member.node.needs_turn:
            self._wake()

    def _on_change(self, peer: str, is_reachable: bool) -> None:
        if self.broker is not None:
            self.broker.on_peer(peer, is_reachable)
        elif is_reachable:
            self._join_client.send_join_request()

    def _on_gone(self, peer: str) -> None:
        if self._member is not None:
            self._member.on_peer_gone(peer)

    def _chance(self, permille: int) -> int:
        return int(permille > 0 and self.random.below(1000) < permille)


def _config(name: str, names: list[str], leases: config.LeasesSection) -> config.Config:
    peers = tuple(
        config.PeerEntry(other, f"127.0.0.1:{PEER_PORT + number}", f"127.0.0.1:{CLIENT_PORT + number}")
        for other in names
        for number in [int(other[1:])]
    )
    if len(peers) == 1:
        peers = ()
    cluster = config.ClusterSection(
        name="simulated",
        peers=peers,
        secret_file="simulated" if peers else "",
        join="false" if name in names else "true",
    )
    return config.Config(
        node=config.NodeSection(id=name), cluster=cluster, leases=leases, storage=config.StorageSection("inline")
    )
