"""A simulated single node: a broker with its journal and store, and a client and worker that record a history.

``SimHost`` holds what outlives a process: the disk, the store's last checkpoint, the clock, and the responses that the
client and worker have received. ``BrokerProcess`` is one process. A response counts as received, and is recorded for
``tq.sim.checkers``, as soon as its bytes are passed to the socket. A ``SimHost`` without a process can be copied, so
that each copy can lose power differently. ``tests/system/powerloss`` runs the same workload on a real disk.
"""

import json
from collections.abc import Callable
from typing import Any

from tq.broker.broker import Broker
from tq.broker.core.connection import Connection
from tq.config import Config, LeasesSection, StorageSection
from tq.errors import NotFound, SessionLost
from tq.model.enums import PART_HISTORY, PART_RESULT, Outcome, ReportOutcome, State, SubmitOutcome
from tq.model.task_spec import Retry, Spec, encode, parse
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, RejectedRequest
from tq.raft.commit_queue import Entry
from tq.raft.driver import PassRunner
from tq.raft.log.sync import InlineSync
from tq.raft.node import Node
from tq.sim.checkers.history import check
from tq.sim.checkers.history_records import parse as parse_history
from tq.sim.clock import VirtualClock
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.views import queries
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore

SEGMENT_BYTES = 6_000
TAIL_BYTES = 1_000
CONFIG = Config(
    leases=LeasesSection(lease_ms=2_000, heartbeat_ms=500, session_ms=3_000), storage=StorageSection(checkpoint_ms=100)
)
QUEUES = ("left", "right")
PRIORITIES = (50, 100, 220)
PASSES_MAX = 10_000
DRAIN_ROUNDS_MAX = 200
FINAL_STATES = ("completed", "cancelled", "expired", "dead")


