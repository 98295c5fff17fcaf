"""Whole brokers in random trouble, with clients and workers at full speed at any of them: one story a seed.

Machines lose power, processes are killed and stopped, connections between nodes are cut, one-way too, and reset; what
Raft sends is lost, doubled and late besides; disks are slow, fail and fill; clocks run at different speeds, and one is
wrong. Then all is healed, all work is done, and everything that was seen is judged: by the checkers of Raft, by the
history of clients and workers, and by a replay of the log.
"""

from __future__ import annotations

from typing import Any

from tq.broker.broker import Broker
from tq.errors import NotFound, StorageFailed, from_wire
from tq.protocol import messages as m
from tq.sim.checkers.groups import check_groups
from tq.sim.checkers.history import Breach, check
from tq.sim.checkers.history_records import parse
from tq.sim.checkers.limits import LimitPromises, left
from tq.sim.checkers.permissions import check_rights
from tq.sim.checkers.queues import QueuePromises
from tq.sim.checkers.replay import check_replay
from tq.sim.checkers.schedules import SchedulePromises
from tq.sim.checkers.steps import strays
from tq.sim.checkers.violation import Breach as Broken
from tq.sim.checkers.waits import asleep
from tq.sim.cluster import SimCluster
from tq.sim.faults import Storm
from tq.sim.host import Host
from tq.sim.random import SeededRandom
from tq.sim.workload.actor import Actor
from tq.sim.workload.api_keys import LEAVER, LOOKER, Keeper, Outsider
from tq.sim.workload.event_listener import Listener
from tq.sim.workload.membership import Grower
from tq.sim.workload.promises import Answerer
from tq.sim.workload.queue_settings import Operator
from tq.sim.workload.run_again import Repeater
from tq.sim.workload.schedules import PERIOD_MS, TASK, Planner
from tq.sim.workload.shared import LIVE, WAIT_MS_MAX, AnyNode, Stage
from tq.sim.workload.submitter import Submitter
from tq.sim.workload.worker import Worker
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.digest import state_digest
from tq.store.tables import Table

STORY_MS = 8_000
DRAIN_MS = 120_000
UNDO_SOON_MS = 60_000  # others are undone in a day
BREACHES_SHOWN_MAX = 20
LOG_SHOWN_MAX = 30


