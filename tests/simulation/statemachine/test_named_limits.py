"""Random uses of named limits, checked against invariants. ``TQ_LONG=1`` runs many more seeds.

Every counter equals a recount, no concurrency is exceeded, claims are notified of every lane that opens, a restarted
node behaves like one that kept running, and nothing is left once all tasks have finished.
"""

import os
import random
from collections import Counter

import pytest

from tests.simulation.statemachine import indexes
from tests.simulation.statemachine.harness import START_MS
from tests.simulation.statemachine.replica_pair import ReplicaPair
from tq import limits
from tq.model.enums import FINAL_STATES, Feature, Outcome, State
from tq.model.named_limits import LimitUse, Settlement, uses_to_wire
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS
from tq.statemachine.limits import key_limits
from tq.statemachine.limits.definitions import NAMED_MARK, limit_id
from tq.statemachine.limits.gated_lanes import read_lanes
from tq.statemachine.limits.limit_index import read_charges
from tq.statemachine.tasks import task as t
from tq.statemachine.views import limit_views, queries
from tq.store import keys
from tq.store.tables import Table

SEEDS = range(500 if os.environ.get("TQ_LONG") else 2)
VALUES = {
    "r": ("rate", ["5/s", "30/m", "2/s burst 3", "5/s burst 31"]),
    "q": ("quota", ["3/s", "5/10s", "40/10s"]),
    "c": ("concurrency", ["1", "2"]),
    "d": ("concurrency", ["1", "2"]),
}
SLOTS_MAX = 2
NAMES, KEYS, QUEUES, TYPES = [*VALUES, "undeclared"], [None, None, "x", "y"], ["a", "b"], ["t", "u"]
SESSIONS = [bytes([n]) * 16 for n in (1, 2)]
TIMERS = (c.Timer.DUE, c.Timer.WAKE, c.Timer.KEYS_SET, c.Timer.KEY_LIMIT, c.Timer.QUEUE_LIMIT)


class Nodes(ReplicaPair):
    def __init__(self):
        super().__init__()
        self.announced = set()

    def claimable(self):
        return set()  # `run` checks the notifications, after the due timers have fired.

    def tasks(self):
        return [t.unpack(id, raw) for id, raw in indexes.read_table(self.txn, Table.TASKS)]

    def run(self, now_ms, commands, *, is_restarted=False):
        self.announced |= self.apply_at(now_ms, commands, is_restarted=is_restarted).ready.keys()
        for _ in range(1_000):
            due = [
                c.Advance(int(kind), 5, 0)
                for kind in TIMERS
                if (queries.next_due_ms(self.txn, kind, self.machine.settings) or now_ms + 1) <= now_ms
            ]
            if not due:
                break
            self.announced |= self.apply_at(now_ms, due).ready.keys()
        else:
            raise AssertionError("the timers never stop firing")
        gates = self.machine.gates()
        gated = {lane.number for lane in gates.open_lanes(range(len(QUEUES)), range(1 << 32))}
        ready = {(queue, lane) for queue, lane in self.machine.ready_counts if self.machine.queue_capacity(queue)}
        open_lanes = {(queue, lane) for queue, lane in ready if lane in gated or not lane & NEEDS_LIMITS}
        assert open_lanes <= self.announced, "waiting claims were not notified"
        self.announced = open_lanes

    def check_limits(self):
        running, waiting, pending, gates = Counter(), Counter(), Counter(), self.machine.gates()
        prefetched = Counter()
        for task in self.tasks():
            charges = read_charges(self.txn, task.id).values()
            prefetched.update(
                {limit_id(*use[:2]): use.cost for one in charges if one.is_prefetched for use in one.uses}
            )
            assert not charges or task.state is State.RUNNING
            needs = [use for charge in charges if charge.charged_ms is None for use in charge.uses]
            running.update(limit_id(*use[:2]) for one in charges if one.charged_ms is not None for use in one.uses)
            if task.named is not None and task.named.lane:
                assert task.state is State.PENDING
                needs += task.named.needs
                pending[task.named.lane] += 1
                if task.state_value == key_limits.BLOCKED_HEAD and len(task.limits.counted_ids) == 1:
                    self._check_blocked(task.limits.counted_ids[0])
            waiting.update(id for name, key, _cost in needs for id in {limit_id(name), limit_id(name, key)})
        assert {lane.number: lane.pending for lane in read_lanes(self.txn)} == pending
        for name in NAMES:
            for key in KEYS:
                limit = gates.limit(limit_id(name, key))
                assert (limit.running, limit.waiting) == (running[limit.id], waiting[limit.id])
                assert limit.prefetched == prefetched[limit.id]
                assert name not in "cd" or limit.running <= SLOTS_MAX

    def check(self):
        super().check()
        for view in limit_views.list_limits(self.txn, self.machine.time_ms):
            detailed = limit_views.read_limit(self.txn, view["name"], self.machine.time_ms)
            assert detailed is None or sum(key["waiting"] for key in detailed["keys"]) <= view["waiting"]

    def _check_blocked(self, id):
        """Check that an open key has a claimable task, or a timer that will make one claimable."""
        if id[0] == NAMED_MARK and (limit := self.machine.gates().limit(id)).is_open_to_all(self.machine.time_ms):
            heads = self.txn.scan(Table.KEYS, keys.limit_head(id), keys.prefix_end(keys.limit_head(id)), 1_000)
            assert limit.timer_ms or any(len(value) > 16 for _, value in heads)


