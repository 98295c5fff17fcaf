"""A simulated machine: its disk, store and clock, and the broker process that runs on it.

The process consists of the same objects that ``broker/run.py`` creates: the identity, peer table, Raft node, broker and
pass runner. The store is in memory, and reverts to its last checkpoint when the process ends. ``serve`` performs the
work that is due, in the same order as the real event loop.
"""

from collections.abc import Callable

import attrs

from tq import config, limits
from tq.auth.api_keys import ApiKey
from tq.broker.broker import Broker
from tq.broker.cluster.join import JOIN_INTERVAL_MS, JoinClient
from tq.broker.cluster_member import Member, bind_identity, new_node
from tq.broker.core import periodic
from tq.broker.offline import rebuild
from tq.broker.replica.snapshot_install import finish_installation
from tq.config import PeerEntry
from tq.errors import TqError
from tq.raft.commit_queue import Entry
from tq.raft.driver import PassRunner
from tq.raft.log.journal import Journal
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
from tq.store.memory import MemoryStore

ELECTION_MS = (200, 400)
HEARTBEAT_MS = 50
PART_BYTES = 4 << 10  # The size of a snapshot chunk
ITERATIONS_PER_SERVE_MAX = 50  # Without a limit, a node that always has work would stop virtual time.
PEER_PORT = 8000
CLIENT_PORT = 9000


class MessageFaults:
    """The probabilities, per thousand, that a Raft message is lost, duplicated, or delayed by up to ``late_ms``.

    These faults are applied between the connection and the node, and are worse than anything that TCP allows.
    """

    def __init__(self) -> None:
        self.loss = 0
        self.duplicate = 0
        self.late = 0
        self.late_ms = 60


