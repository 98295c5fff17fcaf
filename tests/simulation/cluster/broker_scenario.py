"""A scenario for one broker, with a random workload and random faults."""

from collections import Counter
from typing import Any

from tests.unit.broker.rig import BrokerRig, Peer
from tq.broker.broker import Broker
from tq.errors import NotFound, StorageFailed, from_wire
from tq.protocol import messages as m
from tq.sim.checkers.history import Violation, check
from tq.sim.checkers.history_records import parse
from tq.sim.checkers.queues import QueueChecker
from tq.sim.disk import FREE_BYTES, PowerLoss
from tq.sim.random import SeededRandom
from tq.sim.workload.actor import Actor
from tq.sim.workload.event_listener import EventListener
from tq.sim.workload.queue_settings import QueueOperator
from tq.sim.workload.shared import UNFINISHED_STATES, Workload
from tq.sim.workload.submitter import Submitter
from tq.sim.workload.worker import Worker
from tq.statemachine.views import queries

STEPS = 500
DRAIN_STEPS_MAX = 3_000
ENDED = ("completed", "cancelled", "expired", "skipped", "dead")


class OneBroker:
    """A locator for the rig's single broker."""

    def __init__(self, rig: BrokerRig) -> None:
        self._rig = rig

    @property
    def now_ms(self) -> int:
        return self._rig.clock.monotonic_ms()

    def open(self, random: SeededRandom) -> Peer:
        return Peer(self._rig)