class Generator:
    def __init__(self, seed, nodes):
        self.random, self.nodes = random.Random(seed), nodes
        self.count = 0

    def new_id(self):
        self.count += 1
        return self.count.to_bytes(16)

    def uses(self, count_max):
        names = sorted(self.random.sample(NAMES, self.random.randint(1, count_max)))
        return tuple(LimitUse(name, self.random.choice(KEYS), self.random.choice([0, 1, 1, 4])) for name in names)

    def open(self, session):
        values = [[name, kind, self.random.choice(texts)] for name, (kind, texts) in VALUES.items()]
        return [c.SessionOpen(session, "w", [*TYPES, *Feature], QUEUES), c.LimitsDeclare(session, values)]

    def claim(self, max_n):
        self.count += 1
        pick = self.random.choice
        return c.ClaimAhead(pick(SESSIONS), self.count, pick([[], ["a"], ["b"]]), max_n, pick([0, 1, max_n, max_n]))

    def spec(self):
        pick = self.random.choice
        spec = Spec(self.new_id(), pick(TYPES), b"", pick(QUEUES), pick([1, 1, 2]), delay_ms=pick([0, 0, 300]))
        concurrency_key = pick([None] * 5 + [("k", 0)])
        return spec._replace(
            limits=pick([(), *[self.uses(1 if concurrency_key else 2)] * 2]),
            order_key=pick([None] * 5 + ["o"]),
            concurrency_key=concurrency_key,
            fair_key=pick([None, "f", "g"]) if spec.queue == "a" else None,
        )

    def commands(self, now_ms):
        pick, tasks = self.random.choice, [task for task in self.nodes.tasks() if task.state not in FINAL_STATES]
        running, roll = [task for task in tasks if task.state is State.RUNNING], self.random.random()
        if roll < 0.15 or not tasks:
            return [c.Submit([encode(self.spec()) for _ in range(self.random.randint(1, 4))])]
        if roll < 0.28:
            return self._disturb(pick(tasks))
        if roll < 0.5 or not running:
            return [self.claim(self.random.randint(1, 6))]
        task, number = pick(running), self.random.randint(2, 4)
        acquire = c.LimitsAcquire(
            task.id, task.fence, number, uses_to_wire(self.uses(2)), "step", pick([True, True, False])
        )
        pause = pick([None, None, [pick(NAMES), pick(KEYS), 400]])
        settlement = Settlement(
            task.id, task.fence, pick([0, 1, number]), [[pick(NAMES), 3]], pick([False, True]), pause
        )
        wait = [[[pick(tasks).id, False]], pick([None, now_ms + 500]), True, [], ["s"]]
        outcome, body = pick(
            [
                (Outcome.COMPLETE, ["", b""]),
                (Outcome.COMPLETE, ["", b""]),
                (Outcome.FAIL, [["E", "m", ""], False, 100]),
                (Outcome.SNOOZE, 100),
                (Outcome.UNSTARTED, None),
                (Outcome.RELEASE, None),
                (Outcome.CONTINUE, ["a/b", b""]),
                (Outcome.WAIT, [[], now_ms + 200, True]),
                (Outcome.LIMITED, [uses_to_wire(self.uses(1)), None]),
            ]
        )
        report = c.Report(task.session, [[task.id, task.fence, int(outcome), body]], 0)
        limited = c.Report(task.session, [[task.id, task.fence, int(Outcome.LIMITED), [[], pick([None, wait])]]], 0)
        settle = c.LimitsSettle([settlement.to_wire()])
        return pick([[acquire], [acquire, limited], [settle], [settle, report], [report]])

    def _disturb(self, task):
        pick, name, session = self.random.choice, self.random.choice(list(VALUES)), self.random.choice(SESSIONS)
        kind, texts = VALUES[name]
        return pick(
            [
                [c.LimitChange(name, pick(["set", "unset", "pause", "resume"]), pick(KEYS), kind, pick(texts), 700)],
                [c.LimitChange(name, "set", pick(KEYS), kind, pick(texts))],
                [c.Cancel([task.id], 0)],
                [c.Cancel([task.id], 0), c.Retry(self.new_id(), [task.id])],
                [c.Signal(self.new_id(), task.id, "s", "", b"")],
                [c.LeasesExpire([[task.id, task.fence]])],
                [c.SessionsEnd([session]), *self.open(session)],
                [c.QueueSet(self.new_id(), pick(QUEUES), "me", [["paused", pick([True, False, False])]])],
                [
                    c.QueueSet(
                        self.new_id(), pick(QUEUES), "me", [["wait_max_ms", 200], ["key_concurrency", pick([1, 2])]]
                    )
                ],
            ]
        )