class Host:
    """One machine in a simulated cluster.

    Attributes:
        broker, node, peers: The running process's components, or None. ``node`` and ``broker`` are created when the
            cluster has formed.
        is_paused: Whether the process is stopped as by SIGSTOP. Time passes, and incoming data is buffered.
        running_ms: The total true time that processes have run on this host, excluding pauses.
        rate_permille: The clock's speed, where 1000 is exact.
        sync_ms: The minimum and maximum duration of a sync, or None for instant inline syncs.
        segment_bytes, keep_bytes: The journal's segment size, and how much it retains for lagging members.
        part_bytes: The size of a snapshot chunk.
        election_ms, heartbeat_ms, ready_ms: The Raft node's timing. Like the sizes, changes apply from the next start.
        bootstrap_wait_ms: How long an empty node waits for members of an existing cluster before it bootstraps one.
            It is 0 by default, so that scenarios do not spend their first seconds without a cluster.
        synced_entries: The log entries that are durable on this host.
        admin_keys: The contents of ``auth.admin_key_file``.
        on_broker: Called with each new broker before it applies any entry.
        on_entries: Called with committed entries before they are applied.
    """

    def __init__(
        self,
        name: str,
        names: list[str],
        leases: config.LeasesSection,
        random: SeededRandom,
        network: SimNetwork,
        true_ms: Callable[[], int],
    ) -> None:
        self.name = name
        self.random = random
        self.disk = SimDisk()
        self.clock = VirtualClock()
        self.store = MemoryStore(self.disk.step)
        self.config = _config(name, names, leases)
        self.rate_permille = 1000  # The speed of this host's clock, where 1000 is exact.
        self.sync_ms: tuple[int, int] | None = None  # The range of disk sync durations, or None for instant syncs.
        self.segment_bytes = 16 << 10
        self.keep_bytes = 1 << 30  # How much compacted log is retained for lagging peers.
        self.part_bytes = PART_BYTES  # The size of a snapshot part.
        self.election_ms = ELECTION_MS
        self.heartbeat_ms = HEARTBEAT_MS
        self.ready_ms = limits.FOLLOWER_READY_MS  # How long a new member must be caught up before it votes.
        self.bootstrap_wait_ms = 0  # How long an empty node waits for an existing cluster before it forms a new one.
        self.message_faults = MessageFaults()
        self.is_paused = False
        self.running_ms = 0  # How long processes have run on this host, excluding pauses.
        self.start_count = 0
        self.synced_entries = SyncedEntries()  # Which log entries are on disk, for the quorum check.
        self.admin_keys: tuple[ApiKey, ...] = ()
        self.failures: list[TqError] = []  # The expected errors that have ended this host's processes.
        self.identity: Identity | None = None
        self.peers: SimPeers | None = None
        self.node: Node | None = None
        self._member: Member | None = None
        self.broker: Broker | None = None
        self.clients: list[SimClient] = []
        self.on_broker: Callable[[Host, Broker], None] = lambda host, broker: None
        self.on_entries: Callable[[Host, list[Entry]], None] = lambda host, entries: None
        self.wake_ms = 0  # The simulation time at which the Raft node must run next.
        self.tick_ms = 0  # The simulation time of the next periodic work.
        self.sync_due_ms = 0  # The simulation time at which the disk sync in progress ends, or 0.
        self._peer_addresses: dict[str, set[str]] = {}  # The addresses to try for each peer
        self._network = network
        self._simulation_ms = true_ms  # Returns the simulation's time, from which this host's clock may drift.
        self._clock_us = 0  # The microseconds that this host's clock has advanced.
        self._arrivals: list[Arrival] = []  # The network segments that the process has not handled yet.
        self._delayed: list[tuple[int, Ident, bytes]] = []  # (due time, sender, message) for each delayed Raft message.
        self._sync: SyncStrategy | None = None
        self._main_loop: PassRunner | None = None
        self._is_woken = False  # The Raft node has asked to run immediately.
        self._bootstrap_due_ms = 0  # The simulation time from which a new cluster may form.
        self._peers_due_ms = 0  # The simulation time of the next peer connection timer.

    @property
    def is_up(self) -> bool:
        """Whether the broker's process is running. ``peers`` is set only from its start until its end."""
        return self.peers is not None

    @property
    def installed(self) -> int:
        """The number of snapshots that the current process has installed."""
        return self.broker.replica.snapshots.installed_count if self.broker is not None else 0

    @property
    def reachable(self) -> list[str]:
        """The IDs of the peers that this host can currently reach. The list is empty while its process is down."""
        return self.peers.table.reachable if self.peers is not None else []

    @property
    def process_name(self) -> str:
        """A name that is unique for each start of this host, such as ``n1/3``."""
        return f"{self.name}/{self.start_count}"

    def pass_time(self, elapsed_ms: int) -> None:
        """Advance the host's clock by ``elapsed_ms`` of simulation time, scaled by the clock's speed.

        Microseconds are accumulated, so that rounding loses no time.
        """
        before_ms, self._clock_us = self._clock_us // 1000, self._clock_us + elapsed_ms * self.rate_permille
        self.clock.advance_ms(self._clock_us // 1000 - before_ms)
        if self.is_up and not self.is_paused:
            self.running_ms += elapsed_ms

    # ---- process lifecycle ----

    def start(self) -> None:
        """Start a simulated broker process on the host's existing disk.

        This loads the node's identity and sets up its peer connections. The Raft node and the broker are created
        immediately if the node already belongs to a cluster, and otherwise once the cluster has formed. An injected
        fault may raise ``PowerLoss`` or a storage error.
        """
        assert not self.is_up
        self.start_count += 1
        self._network.powered.add(self.name)
        self.disk.lock()
        other_peers = [entry.id for entry in self.config.cluster.peers if entry.id != self.name]
        # If a crash interrupted a reset of this node's data directory (a rebuild), finish that reset.
        rebuild.resume(self.disk, self.random)
        self.identity = Identity(
            self.disk,
            self.random.fork(),
            node_id=self.name,
            peers=other_peers,
            has_journal=has_journal(self.disk),
            may_bootstrap=self.config.cluster.bootstrap == "true",
            delays_bootstrap=self.bootstrap_wait_ms > 0,
        )
        self._bootstrap_due_ms = self._simulation_ms() + self.bootstrap_wait_ms
        if self.identity.is_waiting_to_join:
            self.store = MemoryStore(self.disk.step)  # A rebuild discards the old state.
        self.peers = SimPeers(
            other_peers,
            self.identity,
            self.clock,
            self.random.fork(),
            self._network,
            self._simulation_ms,
            self._on_message,
            self._on_change,
            self._on_peer_exit,
            self._has_address_of,
        )
        self._join_client = JoinClient(self.config, self.identity, self.peers.table, self._connect)
        self._network.listening.add(self.name)
        self._peer_addresses = {entry.id: {entry.peer} for entry in self.config.cluster.peers}
        self._network.addresses[self.name] = self.config.peer_entry.peer
        # Make the Raft loop, the periodic work and the peer connection timers due immediately.
        self.wake_ms = self.tick_ms = self._peers_due_ms = self._simulation_ms()
        self._attach_if_formed()

    def _attach_if_formed(self) -> None:
        """Create the Raft node and the broker once the cluster has formed."""
        if self.node is not None or self.identity is None or self.peers is None or not self.identity.is_formed:
            return
        assert self.identity.cluster_id is not None
        self._sync = InlineSync(self.clock) if self.sync_ms is None else DelayedSync()
        # If a crash interrupted the installation of a snapshot, complete it before the store is used.
        finish_installation(self.disk, self.store)
        node = new_node(
            self.config,
            self.identity,
            self.disk,
            self.clock,
            self.random.fork(),
            self._sync,
            self.store.checkpointed_index,
            election_ms=self.election_ms,
            heartbeat_ms=self.heartbeat_ms,
            segment_bytes=self.segment_bytes,
            tail_bytes_max=self.segment_bytes // 2,
            keep_bytes=self.keep_bytes,
            part_bytes=self.part_bytes,
            ready_ms=self.ready_ms,
        )
        bind_identity(node, self.identity)
        broker = Broker(
            self.config,
            self.store,
            node,
            self.disk,
            self.clock,
            self.random.fork(),
            self.identity.cluster_id,
            self.peers.table.send,
            admin_keys=lambda: self.admin_keys,
            secrets=(b"simulated",),
        )
        node.wake = self._wake
        self.node, self.broker = node, broker
        self.tick_ms = self._simulation_ms()
        self.on_broker(self, broker)
        # `Member` receives the peers' messages for the Raft node and the broker.
        self._member = Member(self.identity, node, broker, self.peers.table, self._connect)
        self._main_loop = PassRunner(node, broker.before_turn, self._on_committed, broker.on_role, broker.on_reads)

    def _connect(self, other_peers: list[PeerEntry]) -> None:
        """Set the peers that this node connects to, and the addresses to try for each."""
        assert self.peers is not None
        self.peers.table.set_peers([entry.id for entry in other_peers])
        configured = {entry.id: entry.peer for entry in self.config.cluster.peers}
        self._peer_addresses = {entry.id: {entry.peer, configured.get(entry.id, entry.peer)} for entry in other_peers}

    def _has_address_of(self, peer: str) -> bool:
        """Return whether the log or the configuration has the address that ``peer`` listens on.

        Returns True for a host that was never started, because connecting to it fails anyway.
        """
        address = self._network.addresses.get(peer)
        return address is None or address in self._peer_addresses.get(peer, ())

    def configure(self, *entries: PeerEntry) -> None:
        """Add entries to ``cluster.peers``, replacing those with the same IDs. They apply from the next start."""
        peers = {entry.id: entry for entry in (*self.config.cluster.peers, *entries)}
        # A configuration with several peers is valid only if it names a secret file, so give a placeholder.
        cluster = attrs.evolve(self.config.cluster, peers=tuple(peers.values()), secret_file="simulated")
        self.config = attrs.evolve(self.config, cluster=cluster)

    def kill(self) -> None:
        """Kill the process as ``kill -9`` does. Unsynced writes survive in the page cache."""
        self._end_process()
        self._network.died(self._simulation_ms(), self.name)
        self.disk.crash()

    def lose_power(self) -> None:
        """Cut the power. Unsynced writes are randomly kept, torn or lost."""
        self._end_process()
        self._network.lost_power(self.name)
        self.disk.power_loss(self.random)

    def _end_process(self) -> None:
        """Break the client connections and discard all state that only the process held."""
        for client in self.clients:
            client.is_reading = False
            client.socket.is_broken = True
        self.clients = []
        if self.node is not None:
            self.synced_entries.update(self.node.journal)  # The checkers still need to know what is on this disk.
        self._network.listening.discard(self.name)
        self.node = self.broker = self._member = self.peers = self.identity = self._main_loop = self._sync = None
        self._arrivals, self._delayed = [], []
        self.is_paused = self._is_woken = False
        self.sync_due_ms = 0
        # The store loses everything after its last checkpoint, however the process ends.
        self.store.power_loss()

    # ---- clients --------------------------------------------------------------------------------------

    @property
    def accepts(self) -> bool:
        """Whether the host accepts client connections."""
        return self.broker is not None and not self.is_paused

    def connect(self, room: int = KERNEL_BYTES) -> SimClient:
        """Open a client connection whose receive buffer holds ``room`` bytes."""
        assert self.broker is not None
        client = SimClient(self.broker, self.name, self.disk.check_power, room)
        self.clients.append(client)
        return client

    # ---- time -----------------------------------------------------------------------------------------

    def arrived(self, arrival: Arrival) -> None:
        """Buffer a network segment until the next ``serve``."""
        self._arrivals.append(arrival)

    def next_ms(self) -> int:
        """Return the simulation time at which this host next has input, a timer or a disk sync to handle."""
        if self._arrivals or self._is_woken:
            return self._simulation_ms()
        for client in self.clients:
            if client.has_broker_input:
                return self._simulation_ms()
        # The timers are those of the peer connections, the periodic work (`tick_ms`) and the Raft loop (`wake_ms`).
        due_ms = min(self._peers_due_ms, self.tick_ms)
        if self.node is not None:
            due_ms = min(due_ms, self.wake_ms)
        if self.sync_due_ms:
            due_ms = min(due_ms, self.sync_due_ms)
        # These Raft messages are being delayed by an injected fault.
        for at_ms, _peer, _message in self._delayed:
            due_ms = min(due_ms, at_ms)
        return due_ms

    def serve(self) -> None:
        """Perform all work that is due, in the order of a real broker's event loop.

        This finishes a simulated disk sync, delivers input from peers and clients, runs Raft and the broker's periodic
        work, and schedules the next timers. A node that has no cluster yet requests to join one instead. On
        ``PowerLoss`` or ``TqError``, the caller must end the process.
        """
        assert self.peers is not None
        now_ms = self._simulation_ms()
        if self.sync_due_ms and self.sync_due_ms <= now_ms:
            self.sync_due_ms = 0
            assert isinstance(self._sync, DelayedSync)
            self._sync.run()
        arrivals, self._arrivals = self._arrivals, []
        for arrival in arrivals:
            self.peers.arrived(arrival)
        # An empty node may form a new cluster once the members of any existing one have had time to connect.
        if self.broker is None and self.identity is not None and self._bootstrap_due_ms <= now_ms:
            self.identity.end_bootstrap_delay()
        self._attach_if_formed()
        self._deliver_delayed(now_ms)
        if self.broker is not None:
            self.broker.run_batch(self._serve_clients)
        if self.broker is not None and (self._is_woken or self.wake_ms <= now_ms):
            self._run_main_loop(now_ms)
        if self.broker is not None and self.tick_ms <= now_ms:
            self.broker.tick()
            self.tick_ms = now_ms + periodic.TICK_MS
        if self.broker is None and self.tick_ms <= now_ms:
            self._join_client.send_join_request()
            self.tick_ms = now_ms + JOIN_INTERVAL_MS
        # The Raft node has just started a disk sync, so choose when it ends.
        if isinstance(self._sync, DelayedSync) and self._sync.in_flight and not self.sync_due_ms:
            assert self.sync_ms is not None
            low, high = self.sync_ms
            self.sync_due_ms = now_ms + max(1, low + self.random.below(high - low + 1))
        self.peers.tick()
        # Convert the wait from this host's drifting clock to simulation time, rounding up.
        self._peers_due_ms = now_ms - (-self.peers.wait_ms() * 1000 // self.rate_permille)
        self.let_clients_read()
        self.clients = [client for client in self.clients if not client.is_closed]

    def let_clients_read(self) -> None:
        """Let each client that is reading receive everything that the broker has queued for it.

        ``take`` empties the client's simulated socket buffer. ``flush`` then lets the broker write more into that
        buffer.
        """
        for client in self.clients:
            while client.is_reading and client.take() and not client.is_closed:
                client.connection.flush()

    def _serve_clients(self) -> None:
        for client in self.clients:
            if client.has_broker_input:
                client.serve()

    def _run_main_loop(self, now_ms: int) -> None:
        """Run iterations of the Raft node's main loop until it is idle, and schedule the next one.

        The number of iterations is limited, because a node that always has work would otherwise stop simulated time.
        """
        assert self._main_loop is not None
        assert self.node is not None
        for _ in range(ITERATIONS_PER_SERVE_MAX):
            self._is_woken = False
            self._main_loop.run_once()
            self.synced_entries.update(self.node.journal)  # Show the checkers which entries are now on disk.
            if not self._is_woken and self._main_loop.wait_ms() > 0:
                break
        self.wake_ms = now_ms + max(1, self._main_loop.wait_ms())

    def _wake(self) -> None:
        self._is_woken = True

    def _on_committed(self, entries: list[Entry]) -> None:
        assert self.broker is not None
        self.on_entries(self, entries)
        self.broker.on_committed(entries)

    # ---- peers ----------------------------------------------------------------------------------------

    def _on_message(self, ident: Ident, channel: int, message: bytes) -> None:
        """Deliver a peer's message. A Raft message is subject to ``message_faults``."""
        # A node that is not yet a cluster member handles only the messages for joining.
        if self._member is None:
            self._join_client.on_message(ident.node_id, channel, message)
            return
        if channel != CHANNEL_RAFT:
            self._member.on_message(ident, channel, message)
            return
        faults = self.message_faults
        copies = 1 + self._chance(faults.duplicate) - self._chance(faults.loss)
        for _ in range(copies):
            if self._chance(faults.late):
                due_ms = self._simulation_ms() + 1 + self.random.below(faults.late_ms)
                self._delayed.append((due_ms, ident, message))
            else:
                self._receive(ident, message)

    def _deliver_delayed(self, now_ms: int) -> None:
        """Deliver the Raft messages whose injected delay has passed, unless their sender would now be disconnected."""
        if not self._delayed:
            return
        due = [item for item in self._delayed if item[0] <= now_ms]
        self._delayed = [item for item in self._delayed if item[0] > now_ms]
        for _due, ident, message in due:
            # A closed connection delivers no messages.
            if self.identity is not None and not self.identity.should_disconnect(ident):
                self._receive(ident, message)

    def _receive(self, ident: Ident, message: bytes) -> None:
        assert self._member is not None
        self._member.on_message(ident, CHANNEL_RAFT, message)
        if self._member.node.needs_turn:
            self._wake()

    def _on_change(self, peer: str, is_reachable: bool) -> None:
        """Notify the broker of a peer's reachability. A node without a cluster requests to join instead."""
        if self.broker is not None:
            self.broker.on_peer(peer, is_reachable)
        elif is_reachable:
            self._join_client.send_join_request()

    def _on_peer_exit(self, peer: str) -> None:
        if self._member is not None:
            self._member.on_peer_gone(peer)

    def _chance(self, permille: int) -> int:
        """Return 1 with the given probability per thousand, and otherwise 0."""
        return int(permille > 0 and self.random.below(1000) < permille)


def _config(name: str, names: list[str], leases: config.LeasesSection) -> config.Config:
    """Return the broker configuration of node ``name`` with the cluster nodes ``names``, such as n1, n2 and n3.

    Each node's ports derive from its number. A node that is not in ``names`` is configured to join that cluster.
    """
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
    storage = config.StorageSection("inline", checkpoint_ms=100)  # Short runs need many checkpoints and compactions.
    return config.Config(node=config.NodeSection(id=name), cluster=cluster, leases=leases, storage=storage)


# ---- Synced entries ----
# Tracks which of a node's log entries are synced and would survive a power loss, for the Raft checkers.


class SyncedEntries:
    """The synced entries of one node. Like the disk, this object outlives the node's processes."""

    def __init__(self) -> None:
        self._terms: dict[int, int] = {}  # by index
        self._last_index = 0  # The highest index in _terms

    def update(self, journal: Journal) -> None:
        """Read the journal's durable entries. Call this after anything that may have synced or truncated the log.

        Entries that were truncated are forgotten. The terms of new entries are recorded from the end of the log
        backwards, until an entry matches what is already recorded.
        """
        terms, durable_index = self._terms, journal.durable_index
        for index in range(durable_index + 1, self._last_index + 1):
            terms.pop(index, None)
        self._last_index = index = durable_index
        while index > journal.base_index and terms.get(index) != (term := journal.term_at(index)):
            terms[index] = term
            index -= 1

    def has(self, entry: Entry) -> bool:
        return self._terms.get(entry.index) == entry.term