class SimHost:
    """A simulated disk and an in-memory store that outlive each broker process.

    With ``late``, syncs finish after a delay, as they do in a background thread.
    """

    disk: Any
    store: Any

    def __init__(self, seed: int, *, late: bool, payload_bytes_max: int = 150) -> None:
        self.late = late
        self.payload_bytes_max = payload_bytes_max
        self.random = SeededRandom(seed)
        self.clock = VirtualClock()
        self.disk = SimDisk()
        self.store = MemoryStore(self.disk.step)
        self.entries: dict[int, tuple[int, bytes]] = {}  # Committed entries: index -> (term, data)
        self.led: list[int] = []  # terms
        self.specs: list[bytes] = []
        self.lines: list[str] = []  # the history
        self.seen_index = 0
        self.session: bytes | None = None
        self.sessions = 0
        self.claim_seq = 0
        self.held: dict[bytes, int] = {}  # Task ID -> fencing token
        self.old: list[tuple[bytes, int]] = []
        self.replays = 0
        self._op = 0
        self._ticks = 0

    def on_start(self, node: Node) -> None:
        """Hook that is called with the node of each new process."""

    def crash(self) -> None:
        """Simulate a crash that loses everything held only in memory."""
        self.disk.crash()
        self.store.power_loss()

    def lose_power(self, random: SeededRandom) -> None:
        self.disk.power_loss(random)
        self.store.power_loss()

    def pass_time(self, ms: int) -> None:
        self.clock.advance_ms(ms)

    def check_power(self) -> None:
        self.disk.check_power()

    def replay_digest(self) -> bytes:
        """Return the digest of a state machine that applied every entry without a restart."""
        store = MemoryStore()
        machine = StateMachine(store.txn, Settings(lease_ms=CONFIG.leases.lease_ms))
        for index, (_, data) in sorted(self.entries.items()):
            if data:
                machine.apply(index, data)
        return state_digest(store.txn)

    # ---- the history -----------------------------------------------------------------------------------

    def call(self, by: str, verb: str, **fields: Any) -> dict[str, Any]:
        self._op += 1
        key = {"op": self._op, "by": by}
        self._write({**key, "t": self._tick(), "call": verb, **fields})
        return key

    def answered(self, key: dict[str, Any], **fields: Any) -> None:
        self.seen_index = max(self.seen_index, fields.get("index", 0))
        self._write({**key, "t": self._tick(), **fields})

    def record_final_states(self) -> None:
        for id in self.ids():
            if (task := self.task(id)) is not None:
                attempts = [row for row in task["history"] if row["outcome"] != "stale"]
                self._write(
                    {
                        "final": id.hex(),
                        "state": task["state"],
                        "fence": task["fence"],
                        "attempt": task["attempt"],
                        "crashes": task["crashes"],
                        "reason": task["reason"],
                        "body": None if task["result"] is None else bytes(task["result"]).decode(),
                        "fences": [row["fence"] for row in attempts],
                        "outcomes": [row["outcome"] for row in attempts],
                        "dropped": task["history_dropped"],
                    }
                )

    def resume(self, record: dict[str, Any]) -> None:
        """Append a history record from an earlier process, and continue after it."""
        self.lines.append(json.dumps(record))
        self._op = max(self._op, record["op"])
        self._ticks += 1
        self.seen_index = max(self.seen_index, record.get("index", 0))

    def ids(self) -> list[bytes]:
        return [parse(spec).id for spec in self.specs]

    def task(self, id: bytes) -> dict[str, Any] | None:
        """Return a task as a user sees it, or None if it does not exist."""
        try:
            return queries.get_task(self.store.txn, id, PART_RESULT | PART_HISTORY)
        except NotFound:
            return None

    def committed(self, entry: Entry) -> None:
        recorded = self.entries.setdefault(entry.index, (entry.term, entry.data))
        assert recorded == (entry.term, entry.data), "what was committed changed"

    def leads(self, term: int) -> None:
        assert all(term > led for led in self.led), "a term is led twice"
        self.led.append(term)

    def _write(self, record: dict[str, Any]) -> None:
        self.lines.append(json.dumps(record))

    def _tick(self) -> int:
        """Return a unique timestamp in nanoseconds."""
        self._ticks += 1
        return self.clock.monotonic_ms() * 1_000_000 + self._ticks


def verify_history(host: SimHost) -> None:
    """Check the store and the history after all tasks have finished. Raise AssertionError on a violation."""
    assert state_digest(host.store.txn) == host.replay_digest(), "the store differs from one that never stopped"
    host.record_final_states()
    breaches = check(parse_history([host.lines]), drained=True)
    assert not breaches, "\n".join(map(str, breaches))


class _Socket:
    """A socket that accepts all data immediately. Accepted data counts as delivered to the client."""

    def __init__(self, host: SimHost, take: Callable[[bytes], None]) -> None:
        self._host = host
        self._take = take

    def send(self, data: bytes) -> int:
        self._host.check_power()
        self._take(data)
        return len(data)

    def close(self) -> None:
        pass


class Peer:
    """A client connection that sends requests and passes each reply to a callback."""

    def __init__(self, host: SimHost, broker: Broker) -> None:
        self._broker = broker
        self._protocol = ClientConnection()
        self._waiting: dict[int, Callable[[m.Message], None]] = {}
        self._rid = 0
        self.pushes: list[m.Message] = []
        socket: Any = _Socket(host, self._receive)
        self._connection = Connection(socket, "peer", broker.unflushed, broker.release_undelivered)
        broker.connections[self._connection] = None
        self.ask(lambda rid: m.Hello(rid, 1, 1, "simulated"), lambda reply: None)

    def ask(self, make: Callable[[int], m.Message], on_reply: Callable[[m.Message], None]) -> None:
        self._rid += 1
        self._waiting[self._rid] = on_reply
        connection = self._connection
        connection.protocol.receive_data(self._protocol.send(make(self._rid)))
        while (event := connection.protocol.next_event()) is not NEED_DATA:
            assert isinstance(event, m.Message | RejectedRequest)
            if isinstance(event, RejectedRequest):
                connection.send_error(event.rid, event.error)
            else:
                self._broker.handle_request(connection, event)
        self._broker.flush()

    def _receive(self, data: bytes) -> None:
        self._protocol.receive_data(data)
        while (event := self._protocol.next_event()) is not NEED_DATA:
            assert isinstance(event, m.Message)
            rid = getattr(event, "rid", None)
            if rid is None:
                self.pushes.append(event)
            else:
                self._waiting.pop(rid)(event)