class Story:
    """One seed, from empty disks to the verdict."""

    def __init__(self, seed: int, story_ms: int = STORY_MS, size: int = 3) -> None:
        self.seed = seed
        self.story_ms = story_ms
        self.random = SeededRandom(seed)
        self.cluster = SimCluster(seed, size, expected=(StorageFailed,))
        self.storm = Storm(self.cluster, self.random.fork())
        self.stage = Stage(AnyNode(self.cluster), self.random.fork(), is_hasty=self.random.below(2) == 0)
        self.queues = QueuePromises()
        self.limits = LimitPromises()
        self.schedules = SchedulePromises(PERIOD_MS, self._ran)
        self.cluster.on_broker = self._watch
        self.listener = Listener(self.stage, "l1")
        self.actors: list[Actor] = [
            *[Submitter(self.stage, f"c{number}") for number in range(3)],
            *[Worker(self.stage, f"w{number}", 1 + 3 * number) for number in range(3)],
            self.listener,
            Operator(self.stage, "o1"),
        ]
        # Every other cluster has keys, and tasks that depend on others, and on groups, and a schedule.
        if seed % 2 == 0:
            self.stage.has_dependencies = True
            self.actors += [
                Planner(self.stage, "beat"),
                Answerer(self.stage, "a1"),
                Keeper(self.stage, "k1"),
                Outsider(self.stage, LEAVER),
                Outsider(self.stage, LOOKER),
                Repeater(self.stage, "r1"),
            ]
        self.grower = Grower(self.stage, "g1", self.cluster) if seed % 5 == 3 and size > 1 else None
        if self.grower is not None:
            self.actors.append(self.grower)

    def _watch(self, _host: Host, broker: Broker) -> None:
        self.stage.truth.watch(broker)
        self.queues.watch(broker)
        self.limits.watch(broker)
        self.schedules.watch(broker)

    def _ran(self, id: bytes) -> None:
        """A schedule has submitted this one."""
        self.stage.recorder.call("beat", "submit", tasks=[[id.hex(), "", TASK.type, TASK.queue, TASK.priority, True]])
        self.stage.ids.append(id)

    # ---- the story ---------------------------------------------------------------------------------

    def play(self) -> None:
        """Raises AssertionError: a promise was broken meanwhile."""
        cluster, random = self.cluster, self.random
        cluster.start_all()
        while cluster.now_ms < self.story_ms:
            if random.below(40) == 0:
                self.stage.is_calm = not self.stage.is_calm
            for actor in self.actors:
                actor.step()
            cluster.run(1 + random.below(50))
            if random.below(6) == 0:
                self.storm.act()
            if random.below(15) == 0:
                self.actors[random.below(len(self.actors))].break_off()
        self._drain()

    def _drain(self) -> None:
        """No more faults: the cluster goes on, and everything ends."""
        cluster = self.cluster
        cluster.heal()
        self.stage.is_draining = True
        if self.grower is not None:
            self._let_grow(self.grower)
        cluster.elect()
        end_ms = cluster.now_ms + DRAIN_MS
        while self._live() or cluster.now_ms % 1_000 > 100:
            if self.random.below(20) == 0:
                self._check_waits()
            if cluster.now_ms > end_ms:
                raise Broken(f"{self._live()} tasks do not end")
            for actor in self.actors:
                actor.step()
            cluster.run(20)
        cluster.settle()
        cluster.run_until(lambda: not self._owed(), WAIT_MS_MAX + 2_000, "all that was asked is answered")
        self._compare()
        self._read_ends()

    def _let_grow(self, grower: Grower) -> None:
        end_ms = self.cluster.now_ms + DRAIN_MS
        while not grower.is_content:
            if self.cluster.now_ms > end_ms:
                raise Broken(f"{grower.wanted} do not become the members")
            grower.step()
            self.cluster.run(20)

    def _check_waits(self) -> None:
        for host in self.cluster.hosts.values():
            breaches = [] if host.broker is None else asleep(host.broker.txn)
            if breaches:
                raise Broken("\n".join(breaches))

    def _live(self) -> int:
        leader = self.cluster.leader()
        if leader is None:
            return 1
        txn = self.cluster.broker(leader).txn
        counts = queries.count_tasks(txn)
        unsure = sum(len(getattr(actor, "_unsure", ())) + len(getattr(actor, "_sent", ())) for actor in self.actors)
        undo = txn.first(Table.TIMERS, *keys.timers_until(Timer.UNDO, queries.log_time_ms(txn) + UNDO_SOON_MS))
        return sum(counts[state] for state in LIVE) + unsure + (undo is not None)

    def _owed(self) -> list[m.Message]:
        """Nobody asks for more now, and who does not read is not waited for."""
        clients = [client for host in self.cluster.hosts.values() for client in host.clients if client.reads]
        return [message for client in clients for message in client.asked.values()]

    def _compare(self) -> None:
        for host in self.cluster.hosts.values():
            assert host.broker is not None
            breaches = [*check_groups(host.broker.txn), *left(host.broker.txn), *strays(host.broker.txn)]
            assert not breaches, breaches
            self.cluster.effects.compare(host.life, host.broker.applied_index, state_digest(host.broker.txn))

    def _read_ends(self) -> None:
        """At a follower: nothing of it may depend on who leads."""
        cluster = self.cluster
        client = cluster.hosts[cluster.followers()[0]].connect()
        client.ask(m.Hello, 1, 1, "the end")
        cluster.run_until(lambda: bool(client.answers), 5_000, "a greeting")
        client.answers.clear()
        asked = {client.ask(m.GetTask, id): id for id in self.stage.ids}
        cluster.run_until(lambda: len(client.answers) == len(asked), 5_000, "all ends are read")
        for rid, id in asked.items():
            reply: Any = client.answers[rid]
            if isinstance(reply, m.ErrorReply):
                assert isinstance(from_wire(reply.error), NotFound)
            else:
                self.stage.recorder.final(id, reply.task)

    # ---- the verdict ---------------------------------------------------------------------------------

    def judge(self) -> list[Breach]:
        """What the history and the log say; empty: all was kept."""
        history = parse([self.stage.recorder.lines])
        committed = self.cluster.committed.entries
        entries = [committed[index] for index in sorted(committed)]
        host = next(iter(self.cluster.hosts.values()))
        settings = host.broker.replica.applier.machine.settings  # type: ignore[union-attr]
        return [
            *check(history, drained=True),
            *check_rights(entries),
            *check_replay(entries, settings, history.reads, self.cluster.effects.digests),
        ]


def play(seed: int, story_ms: int = STORY_MS, size: int = 3) -> Story:
    """Play and judge. What is wrong is raised with its seed, and with what was done before.

    Raises AssertionError: a promise was broken. Anything else is a bug of the brokers, or of the simulation.
    """
    story = Story(seed, story_ms, size)
    try:
        story.play()
        breaches = story.judge()
        if breaches:
            raise Broken("\n".join(map(str, breaches[:BREACHES_SHOWN_MAX])))
    except BaseException as error:
        error.add_note(f"seed {seed}: it ended at {story.cluster.now_ms} ms, after")
        error.add_note("\n".join(story.storm.log[-LOG_SHOWN_MAX:]))
        raise
    return story