class Run:
    """A simulation of one seed, from the first connection to the final checks."""

    def __init__(self, seed: int, steps: int = STEPS) -> None:
        self.seed = seed
        self.steps = steps
        self.random = SeededRandom(seed)
        self.faults: Counter[str] = Counter()
        # Small segments limit the preallocated space, so that a full disk soon fails a write to the journal.
        self.rig = BrokerRig(seed, has_late_sync=self.random.below(2) == 0, segment_bytes=2_048)
        self.workload = Workload(OneBroker(self.rig), self.random.fork())
        self.queues = QueueChecker()
        self.rig.on_broker = self._watch
        self._watch(self.rig.broker)
        self.listener = EventListener(self.workload, "l1")
        workers = [Worker(self.workload, f"w{number}", 1 + 3 * number) for number in range(4)]
        self.actors: list[Actor] = [
            *[Submitter(self.workload, f"c{number}") for number in range(3)],
            *workers,
            self.listener,
            QueueOperator(self.workload, "o1"),
        ]

    def _watch(self, broker: Broker) -> None:
        self.workload.event_log.watch(broker)
        self.queues.watch(broker)

    def play(self) -> None:
        for _ in range(self.steps):
            self._step()
        self._drain()

    def find_violations(self) -> list[Violation]:
        return check(parse([self.workload.recorder.lines]), drained=True)

    # ---- one step ----------------------------------------------------------------------------------

    def _step(self) -> None:
        random, rig = self.random, self.rig
        try:
            if random.below(40) == 0:
                self.workload.is_calm = not self.workload.is_calm
            for actor in self.actors:
                actor.step()
            for _ in range(1 + random.below(4)):
                rig._pass()
            if random.below(3):
                rig.finish_sync()
            rig.clock.advance_ms(random.below(60))
            rig.broker.tick()
            if random.below(4) == 0:
                rig.settle()
                self._check_rest()
            if random.below(15) == 0:
                self._fault()
        except PowerLoss:
            self._power_lost()
        except StorageFailed:
            self.faults["stopped by the disk"] += 1
            self._power_lost()

    def _fault(self) -> None:
        random, rig = self.random, self.rig
        names = (
            "network",
            "network",
            "network",
            "power",
            "power",
            "kill",
            "stop",
            "pause",
            "wall clock",
            "full map",
            "failed sync",
            "full disk",
        )
        name = names[random.below(len(names))]
        self.faults[name] += 1
        match name:
            case "network":
                self.actors[random.below(len(self.actors))].disrupt_connection()
            case "power":
                rig.disk.stop_at(rig.disk.steps + 1 + random.below(25))
            case "kill":
                self._deliver()
                rig.crash()
                self._start()
            case "stop":
                self._stop()
            case "pause":
                rig.clock.advance_ms(random.below(10_000))
            case "wall clock":
                rig.clock.jump_wall_ms(random.below(120_000) - 60_000)
            case "full map":
                rig.store.full_after(random.below(40))
            case "failed sync":
                rig.disk.fail_sync(random.below(3))
            case "full disk":
                rig.disk.fill_after(random.below(3_000))

    # ---- lives -------------------------------------------------------------------------------------

    def _power_lost(self) -> None:
        self._deliver()
        self.rig.lose_power()
        self._start()

    def _deliver(self) -> None:
        """Randomly deliver or withhold the data that the broker has already sent."""
        for peer in self.rig.peers:
            if self.random.below(2):
                peer.take()

    def _start(self) -> None:
        """Start the broker. It may lose power again during startup."""
        rig, random = self.rig, self.random
        rig.disk.fill_after(FREE_BYTES)
        if random.below(4) == 0:
            rig.disk.stop_at(rig.disk.steps + 1 + random.below(10))
        while True:
            try:
                rig.start()
                break
            except PowerLoss:
                self.faults["power at start"] += 1
                rig.lose_power()
        rig.clock.advance_ms(random.below(2_000))

    def _stop(self) -> None:
        """Simulate SIGTERM: respond to in-flight requests, then write a checkpoint and exit."""
        rig = self.rig
        pending_requests = {
            actor.name: set(actor._reply_handlers) for actor in self.actors if actor.client and actor.client.is_reading
        }
        rig.settle()
        rig.broker.stop()
        for _ in range(200):
            rig.finish_sync()
            rig.settle()
            if rig.broker.is_idle:
                break
        for actor in self.actors:
            if (
                actor.name in pending_requests
                and actor.client is not None
                and not actor.client.is_closed
                and actor.client.is_reading
            ):
                unanswered = pending_requests[actor.name] - set(actor.client.answers)
                assert not unanswered, f"{actor.name}: stopped without answers to {unanswered}"
                actor.process_replies()
        rig.broker.replica.checkpoint()
        rig.crash()
        self._start()

    # ---- invariants of an idle broker --------------------------------------------------------------

    def _check_rest(self) -> None:
        broker = self.rig.broker
        if not broker.leadership.proposer.is_idle:
            return  # A delayed sync is still pending
        txn = broker.txn
        held = {fence for _session, _id, fence, _grace in queries.iter_leases(txn)}
        assert set(broker.leadership.leases._leases) == held, "leases in memory and in the store differ"
        assert set(broker.leadership.leases.sessions) == {row[0] for row in queries.iter_sessions(txn)}, (
            "sessions differ"
        )
        machine = broker.replica.applier.machine
        for waiting in broker.leadership.claims._parked.values():
            assert not waiting.requester.is_closed, "a claim outlives its connection"
            if machine.has_ready(waiting.queues, waiting.types):
                raise AssertionError(f"a claim sleeps, and tasks are ready in {waiting.queues} for {waiting.types}")
        for peer in self.rig.peers:
            if peer.is_reading and not peer.is_closed and not peer.socket.to_broker:
                in_flight = peer.connection.protocol.in_flight
                assert in_flight == peer.protocol.in_flight, "an answer is on no way"

    # ---- the end -----------------------------------------------------------------------------------

    def _drain(self) -> None:
        """Stop injecting faults, and run until every task has finished."""
        rig, workload = self.rig, self.workload
        rig.disk.stop_at(None)
        self._power_lost()
        rig.disk.stop_at(None)
        workload.is_draining = True
        for step in range(DRAIN_STEPS_MAX):
            for actor in self.actors:
                actor.step()
            rig.settle()
            rig.finish_sync()
            rig.advance_ms(50)
            rig.finish_sync()
            if step % 20 == 0:
                self._check_rest()
                if step > 100 and not self._live():
                    break
        else:
            raise AssertionError(f"{self._live()} tasks do not end")
        self._read_ends()

    def _live(self) -> int:
        counts = queries.count_tasks(self.rig.broker.txn)
        unsure = sum(actor.unconfirmed_count for actor in self.actors)
        return sum(counts[state] for state in UNFINISHED_STATES) + unsure

    def _read_ends(self) -> None:
        peer = self.rig.connect()
        for id in self.workload.ids:
            rid = peer.ask(m.GetTask, id)
            self.rig.settle()
            reply: Any = peer.answers.pop(rid)
            if isinstance(reply, m.ErrorReply):
                assert isinstance(from_wire(reply.error), NotFound)
            else:
                assert reply.task["state"] in ENDED
                self.workload.recorder.final(id, reply.task)


def run_seed(seed: int, steps: int = STEPS) -> Run:
    """Run and check one seed. A failure reports the seed."""
    run = Run(seed, steps)
    try:
        run.play()
        violations = run.find_violations()
        assert not violations, "\n".join(map(str, violations[:20]))
    except BaseException as error:
        error.add_note(f"seed {seed}, {steps} steps: make sim KIND=broker SEED={seed} RUNS=1 plays it again")
        raise
    return run