@pytest.mark.parametrize("seed", SEEDS)
def test_limits_stay_consistent_and_leave_no_state(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(limits, "KEY_LIMIT_SLICE_TASKS", 2)
    nodes, now_ms = Nodes(), START_MS
    generator = Generator(seed, nodes)
    nodes.run(now_ms, [command for session in SESSIONS for command in generator.open(session)])
    for n in range(100):
        now_ms += generator.random.choice([0, 0, 5, 30, 200, 900])
        commands = [one for _ in range(generator.random.randint(1, 3)) for one in generator.commands(now_ms)]
        nodes.run(now_ms, commands, is_restarted=n % 7 == 0)
        if n % 3 == 0:
            nodes.check_limits()
        if n % 50 == 49:
            nodes.check()
    nodes.run(now_ms, [c.QueueSet(generator.new_id(), queue, "me", [["paused", False]]) for queue in QUEUES])
    for _ in range(1_000):
        unfinished = [task for task in nodes.tasks() if task.state not in FINAL_STATES]
        if not unfinished:
            break
        now_ms += 10_000
        done = [[task.id, task.fence, 0, ["", b""]] for task in unfinished if task.state is State.RUNNING]
        signals = [
            c.Signal(generator.new_id(), task.id, "s", "", b"") for task in unfinished if task.state is State.WAITING
        ]
        nodes.run(now_ms, [c.Report(SESSIONS[0], done, 0), *signals, generator.claim(50)])
    assert not unfinished
    nodes.run(
        now_ms, [c.SessionsEnd(SESSIONS), *[c.LimitChange(name, "unset", key) for key in KEYS[::-1] for name in NAMES]]
    )
    nodes.run(now_ms + limits.DAY_MS * 30, [])
    nodes.check()
    assert [
        key for key, _ in indexes.read_table(nodes.txn, Table.KEYS) if key.startswith(b"l") and key[:2] != b"lc"
    ] == []