class BrokerProcess:
    """One broker process, which starts, becomes the leader and handles random requests."""

    def __init__(self, host: SimHost) -> None:
        self.host = host
        self.random = host.random
        self.sync = DelayedSync() if host.late else InlineSync(host.clock)
        host.disk.lock()
        self.node = Node(
            node_id="n1",
            peers=[],
            disk=host.disk,
            clock=host.clock,
            random=host.random.fork(),
            sync=self.sync,
            applied_index=host.store.checkpointed_index,
            election_ms=(600, 1_200),
            heartbeat_ms=150,
            segment_bytes=SEGMENT_BYTES,
            tail_bytes_max=TAIL_BYTES,
        )
        host.on_start(self.node)
        self.broker = Broker(CONFIG, host.store, self.node, host.disk, host.clock, host.random.fork(), bytes(16))
        self._applied = host.store.checkpointed_index
        self._passes = PassRunner(
            self.node, self.broker.before_turn, self._on_committed, self._on_role, self.broker.on_reads
        )
        self.settle()
        assert self.broker.is_serving
        self.peer = Peer(host, self.broker)

    def settle(self, *, wait_for_sync: bool = True) -> None:
        """Run until the broker is idle. Wait for a background sync only if ``wait_for_sync`` is true."""
        for _ in range(PASSES_MAX):
            if self._passes.run_once():
                continue
            if not (wait_for_sync and isinstance(self.sync, DelayedSync) and self.sync.in_flight):
                return
            self.sync.run()
        raise AssertionError("the node is never idle")

    def step(self) -> None:
        """Perform one random action. If it ends this process, the caller starts the next one."""
        actions = (self._submit, self._claim, self._report, self._cancel, self._read, self._heartbeat, self._wait)
        weights = (6, 5, 6, 1, 2, 1, 4)
        pick = self.random.below(sum(weights))
        for verb, weight in zip(actions, weights, strict=True):
            pick -= weight
            if pick < 0:
                verb()
                break
        if self.random.below(25) == 0 and isinstance(self.host.store, MemoryStore):
            self.host.store.full_after(self.random.below(15))
        self.settle(wait_for_sync=self.random.below(2) == 0)

    def stop(self) -> None:
        """Shut down gracefully, as on SIGTERM."""
        self.broker.stop()
        self.settle()
        self.broker.replica.checkpoint()
        self.node.close()

    def drain(self) -> None:
        """Run until every task has finished."""
        host = self.host
        self.settle()
        for _ in range(DRAIN_ROUNDS_MAX):
            live = [
                id for id in host.ids() if (task := host.task(id)) is not None and task["state"] not in FINAL_STATES
            ]
            if not live:
                return
            host.pass_time(400)
            self.broker.tick()
            self.settle()
            self._claim(max_n=8)
            self.settle()
            for id in list(host.held):
                self._report(id, Outcome.COMPLETE)
            self.settle()
        raise AssertionError(f"{len(live)} tasks never end: {host.task(live[0])}")

    # ---- random actions --------------------------------------------------------------------------------

    def _submit(self) -> None:
        host, random = self.host, self.random
        if host.specs and random.below(4) == 0:
            specs = [host.specs[random.below(len(host.specs))]]  # Resend, like a client that received no response
        else:
            specs = [encode(self._spec()) for _ in range(1 + random.below(3))]
            host.specs += specs
        rows = []
        for raw in specs:
            spec = parse(raw)
            more = {"delay_ms": spec.delay_ms, "expires": bool(spec.expires_in_ms), "deadline": bool(spec.deadline_ms)}
            rows.append([spec.id.hex(), raw.hex(), spec.type, spec.queue, spec.priority, any(more.values()), more])
        key = host.call("client", "submit", tasks=rows)

        def on_reply(reply: m.Message) -> None:
            if isinstance(reply, m.SubmitReply):
                numbers = [item if isinstance(item, int) else item[0] for item in reply.items]
                names = [SubmitOutcome(number).name.lower() for number in numbers]
                host.answered(key, index=reply.index, answers=names)
            else:
                self._record_rejection(key, reply)

        self.peer.ask(lambda rid: m.SubmitTask(rid, specs, len(specs) > 1 and random.below(2) == 0), on_reply)

    def _spec(self) -> Spec:
        random = self.random
        spec = Spec(
            random.bytes(16),
            "work",
            random.bytes(random.below(self.host.payload_bytes_max)),
            QUEUES[random.below(2)],
            PRIORITIES[random.below(3)],
            retry=Retry(3, 200, 2_000, 1_000, 200),
        )
        option = random.below(12)
        if option == 0:
            return spec._replace(delay_ms=1 + random.below(2_000))
        if option == 1:
            return spec._replace(expires_in_ms=500)
        if option == 2:
            return spec._replace(deadline_ms=3_000)
        if option == 3:
            return spec._replace(timeout_ms=300)
        return spec

    def _claim(self, max_n: int = 0) -> None:
        host = self.host
        if host.session is None:
            self._register()
            return
        session, by = host.session, f"worker-{host.sessions}"
        seq = host.claim_seq
        key = host.call(by, "claim")

        def on_reply(reply: m.Message) -> None:
            if not isinstance(reply, m.ClaimReply):
                self._record_rejection(key, reply)
                return
            host.claim_seq = max(host.claim_seq, seq + 1)  # A claim reuses its number until it receives a response
            rows = []
            for raw, attempt, crashes, fence, *_ in reply.grants:
                id = parse(raw).id
                rows.append([id.hex(), fence, attempt, crashes])
                host.held[id] = fence
            host.answered(key, **({"index": reply.index} if reply.index else {}), grants=rows)

        wait_ms = 500 if self.random.below(3) == 0 else 0
        self.peer.ask(
            lambda rid: m.ClaimTask(rid, session, seq, [], max_n or 1 + self.random.below(3), wait_ms), on_reply
        )

    def _register(self) -> None:
        host = self.host
        session = self.random.bytes(16)

        def on_reply(reply: m.Message) -> None:
            if isinstance(reply, m.RegisterReply):
                host.sessions += 1
                host.session, host.claim_seq = session, 0
                host.old += host.held.items()
                host.held.clear()

        self.peer.ask(lambda rid: m.RegisterWorker(rid, session, "w", ["work"], list(QUEUES)), on_reply)

    def _report(self, id: bytes | None = None, outcome: Outcome | None = None) -> None:
        host, random = self.host, self.random
        if host.session is None:
            return
        session = host.session
        if id is not None:
            fence = host.held[id]
        elif host.old and random.below(6) == 0:
            id, fence = host.old[random.below(len(host.old))]
        elif host.held:
            id, fence = list(host.held.items())[random.below(len(host.held))]
        else:
            return
        if outcome is None:
            outcome = (Outcome.COMPLETE,) * 5 + (Outcome.FAIL,) * 3 + (Outcome.RELEASE, Outcome.SNOOZE)
            outcome = outcome[random.below(len(outcome))]
        body = f"{id.hex()}:{fence}"
        content = {
            Outcome.COMPLETE: ["text/plain", body.encode()],
            Outcome.FAIL: [["E", "failed", ""], False, None],
            Outcome.RELEASE: None,
            Outcome.SNOOZE: 300,
        }[outcome]
        name = outcome.name.lower()
        key = host.call("reporter", "report", items=[[id.hex(), fence, name, body]])

        def on_reply(reply: m.Message) -> None:
            if not isinstance(reply, m.ResultReply):
                self._record_rejection(key, reply)
                return
            item = reply.items[0]
            outcome_name = ReportOutcome(item if isinstance(item, int) else item[0]).name.lower()
            host.answered(key, index=reply.index, answers=[outcome_name])
            if host.held.get(id) == fence:
                del host.held[id]
            host.old.append((id, fence))

        self.peer.ask(lambda rid: m.TaskResult(rid, session, [[id, fence, int(outcome), content]]), on_reply)

    def _cancel(self) -> None:
        host = self.host
        if not host.specs:
            return
        id = parse(host.specs[self.random.below(len(host.specs))]).id
        key = host.call("client", "cancel", ids=[id.hex()])

        def on_reply(reply: m.Message) -> None:
            if not isinstance(reply, m.CancelReply):
                self._record_rejection(key, reply)
                return
            state, error = reply.items[0]
            if error is not None:  # The power loss discarded the submission
                host.answered(key, index=reply.index, error=error[0])
            else:
                host.answered(key, index=reply.index, states=[State(state).name.lower()])

        self.peer.ask(lambda rid: m.CancelTask(rid, [id], 300), on_reply)

    def _read(self) -> None:
        """Read a task at the highest known index, so that every acknowledged write must be visible."""
        host = self.host
        if not host.specs:
            return
        id = parse(host.specs[self.random.below(len(host.specs))]).id
        key = host.call("client", "read", id=id.hex(), min_index=host.seen_index)
        replies: list[m.Message] = []

        def on_reply(reply: m.Message) -> None:
            replies.append(reply)
            if isinstance(reply, m.GetReply):
                host.answered(key, index=reply.index, state=reply.task["state"], fence=reply.task["fence"])
            else:
                self._record_rejection(key, reply)

        self.peer.ask(lambda rid: m.GetTask(rid, id, 0, host.seen_index), on_reply)
        assert replies, f"index {host.seen_index} was told, and this node has applied {self.broker.applied_index}"

    def _heartbeat(self) -> None:
        host = self.host
        if host.session is None:
            return
        session, leases = host.session, [[id, fence] for id, fence in host.held.items()]

        def on_reply(reply: m.Message) -> None:
            if isinstance(reply, m.ErrorReply):
                self._session_lost(reply)
            elif isinstance(reply, m.HeartbeatReply):
                for id, fence in reply.lost:
                    if host.held.get(id) == fence:
                        del host.held[id]
                        host.old.append((id, fence))

        self.peer.ask(lambda rid: m.Heartbeat(rid, session, leases), on_reply)

    def _wait(self) -> None:
        """Advance the clock, so that leases, timers and checkpoints become due."""
        self.host.pass_time(30 + self.random.below(700))
        self.broker.tick()

    def _record_rejection(self, key: dict[str, Any], reply: m.Message) -> None:
        assert isinstance(reply, m.ErrorReply)
        self.host.answered(key, error=reply.error[0])
        self._session_lost(reply)

    def _session_lost(self, reply: m.ErrorReply) -> None:
        if reply.error[0] == SessionLost.code:
            self.host.session = None

    # ---- node callbacks --------------------------------------------------------------------------------

    def _on_committed(self, entries: list[Entry]) -> None:
        for entry in entries:
            self._applied += 1
            assert entry.index == self._applied, "an entry is lost or came twice"
            self.host.committed(entry)
        self.broker.on_committed(entries)

    def _on_role(self, leads: bool) -> None:
        if leads:
            assert self._applied >= max(self.host.entries, default=0), "a leader does not know all that was committed"
            self.host.leads(self.node.term)
        self.broker.on_role(leads)
