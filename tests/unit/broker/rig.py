"""A complete broker in a simulated environment: real protocol bytes, a virtual clock, a disk that can lose power, and
sockets that fill up.

``BrokerRig`` holds what outlives a process: the clock, the disk and the store. ``start`` creates a broker on them,
which is driven and fed by the same code as in production. ``Peer`` is the client end of a connection. It uses the real
client protocol, which detects duplicate or mismatched responses.

Nothing happens until a test calls ``settle``, which does all pending work, or ``advance_ms``, which lets time pass.
"""

from collections.abc import Callable
from typing import Any

import attrs

from tq import config, limits
from tq.auth.api_keys import ApiKey
from tq.broker.broker import Broker
from tq.broker.core import periodic
from tq.errors import TqError, from_wire
from tq.model.enums import Outcome
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.raft.driver import PassRunner
from tq.raft.log.sync import InlineSync
from tq.raft.node import Node
from tq.sim.client import KERNEL_BYTES, SimClient
from tq.sim.clock import VirtualClock
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom
from tq.store.memory import MemoryStore

LEASES = config.LeasesSection(lease_ms=3_000, heartbeat_ms=1_000, session_ms=4_000)
CONFIG = config.Config(leases=LEASES, storage=config.StorageSection(checkpoint_ms=100))
CLUSTER_ID = b"cluster of tests"
SESSION = b"s" * 16
PASSES_MAX = 20_000
TICKS_MAX = 5_000


class Peer(SimClient):
    """A client or worker that lets the broker settle until its request has a response."""

    def __init__(self, rig: BrokerRig, room: int = KERNEL_BYTES) -> None:
        super().__init__(rig.broker, "n1", rig.disk.check_power, room)
        self.rig = rig
        rig.peers.append(self)

    # ---- requests and responses --------------------------------------------------------------------

    def send_bytes(self, data: bytes) -> None:
        self.socket.to_broker += data

    def call(self, kind: type[m.Message], *fields: Any, **more: Any) -> Any:
        """Send a request and return its reply, or raise the broker's error."""
        return self.reply(self.ask(kind, *fields, **more))

    def reply(self, rid: int) -> Any:
        """Return the reply to a request or raise its error. Raise AssertionError if it has no response yet."""
        self.rig.settle()
        assert rid in self.answers, f"request {rid} is not answered"
        reply = self.answers[rid]
        if isinstance(reply, m.ErrorReply):
            raise from_wire(reply.error)
        return reply

    def error(self, rid: int) -> TqError:
        """Return the error with which a request has failed."""
        self.rig.settle()
        reply = self.answers[rid]
        assert isinstance(reply, m.ErrorReply), reply
        return from_wire(reply.error)

    def has_reply(self, rid: int) -> bool:
        self.rig.settle()
        return rid in self.answers

    def hello(self) -> Peer:
        self.call(m.Hello, 1, 1, "rig")
        return self

    # ---- operations --------------------------------------------------------------------------------

    def submit(self, *specs: bytes, atomic: bool = False) -> m.SubmitReply:
        reply: m.SubmitReply = self.call(m.SubmitTask, list(specs), atomic)
        return reply

    def get(self, id: bytes, **more: Any) -> dict[str, Any]:
        reply: m.GetReply = self.call(m.GetTask, id, **more)
        return reply.task

    def state(self, id: bytes) -> str:
        return str(self.get(id)["state"])

    def register(
        self, number: int = 1, types: tuple[str, ...] = ("work",), queues: tuple[str, ...] = ("default",)
    ) -> bytes:
        session = b"session%09d" % number
        self.call(m.RegisterWorker, session, f"worker-{number}", list(types), list(queues))
        return session

    def send_claim(self, session: bytes, seq: int, n: int = 1, wait_ms: int = 0, queues: tuple[str, ...] = ()) -> int:
        return self.ask(m.ClaimTask, session, seq, list(queues), n, wait_ms)

    def claim(self, session: bytes, seq: int, n: int = 1, wait_ms: int = 0) -> list[Any]:
        reply: m.ClaimReply = self.reply(self.send_claim(session, seq, n, wait_ms))
        return reply.grants

    def report(self, session: bytes, *items: list[Any]) -> list[Any]:
        reply: m.ResultReply = self.call(m.TaskResult, session, list(items))
        return reply.items

    def heartbeat(self, session: bytes, *tasks: list[Any]) -> m.HeartbeatReply:
        reply: m.HeartbeatReply = self.call(m.Heartbeat, session, list(tasks))
        return reply


