"""Random combinations of all features, checked against invariants instead of the reference model.

No task waits forever, waiting claims are notified of work, and tasks that do not complete are compensated. A restarted
node behaves like one that kept running, and the state is empty after all retention periods have passed.

Some runs use small batch sizes to imitate thousands of tasks. ``TQ_LONG=1`` runs many more seeds.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import pytest

from tests.simulation.statemachine import indexes
from tq import limits
from tq.model.enums import FINAL_STATES, EventKind, Feature, Outcome, Reason, State
from tq.model.task_spec import Retry, Spec, encode, parse
from tq.statemachine import commands as c
from tq.statemachine import key_values
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_log, suspension_record
from tq.statemachine.results import ApplyResult
from tq.statemachine.schedules import crons
from tq.statemachine.tasks import task as t
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.statemachine.workflows import dependency_edges, group
from tq.store import keys
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore
from tq.store.tables import Table
from tq.store.txn import ReadTxn
from tq.testing.quiescence import BACKGROUND_TIMERS

SEEDS = range(1_000 if os.environ.get("TQ_LONG") else 10)
ENTRIES = 100
START_MS = 1_700_000_000_000
QUEUES = ["q1", "q2"]
TYPES = ["a", "b"]
SESSIONS = [name.ljust(16, b"\0") for name in (b"session-1", b"session-2")]
LAST = b"last session".ljust(16, b"\0")
SMALL = {"DEPENDENTS_SLICE": 3, "KEY_LIMIT_SLICE_TASKS": 2, "ENTRY_READ_BYTES_MAX": 300, "HISTORY_ROWS_MAX": 4}
SETTINGS: dict[str, list[Any]] = {
    "paused": [True, None, None], "max_length": [2, None, None], "expires_in_ms": [1_000, None],
    "finished_keep_ms": [0, 5_000, None], "dead_keep_ms": [0, None], "concurrency": [1, 2, None], "rate": ["1/s", None],
    "key_concurrency": [2, None], "key_rate": ["1/s", None], "wait_max_ms": [1, None],
}  # fmt: skip


class ReplicaPair:
    """Two state machines that apply the same log. The second is restarted occasionally."""

    def __init__(self) -> None:
        self.stores = MemoryStore(), MemoryStore()
        self.machines = [StateMachine(store.txn) for store in self.stores]
        self.index = 0
        self.created: set[bytes] = set()

    @property
    def txn(self) -> ReadTxn:
        return self.stores[0].txn

    def apply(self, now_ms: int, commands: Sequence[c.Command], *, is_restarted: bool = False) -> ApplyResult:
        self.index += 1
        data = encode_entry(now_ms, commands)
        if is_restarted:
            self.machines[1] = StateMachine(self.stores[1].txn)
        before = self.claimable()
        one, two = [machine.apply(self.index, data) for machine in self.machines]
        assert repr(one) == repr(two), "a restarted node answers something else"
        self.created |= {id for kind, id, *_ in one.events if kind == EventKind.CREATED}
        gate_ms = queries.next_due_ms(self.txn, Timer.QUEUE_LIMIT, self.machines[0].settings)
        if gate_ms is None or gate_ms > now_ms:  # Otherwise the timer notifies the workers
            new = self.claimable() - before
            assert new <= one.ready.keys(), "who waits for work is not told of it"
        return one

    def claimable(self) -> set[tuple[int, int]]:
        machine = self.machines[0]
        return {pair for pair in machine.ready_counts if machine.queue_capacity(pair[0])}

    def check(self) -> None:
        one, two = [state_digest(store.txn) for store in self.stores]
        assert one == two, "a restarted node has another state"
        ids = {id for id, _ in indexes.read_table(self.txn, Table.TASKS)}
        indexes.check(self.txn, ids, set(indexes.read_tombstones(self.txn)))
        if not queries.has_workflow_work(self.txn):
            self._check_awake()
        for id in ids:  # Queries must succeed for every task
            queries.get_task(self.txn, id, 7)
            queries.explain(self.txn, id, self.machines[0].time_ms, None)

    def _check_awake(self) -> None:
        txn = self.txn
        for id, raw in indexes.read_table(txn, Table.TASKS):
            last = suspension_record.read(txn, id) if t.reason_of(raw) == Reason.ASLEEP else None
            states = [dependency_edges.read_state(txn, one)[0] for one in last.ids] if last is not None else []
            assert FINAL_STATES.isdisjoint(states), "it sleeps, though something has ended for which it waits"

    def check_undone(self) -> None:
        """Check the compensations of each finished task, unless another task has taken over its steps."""
        txn = self.txn
        for id, raw in indexes.read_table(txn, Table.TASKS):
            task = t.unpack(id, raw)
            header = step_log.read_header(txn, task)
            if not header.undo_count or header.has_successor:
                continue
            undos = [parse(spec).id for _row, spec in step_log.iter_undos_reversed(txn, id, header.record_count)]
            if task.state is State.COMPLETED:
                assert self.created.isdisjoint(undos), "what completed was undone"
                continue
            assert self.created.issuperset(undos), "a step was not undone"
            assert (header.is_undone, header.undos_pending_below) == (True, 0)
            for before, after in pairwise(undos):
                parents = dict(dependency_edges.read_edges(txn, after))
                # Otherwise its key resolved to another task
                if id in parents and txn.get(Table.TASKS, before) is not None:
                    assert before in parents, "an undo did not wait for the one before"


class CommandGenerator:
    """A generator of random commands from users, workers and the leader."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.nodes = ReplicaPair()
        self.now_ms = START_MS
        self.made = 0
        self.seqs = dict.fromkeys((*SESSIONS, LAST), 0)
        self.open(SESSIONS)

    def pick(self, *values: Any) -> Any:
        return self.random.choice(values)

    def one_in(self, n: int) -> bool:
        return self.random.randrange(n) == 0

    def some(self, values: Sequence[Any], most: int) -> list[Any]:
        return self.random.sample(values, min(len(values), self.random.randint(1, most)))

    def new_id(self, kind: str = "t") -> bytes:
        self.made += 1
        return f"{kind}{self.made:05}".encode().ljust(16, b"\0")

    def open(self, sessions: Sequence[bytes]) -> None:
        types = [*TYPES, *map(str, Feature)]
        self.nodes.apply(self.now_ms, [c.SessionOpen(session, "w", types, QUEUES) for session in sessions])

    def tasks(self, *states: State) -> list[t.Task]:
        tasks = [t.unpack(id, raw) for id, raw in indexes.read_table(self.nodes.txn, Table.TASKS)]
        return [task for task in tasks if not states or task.state in states]

    def groups(self) -> list[bytes]:
        return [key[1:] for key, _ in indexes.read_table(self.nodes.txn, Table.KEYS) if key[:1] == keys.group(b"")]

    def known(self) -> list[bytes]:
        return [task.id for task in self.tasks()] + self.groups()

    # ---- user commands -----------------------------------------------------------------------------

    def spec(self, parents: Sequence[bytes], id: bytes | None = None) -> Spec:
        if self.one_in(3):  # Generate a plain task
            return Spec(id or self.new_id(), self.pick(*TYPES), b"", self.pick(*QUEUES))
        kept_for = self.pick(*parents) if parents and self.one_in(4) else None
        if self.one_in(8):
            return Spec(id or self.new_id(), "ask", b"", self.pick(*QUEUES), promise=True, kept_for=kept_for)
        waits: dict[str, Any] = {}
        match self.random.randrange(6):
            case 0 | 1 if parents:
                edges = {(parent, self.pick(0, 0, 1, 2)) for parent in self.some(parents, 3)}
                taken = [(parent, "x") for parent in {parent: None for parent, _ in sorted(edges)} if self.one_in(2)]
                waits = {"depends_on": tuple(sorted(edges)), "inputs": tuple(taken)}
            case 2:
                waits = {"debounce": (self.pick("d", "e"), self.pick(1, 1_000), self.pick(0, 2_000))}
            case 3:
                waits = {"delay_ms": 1_000, "unique": ("u", self.pick(0, 1)), "unique_ms": self.pick(None, 1_000)}
        limited = {
            "order_key": self.pick("o", None, None),
            "concurrency_key": self.pick(("s", 0), ("s", 2), None, None),
            "rate_key": self.pick((f"r{self.random.randrange(6)}", ""), ("r0", "2/s burst 2"), None, None),
            "fair_key": self.pick("f", "g", None, None),
        }
        times = {name: self.pick(1_000, None, None, None) for name in ("expires_in_ms", "timeout_ms", "deadline_ms")}
        return Spec(
            id or self.new_id(), self.pick(*TYPES), b"", self.pick(*QUEUES), self.pick(150, 150, self.random.randrange(256)),
            retry=Retry(self.pick(1, 3), 1_000), idempotency_key=self.pick(f"k{self.made}", None),
            result_ttl_ms=self.pick(0, limits.DAY_MS), kept_for=kept_for, undo_after_ms=self.pick(None, 0, 1_000),
            **waits, **limited, **times,
        )  # fmt: skip

    def submit(self) -> c.Command:
        parents = self.some(self.known(), 4) if self.made else []
        specs: list[Spec] = []
        for _ in range(self.pick(1, 2, 4)):
            specs.append(self.spec([*parents, *[spec.id for spec in specs]]))
        return c.Submit(list(map(encode, specs)), self.one_in(5))

    def submit_groups(self) -> c.Command:
        members = [self.spec([]) for _ in range(self.pick(0, 1, 3))]
        ids = [member.id for member in members]
        inner, outer = self.new_id("g"), self.new_id("g")
        rows = [[inner, "i", None, ids[1:], ids[:1]], [outer, "o", self.pick(None, 1_000), [inner], []]]
        return c.SubmitGroups([encode(spec) for spec in (*members, self.spec([inner, outer]))], rows)

    def act(self) -> c.Command:
        ids = self.some(self.known(), 3) if self.made else []
        operation = self.new_id("o")
        return self.pick(  # type: ignore[no-any-return]
            c.Cancel(ids, self.pick(0, 1_000)), c.Retry(operation, ids), c.RetryAlone(operation, ids),
            c.Purge(operation, ids), c.JobBegin(operation, self.random.randrange(3), Filter().to_command()),
        )  # fmt: skip

    def complete_promise(self) -> c.Command:
        """Generate a completion, usually for a promise. The promise may not exist yet."""
        open_promises = [task.id for task in self.tasks() if task.reason == Reason.UNANSWERED]
        new = encode(Spec(self.new_id(), "ask", b"", self.pick(*QUEUES), promise=True))
        answers = [[0, ["t", b"yes"]], [0, ["t", b"no"]], [1, ["E", "m", "t"]]]
        return c.Settle(self.pick(new, *open_promises, *self.known()[-2:]), self.pick(*answers), "ana")

    def run_again(self) -> c.Command:
        """Generate a rerun of finished tasks, from the start or from a step."""
        ended = self.tasks(*FINAL_STATES)
        if not ended:
            return self.submit()
        task = self.pick(*ended, *[task for task in ended if step_log.count_records(self.nodes.txn, task)] * 9)
        rows = range(step_log.count_records(self.nodes.txn, task))
        return c.RunAgain(self.new_id(), task.id, list(rows[: self.pick(None, None, self.random.randrange(9))]))

    def set_queue(self) -> c.Command:
        name = self.pick(*SETTINGS)
        return c.QueueSet(self.new_id("o"), self.pick(*QUEUES), "ana", [[name, self.pick(*SETTINGS[name])]])

    def cron(self) -> c.Command:
        task = self.spec([], bytes(16))._replace(
            type=self.pick(*TYPES), idempotency_key=None, debounce=None, promise=False
        )
        plan = {
            "expression": "@every 5s",
            "task": encode(task),
            "overlap": self.pick("skip", "queue", "cancel", "allow"),
        }
        return self.pick(  # type: ignore[no-any-return]
            c.CronSet(self.new_id("o"), "nightly", plan, "ana"), c.CronRun(self.new_id(), "nightly"),
            c.CronPause(self.new_id("o"), "nightly", "ana", self.one_in(2)),
            c.CronsDeclare(self.pick(*SESSIONS), [["report", plan]]),
        )  # fmt: skip

    # ---- worker commands ---------------------------------------------------------------------------

    def claim(self) -> c.Command:
        session = self.pick(*SESSIONS)
        self.seqs[session] += 1
        max_tasks = self.pick(1, 5, 30)
        return c.ClaimAhead(session, self.seqs[session], [], max_tasks, self.random.randint(0, max_tasks))

    def report(self) -> c.Command:
        items: list[list[Any]] = []
        running = self.tasks(State.RUNNING)
        for task in running:
            some = [[self.pick(*self.known()[-9:]), self.one_in(2)] for _ in range(self.pick(0, 1, 3))]
            until_ms = None if some and self.one_in(2) else self.now_ms + self.pick(0, 1, 5_000, limits.HOUR_MS)
            bodies = {
                Outcome.COMPLETE: ["t", b"r"],
                Outcome.FAIL: [["E", "m", "t"], self.one_in(3), None],
                Outcome.SNOOZE: 1_000,
                Outcome.FOLLOW: [self.pick(self.pick(*running).id, *self.known()[-3:]), "="],
                Outcome.WAIT: [some, until_ms, self.one_in(2), self.known()[-2:]],
            }
            outcome = self.pick(*[Outcome.COMPLETE] * 5, Outcome.FOLLOW, Outcome.WAIT, *Outcome)
            items.append([task.id, task.fence, int(outcome), bodies.get(outcome)])
        return c.Report(SESSIONS[0], self.some(items, 5) if items else [], self.random.getrandbits(32))

    def append_step(self) -> c.Command:
        """Generate step records, usually the next in sequence. Some have a compensation with its own options."""
        items: list[list[Any]] = []
        running = self.tasks(State.RUNNING)
        for task in self.some(running, 3) if running else []:
            first = max(0, step_log.count_records(self.nodes.txn, task) + self.pick(0, 0, 0, -1, 1))
            for number in range(first, first + self.pick(1, 3)):
                undo = self.spec(self.known()[-3:])._replace(type=self.pick(*TYPES), debounce=None, promise=False)
                items.append([task.id, task.fence, number, b"row", self.pick(None, encode(undo)), self.one_in(3)])
        return c.Remember(items)

    def hold_undos(self) -> c.Command:
        return c.UndosHold(self.known()[-5:])

    def lose(self) -> c.Command:
        return self.pick(c.SessionClose(self.pick(*SESSIONS)), c.SessionsEnd([self.pick(*SESSIONS)]))  # type: ignore[no-any-return]

    # ---- leader commands ---------------------------------------------------------------------------

    def due(self, most: int, *, is_all: bool) -> list[c.Command]:
        txn, settings = self.nodes.txn, self.nodes.machines[0].settings
        commands: list[c.Command] = [
            c.Advance(int(kind), most, self.random.getrandbits(32))
            for kind in Timer
            if kind is not Timer.CRON and (queries.next_due_ms(txn, kind, settings) or self.now_ms + 1) <= self.now_ms
        ]
        commands += [c.JobStep(operation, most) for operation in queries.list_unfinished_jobs(txn)]
        commands += [c.DependentsStep()] if queries.has_workflow_work(txn) else []
        for cron in crons.list_due(txn, self.now_ms, 9):
            assert cron.next_ms is not None
            then = max(cron.next_ms, self.now_ms) + 5_000
            at = (cron.name, cron.revision, cron.next_ms, then)
            commands.append(c.CronTick(*at, self.new_id()) if cron.is_next_known else c.CronMove(*at, 0))
        return [command for command in commands if is_all or not self.one_in(3)]

    # ---- a life ------------------------------------------------------------------------------------

    def entry(self) -> None:
        wants: list[Callable[[], c.Command]] = [
            *[self.submit, self.claim, self.report] * 3, self.append_step, self.hold_undos, self.run_again, self.submit_groups, self.act, self.complete_promise, self.set_queue, self.cron, self.lose
        ]  # fmt: skip
        commands = [self.pick(*wants)() for _ in range(self.pick(1, 1, 2, 3))] + self.due(
            self.pick(1, 500), is_all=False
        )
        self.random.shuffle(commands)
        self.now_ms += self.pick(0, 0, 1, 1_000, 5_000)
        self.nodes.apply(self.now_ms, commands, is_restarted=self.one_in(5))
        if self.one_in(5):
            self.open(SESSIONS)

    def drain(self) -> None:
        """Check that every task finishes when workers exist for all tasks and only per-key limits remain."""
        resumed = [c.QueueSet(self.new_id("o"), queue, "ana", [["paused", None]]) for queue in QUEUES]
        ended = [c.CronRemove(self.new_id("o"), name) for name in ("nightly", "report")]
        self.nodes.apply(self.now_ms, [*resumed, *ended, *map(c.SessionClose, SESSIONS)])
        self.open([LAST])
        idle = 0
        while (
            self.tasks(*set(State) - FINAL_STATES)
            or [one for one in self.groups() if group.state_of(self.nodes.txn, one) not in FINAL_STATES]
            or queries.next_due_ms(self.nodes.txn, Timer.UNDO, self.nodes.machines[0].settings)
            or queries.has_workflow_work(self.nodes.txn)
            or queries.list_unfinished_jobs(self.nodes.txn)
        ):
            self.now_ms += 1
            self.seqs[LAST] += 1
            commands = self.due(500, is_all=True)
            open_promises = [task.id for task in self.tasks(State.WAITING) if task.reason == Reason.UNANSWERED]
            commands += [c.Settle(id, [0, ["t", b"yes"]], "ana") for id in open_promises]
            self.nodes.apply(self.now_ms, [*commands, c.Claim(LAST, self.seqs[LAST], [], 100)])
            items = [[task.id, task.fence, int(Outcome.COMPLETE), ["t", b"r"]] for task in self.tasks(State.RUNNING)]
            self.nodes.apply(self.now_ms, [c.Report(LAST, items, 0)])
            idle = 0 if commands or items else idle + 1
            if idle:
                self.now_ms = max(self.now_ms, self.next_ms(BACKGROUND_TIMERS | {Timer.UNIQUE}) or 0)
            assert idle < 3, "some wait for ever"

    def next_ms(self, but: frozenset[Timer] = frozenset()) -> int | None:
        txn, settings = self.nodes.txn, self.nodes.machines[0].settings
        times = [queries.next_due_ms(txn, kind, settings) for kind in Timer if kind not in but]
        return min([at_ms for at_ms in times if at_ms is not None], default=None)

    def forget(self) -> None:
        """Let every retention period expire."""
        default = [[name, None] for name in SETTINGS]
        ends: list[c.Command] = [c.QueueSet(self.new_id("o"), queue, "ana", default) for queue in QUEUES]
        self.nodes.apply(self.now_ms, [c.SettingsSet(30_000, 3, 0, 0, 0, 0), c.SessionClose(LAST), *ends])
        while (next_ms := self.next_ms()) is not None or queries.has_workflow_work(self.nodes.txn):
            self.now_ms = max(self.now_ms + limits.HOUR_MS, next_ms or 0)
            self.nodes.apply(self.now_ms, self.due(500, is_all=True))
        for _ in range(2):
            while self.nodes.apply(self.now_ms, [c.NamesForget(500)]).responses == [False]:
                pass


@pytest.mark.parametrize("seed", SEEDS)
def test_all_tasks_finish_and_leave_no_state(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:
        for name, value in SMALL.items():
            monkeypatch.setattr(limits, name, value)
    generator = CommandGenerator(seed)
    for n in range(ENTRIES):
        generator.entry()
        if seed % 3 == 0 and n % 20 == 10:
            generator.nodes.apply(generator.now_ms, [c.FinishedBytesSet(generator.pick(0, 1, 2_000, 5_000))])
        if n % 25 == 24:
            generator.nodes.check()
            generator.drain()
            generator.nodes.check_undone()
            generator.open(SESSIONS)
    generator.drain()
    generator.forget()
    txn = generator.nodes.txn
    left = {table.name: indexes.read_table(txn, table) for table in Table if table not in (Table.META, Table.NAMES)}
    count_of_crons = (keys.CRONS, keys.pack_u64(0))
    assert {name: rows for name, rows in left.items() if rows not in ([], [count_of_crons])} == {}
    assert not key_values.next_expiry_ms(txn)
