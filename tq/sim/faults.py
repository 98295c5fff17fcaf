"""Seeded random fault injection for a simulated cluster. The caller advances time and drives clients between faults."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing

from tq.errors import Backpressure, DataDamaged, InvalidRequest, NotLeader
from tq.raft.log import term_store, voter_lists
from tq.raft.log.recovery import has_journal
from tq.raft.log.segments import DIRECTORY, list_segments
from tq.raft.membership import bootstrap, rollback_detection
from tq.raft.snapshots import find_pending_id
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.cluster import SimCluster
from tq.sim.disk import PowerLoss
from tq.sim.host import Host
from tq.sim.random import SeededRandom
from tq.system import Disk, Random

SYNC_MS = (None, None, (1, 5), (5, 40), (20, 100))
DELAY_MS = ((1, 3), (1, 3), (1, 15), (5, 60))
MESSAGE_FAULTS_PERMILLE = (0, 0, 10, 80)
CLOCK_RATES_PERMILLE = (1000, 1000, 1000, 950, 1050)
CLOCK_JUMPS_MS = (-3_600_000, -20_000, -1_000, 1_000, 20_000, 3_600_000)
FAULT_LABELS = {
    "power fails soon": "delayed power loss",
    "stop": "graceful shutdown",
    "power loss of all": "cluster-wide power loss",
    "start": "restart",
    "go on": "resume",
    "isolate": "node isolation",
    "cut one way": "one-way partition",
    "cut between two": "two-node partition",
    "heal": "network repair",
    "reset a connection": "connection reset",
    "transfer": "leadership transfer",
    "wall clock jumps": "clock jump",
    "map is full": "full state store",
    "sync fails": "fsync failure",
    "disk is full": "full disk",
    "disk has room": "disk repair",
}
"""Human-readable labels for fault kinds. The kinds themselves are keys in the JSON output of ``tq verify``."""

CHECKSUMMED_FILES = (
    *(f"{DIRECTORY}/{name}" for name in term_store.FILE_NAMES),
    voter_lists.PATH,
    bootstrap.FILE_NAME,
    rollback_detection.FILE_NAME,
)
NEWEST_RECORD_BYTES = 300


class FaultInjector:
    """A source of random faults. Creating one also randomizes the hosts' latencies, clock rates and journal settings.

    Attributes:
        counts: The number of injected faults of each kind.
        log: A human-readable line for each fault, with its time and host.
    """

    def __init__(self, cluster: SimCluster, random: SeededRandom) -> None:
        """Randomize the cluster's timing and message faults, and build the (weight, name, method) table of faults."""
        self.cluster = cluster
        self.random = random
        self.counts: Counter[str] = Counter()
        self.log: list[str] = []
        cluster.network.delay_ms = self._choose(DELAY_MS)
        for host in cluster.hosts.values():
            host.sync_ms = self._choose(SYNC_MS)
            host.rate_permille = self._choose(CLOCK_RATES_PERMILLE)
            host.segment_bytes = self._choose((2 << 10, 4 << 10, 1 << 20))
            # Retaining little log after compaction forces lagging nodes to fetch snapshots.
            host.keep_bytes = self._choose((0, 0, 10_000, 1 << 30))
            host.message_faults.loss = self._choose(MESSAGE_FAULTS_PERMILLE)
            host.message_faults.duplicate = self._choose(MESSAGE_FAULTS_PERMILLE)
            host.message_faults.late = self._choose(MESSAGE_FAULTS_PERMILLE)
        self._faults: tuple[tuple[int, str, Callable[[Host], object]], ...] = (
            (6, "kill", self._kill),
            (5, "power loss", self._lose_power),
            (4, "power fails soon", self._schedule_power_loss),
            (3, "stop", self._stop),
            (1, "power loss of all", self._lose_power_everywhere),
            (30, "start", self._start),
            (4, "pause", self._pause),
            (20, "go on", self._resume),
            (3, "isolate", self._isolate),
            (4, "cut one way", self._cut_one_way),
            (3, "cut between two", self._cut_pair),
            (14, "heal", self._heal),
            (4, "reset a connection", self._reset),
            (2, "transfer", self._transfer),
            (2, "wall clock jumps", self._jump_clock),
            (2, "map is full", self._fill_store),
            (1, "sync fails", self._fail_sync),
            (1, "disk is full", self._fill_disk),
            (2, "disk has room", self._repair_disk),
            (3, "bit rot", self._rot_bit),
        )
        self._total_weight = sum(weight for weight, _name, _fault in self._faults)

    @property
    def kinds(self) -> list[str]:
        return [name for _weight, name, _fault in self._faults]

    def inject(self) -> None:
        """Inject one weighted random fault or repair. A fault method returns False if it did not apply."""
        draw = self.random.below(self._total_weight)
        for weight, name, fault in self._faults:
            draw -= weight
            if draw < 0:
                host = self._choose(list(self.cluster.hosts.values()))
                if fault(host) is not False:
                    self.counts[name] += 1
                    self.log.append(f"{self.cluster.now_ms} {FAULT_LABELS.get(name, name)} ({host.name})")
                return

    def _choose[T](self, choices: Sequence[T]) -> T:
        return choices[self.random.below(len(choices))]

    # ---- processes and machines -----------------------------------------------------------------------

    def _kill(self, host: Host) -> bool:
        if host.is_up:
            host.kill()
            return True
        return False

    def _lose_power(self, host: Host) -> bool:
        if host.is_up:
            host.lose_power()
            return True
        return False

    def _stop(self, host: Host) -> bool:
        """Shut the host's broker down gracefully. Return False if it has no running, unpaused broker."""
        if host.broker is None or host.is_paused:
            return False
        try:
            self.cluster.stop(host.name)
        # A power loss that was scheduled earlier has struck during the shutdown.
        except PowerLoss:
            host.lose_power()
        return True

    def _schedule_power_loss(self, host: Host) -> None:
        """Make the host lose power during one of its next 25 disk operations."""
        host.disk.stop_at(host.disk.steps + 1 + self.random.below(25))

    def _lose_power_everywhere(self, _host: Host) -> None:
        for host in self.cluster.live():
            host.lose_power()

    def _start(self, _host: Host) -> bool:
        """Restart a random host that is down, and return whether one started. It may lose power again soon."""
        down = [host for host in self.cluster.hosts.values() if not host.is_up]
        if not down:
            return False
        host = self._choose(down)
        host.disk.clear_faults()
        if self.random.below(4) == 0:
            self._schedule_power_loss(host)
        return self.cluster.start(host.name)

    def _pause(self, host: Host) -> bool:
        """Freeze the host's process as SIGSTOP does. Return False if it has no process."""
        host.is_paused = host.is_up
        return host.is_up

    def _resume(self, _host: Host) -> bool:
        paused = [host for host in self.cluster.hosts.values() if host.is_paused]
        for host in paused:
            host.is_paused = False
        return bool(paused)

    # ---- the network ------------------------------------------------------------------------------------

    def _isolate(self, host: Host) -> None:
        self.cluster.network.isolate(host.name, self.cluster.hosts)

    def _cut_one_way(self, host: Host) -> None:
        self.cluster.network.cut(host.name, self._choose(list(self.cluster.hosts)))

    def _cut_pair(self, host: Host) -> None:
        """Block traffic in both directions between the host and one random host."""
        self.cluster.network.isolate(host.name, [self._choose(list(self.cluster.hosts))])

    def _heal(self, _host: Host) -> None:
        self.cluster.network.heal()

    def _reset(self, _host: Host) -> bool:
        connections = self.cluster.network.connections()
        if connections:
            self.cluster.network.reset(self.cluster.now_ms, self._choose(connections))
        return bool(connections)

    # ---- leadership, clocks and storage ----

    def _transfer(self, _host: Host) -> bool:
        """Ask an unpaused leader to transfer its leadership, and return whether a transfer started."""
        for host in self.cluster.live():
            if host.node is not None and host.node.is_leader and not host.is_paused:
                try:
                    host.node.transfer_leadership()
                except NotLeader, Backpressure, InvalidRequest:
                    return False
                # Run the node immediately, so that it acts on the request.
                host.wake_ms = self.cluster.now_ms
                return True
        return False

    def _jump_clock(self, host: Host) -> None:
        """Make one host's wall clock jump, after correcting all clocks so that at most one is far off."""
        for other in self.cluster.hosts.values():
            other.clock.set_wall_ms(self.cluster.true_wall_ms)
        host.clock.jump_wall_ms(self._choose(CLOCK_JUMPS_MS))

    def _fill_store(self, host: Host) -> None:
        """Make the host's state store report that it is full after a random number of further writes."""
        host.store.full_after(self.random.below(40))

    def _fail_sync(self, host: Host) -> None:
        host.disk.fail_sync(self.random.below(3))

    def _fill_disk(self, host: Host) -> None:
        host.disk.fill_after(self.random.below(5_000))

    def _rot_bit(self, host: Host) -> bool:
        """Cut the host's power, flip one stored bit, and restart it. Return False if it has no log to check.

        The node must either keep all of its synced entries, its term and its vote, or refuse to start. In the second
        case, the bit is restored, as if an operator had put back an exact copy of the file.
        """
        if host.node is None or find_pending_id(host.disk) is not None:  # A pending snapshot replaces the log.
            return False
        before = host.node.journal
        host.lose_power()
        host.disk.clear_faults()
        if not has_journal(host.disk):  # A disk that skips syncs has lost the whole log.
            return True
        path, offset, bit = choose_bit_to_flip(host.disk, self.random)
        host.disk.flip_bit(path, offset, bit)
        try:
            self.cluster.start(host.name)
        except DataDamaged:
            host.kill()
            host.disk.flip_bit(path, offset, bit)
        if host.node is not None:
            after = host.node.journal
            is_vote_kept = after.term > before.durable_term or before.durable_vote in (None, after.vote)
            if after.last_index < before.durable_index or after.term < before.durable_term or not is_vote_kept:
                raise InvariantViolation(f"{host.name} lost synced data to a flipped bit at offset {offset} of {path}")
        return True

    def _repair_disk(self, host: Host) -> None:
        host.disk.clear_faults()


def choose_bit_to_flip(disk: Disk, random: Random) -> tuple[str, int, int]:
    """Return the path, byte offset and number of a random bit. The disk must have a journal segment.

    Half of the bits are in the newest records, where corruption is hardest to tell from an interrupted write. The flip
    never turns a byte into zero, which can be exactly what an interrupted write leaves.
    """
    segments = list_segments(disk)
    is_newest = random.below(2) == 0
    paths = segments[-1:] if is_newest else [*segments, *filter(disk.exists, CHECKSUMMED_FILES)]
    path = paths[random.below(len(paths))]
    with closing(disk.open(path)) as file:
        data = file.read(0, file.size()).rstrip(b"\0")
    offset = len(data) - 1 - random.below(min(len(data), NEWEST_RECORD_BYTES) if is_newest else len(data))
    bits = [bit for bit in range(8) if data[offset] != 1 << bit]
    return path, offset, bits[random.below(len(bits))]