class BrokerRig:
    """A broker and its environment. With ``has_late_sync``, journal syncs finish only in ``finish_sync``."""

    def __init__(
        self,
        seed: int = 1,
        *,
        settings: config.Config = CONFIG,
        has_late_sync: bool = False,
        segment_bytes: int = limits.JOURNAL_SEGMENT_BYTES,
    ) -> None:
        self.settings = settings
        self.has_late_sync = has_late_sync
        self.segment_bytes = segment_bytes
        self.random = SeededRandom(seed)
        self.clock = VirtualClock()
        self.disk = SimDisk()
        self.store = MemoryStore(self.disk.step)
        self.peers: list[Peer] = []
        self.on_broker: Callable[[Broker], None] = lambda broker: None  # Called before a new broker applies anything.
        self.start()

    # ---- the process -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a new broker on the existing disk and store, and run it until it is serving."""
        self.disk.lock()
        self.sync = DelayedSync() if self.has_late_sync else InlineSync(self.clock)
        self.node = Node(
            node_id="n1",
            peers=[],
            disk=self.disk,
            clock=self.clock,
            random=self.random.fork(),
            sync=self.sync,
            applied_index=self.store.checkpointed_index,
            election_ms=(600, 1_200),
            heartbeat_ms=150,
            segment_bytes=self.segment_bytes,
        )
        self.broker = Broker(
            self.settings,
            self.store,
            self.node,
            self.disk,
            self.clock,
            self.random.fork(),
            CLUSTER_ID,
            admin_keys=self.admin_keys,
        )
        self.on_broker(self.broker)
        self.passes = PassRunner(
            self.node, self.broker.before_turn, self.broker.on_committed, self.broker.on_role, self.broker.on_reads
        )
        for _ in range(10):
            self.settle()
            self.finish_sync()
        assert self.broker.is_serving

    def admin_keys(self) -> tuple[ApiKey, ...]:
        return ()

    def finish_sync(self) -> None:
        if isinstance(self.sync, DelayedSync):
            self.sync.run()
            self.settle()

    def crash(self) -> None:
        """Simulate ``kill -9``. Data that was written to the kernel survives."""
        self._disconnect_peers()
        self.disk.crash()
        self.store.power_loss()

    def lose_power(self) -> None:
        """Simulate a power loss. Unsynced data is randomly kept, torn or lost."""
        self._disconnect_peers()
        self.disk.power_loss(self.random)
        self.store.power_loss()

    def restart(self) -> None:
        self.crash()
        self.start()

    def _disconnect_peers(self) -> None:
        for peer in self.peers:
            peer.is_reading = False
            peer.socket.is_broken = True
        self.peers.clear()

    # ---- running the simulation --------------------------------------------------------------------

    def connect(self, room: int = KERNEL_BYTES) -> Peer:
        """Return a new connection that has completed HELLO."""
        return Peer(self, room).hello()

    def settle(self) -> None:
        """Read requests, commit entries and deliver responses until nothing changes."""
        for _ in range(PASSES_MAX):
            if not self._pass():
                return
        raise AssertionError("the broker does not come to rest")

    def advance_ms(self, by_ms: int) -> None:
        """Let time pass, ticking as often as the real loop does, or less often over long periods."""
        self.settle()
        period_ms = max(periodic.TICK_MS, by_ms // TICKS_MAX)
        while by_ms > 0:
            step = min(by_ms, period_ms)
            by_ms -= step
            self.clock.advance_ms(step)
            self.tick()

    def tick(self) -> None:
        self.broker.tick()
        self.settle()

    def pause_ms(self, by_ms: int) -> None:
        """Let time pass without ticks, as between SIGSTOP and SIGCONT."""
        self.clock.advance_ms(by_ms)
        self.tick()

    def stop(self) -> None:
        """Run the graceful shutdown that SIGTERM starts."""
        self.settle()
        self.broker.stop()
        self.settle()

    def _can_continue_a_reply(self) -> bool:
        """Return whether a chunked reply can make progress. The poll is set only while all replies wait for clients."""
        replies = self.broker.replica.chunked_replies
        return bool(replies._jobs) and replies._poll_deadline is None

    def _pass(self) -> bool:
        served: list[bool] = []
        self.broker.run_batch(lambda: served.extend(map(self._serve, list(self.peers))))
        moved = any(served)
        moved |= self.passes.run_once() or self._can_continue_a_reply()
        for peer in list(self.peers):
            if peer.is_reading and peer.socket.to_client:
                peer.take()
                if not peer.is_closed:
                    peer.connection.flush()
                moved = True
        return moved

    def _serve(self, peer: Peer) -> bool:
        """Do the driver's work for one connection without blocking. Return whether anything happened."""
        if peer.is_closed:
            self.broker.connections.pop(peer.connection, None)
            self.peers.remove(peer)
            if peer.is_reading:
                peer.take()
            return True
        if not peer.has_broker_input:
            return False
        peer.serve()
        return True


# ---- test data -------------------------------------------------------------------------------------


def connect_with_task(rig: BrokerRig) -> Peer:
    """Return a client that has submitted task 1."""
    peer = rig.connect()
    peer.submit(task(1))
    return peer


def task_id(number: int) -> bytes:
    return b"task%012d" % number


def task(number: int, type: str = "work", payload: bytes = b"x", **more: Any) -> bytes:
    return encode(Spec(task_id(number), type, payload, **more))


def cron_task(type: str = "work", payload: bytes = b"x", **more: Any) -> bytes:
    """Return the encoded task template of a schedule."""
    return encode(Spec(bytes(16), type, payload, **more))


def complete(grant: list[Any], result: bytes = b"done") -> list[Any]:
    return [id_of(grant), grant[3], int(Outcome.COMPLETE), ["text/plain", result]]


def fail(grant: list[Any], *, permanent: bool = False, retry_after_ms: int | None = None) -> list[Any]:
    return [id_of(grant), grant[3], int(Outcome.FAIL), [["E", "bad", ""], permanent, retry_after_ms]]


def release(grant: list[Any]) -> list[Any]:
    return [id_of(grant), grant[3], int(Outcome.RELEASE), None]


def cancelled(grant: list[Any]) -> list[Any]:
    return [id_of(grant), grant[3], int(Outcome.CANCELLED), None]


def event_counts(broker: Broker) -> list[list[object]]:
    """Return the broker's counters as ``[queue, event, count]`` rows."""
    return [row for page in broker.statistics.counters.pages() for row in page]


def lease(grant: list[Any]) -> list[Any]:
    """Return a grant's ``[id, fence]``, as a heartbeat lists it."""
    return [id_of(grant), grant[3]]


def id_of(grant: list[Any]) -> bytes:
    return bytes(grant[0][2:18]) if grant[0][1] == 0x50 else _fail_on_bad_grant(grant)


def _fail_on_bad_grant(grant: list[Any]) -> bytes:
    raise AssertionError(f"not a spec with an id of 16 bytes: {grant[0][:20]!r}")


def with_limits(**more: Any) -> config.Config:
    return attrs.evolve(CONFIG, limits=config.LimitsSection(**more))
