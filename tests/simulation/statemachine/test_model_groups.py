"""Compares the state machine with the reference model on random, mostly valid, group operations."""

import os
import random
from typing import Any

import pytest

from tests.simulation.statemachine.harness import Harness
from tq.model import task_spec
from tq.model.enums import FINAL_STATES, Outcome, State
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer

SEEDS = range(200 if os.environ.get("TQ_LONG") else 4)
ENTRIES = 120
DRAINS = 100
SESSION = b"session-1".ljust(16, b"\0")


class GroupCommandGenerator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.pair = Harness()
        self.id_count = 0
        self.seq = 0
        self.sent: list[c.SubmitGroups] = []
        self.pair.apply([c.SessionOpen(SESSION, "w", ["echo"], ["q1", "q2"])])

    def new_id(self, kind: str) -> bytes:
        self.id_count += 1
        return f"{kind}{self.id_count}".encode().ljust(16, b"\0")

    def one_in(self, n: int) -> bool:
        return self.random.randrange(n) == 0

    def task(self, known: list[bytes]) -> task_spec.Spec:
        edges = {(id, self.random.choice([0, 0, 0, 1, 2])) for id in known if self.one_in(max(2, len(known)))}
        is_debounced = not edges and self.one_in(4)
        return task_spec.Spec(
            id=self.new_id("t"),
            type="echo",
            payload=b"",
            queue=self.random.choice(["q1", "q1", "q2"]),
            retry=task_spec.Retry(1),
            unique=("u", 1) if self.one_in(12) and not is_debounced else None,
            debounce=("d", 5_000, 0) if is_debounced else None,
            idempotency_key=f"k{self.id_count}" if self.one_in(6) else None,
            depends_on=tuple(sorted(edges)),
        )

    # ---- commands ----------------------------------------------------------------------------------

    def submit(self) -> c.Command:
        """Generate new groups, some nested, and tasks that depend on them."""
        model = self.pair.model
        candidates = self.random.sample(sorted([*model.tasks, *model.groups.groups]), k=min(3, len(model.tasks)))
        specs: list[task_spec.Spec] = []
        rows: list[list[Any]] = []
        for _ in range(self.random.randint(1, 3)):
            members = [
                self.task([*candidates, *[task.id for task in specs[-2:]]]) for _ in range(self.random.randint(0, 3))
            ]
            specs += members
            ids = [task.id for task in members]
            steps = [id for id in ids if self.one_in(4)]
            row = [
                self.new_id("g"),
                "a",
                self.random.choice([None, None, 5_000]),
                [id for id in ids if id not in steps],
                steps,
            ]
            if rows and self.one_in(2):
                row[3].append(rows.pop()[0] if self.one_in(30) else rows[-1][0])
            rows.append(row)
        specs += [self.task([row[0] for row in rows]) for _ in range(self.random.randint(0, 2))]
        return self.send(specs, rows, None)

    def grow(self) -> c.Command:
        """Generate a command that extends or closes an existing group."""
        model = self.pair.model
        running = [(id, task) for id, task in sorted(model.tasks.items()) if task.state is State.RUNNING]
        groups = sorted(model.groups.groups)
        if not groups:
            return self.submit()
        id, by = self.random.choice(groups), None
        memberships = [(task, home.id) for task, _ in running if (home := model.groups.group_of(task))]
        if memberships and self.one_in(2):
            adder, id = self.random.choice(memberships)
            by = [adder, model.tasks[adder].fence]
        candidates = [member.id for member in model.groups.groups[id].rows]
        candidates += [
            parent for one in candidates if one in model.tasks for parent, _ in model.tasks[one].spec.depends_on
        ]
        if self.one_in(4):
            candidates += self.random.sample(sorted([*model.tasks, *groups]), k=1)
        if by is not None and self.one_in(2):
            id = by[0]
        specs = [self.task(candidates) for _ in range(self.random.randint(0, 3))]
        rows: list[list[Any]] = [[id, None, self.random.choice([None, 5_000]), [task.id for task in specs], []]]
        if self.one_in(3):
            inner = self.new_id("g")
            rows[0][3] = [inner]
            rows.append([inner, "a", None, [task.id for task in specs], []])
        return self.send(specs, rows, by)

    def send(self, specs: list[task_spec.Spec], rows: list[list[Any]], by: list[Any] | None) -> c.Command:
        command = c.SubmitGroups([task_spec.encode(task) for task in specs], rows, by)
        self.sent.append(command)
        return command

    def again(self) -> c.Command:
        """Resend a recent submission, unchanged or with new IDs and possibly in another order."""
        if not self.sent:
            return self.submit()
        command = self.random.choice(self.sent[-10:])
        if self.one_in(2):
            return command
        new = {row[0]: self.new_id("g") for row in command.groups if row[1] is not None}
        step = self.random.choice([1, -1, -1])  # The order of the members
        rows = [
            [new.get(id, id), name, ms, [new.get(m, m) for m in members[::step]], steps]
            for id, name, ms, members, steps in command.groups
        ]
        return c.SubmitGroups(command.specs, rows, command.by)

    def claim(self) -> c.Command:
        self.seq += 1
        return c.Claim(SESSION, self.seq, [], self.random.randint(1, 9))

    def report(self) -> c.Command:
        running = [
            (id, task.fence) for id, task in sorted(self.pair.model.tasks.items()) if task.state is State.RUNNING
        ]
        items: list[list[Any]] = []
        for id, fence in self.random.sample(running, k=self.random.randint(0, len(running))):
            if self.one_in(4):
                items.append([id, fence, int(Outcome.FAIL), [["E", "m", "t"], True, None]])
            else:
                items.append([id, fence, int(Outcome.COMPLETE), ["text/plain", b"x"]])
        return c.Report(SESSION, items, 0)

    def act(self) -> c.Command:
        model = self.pair.model
        groups = model.groups.groups
        possible = sorted(groups) * 3 + sorted({member.id for group in groups.values() for member in group.rows})
        named = [self.random.choice(possible)] if possible else []
        kind: Any = self.random.choice([c.Cancel, c.Retry, c.Retry, c.Retry, c.RetryAlone, c.Purge])
        return c.Cancel(named, 0) if kind is c.Cancel else kind(self.new_id("o"), named)

    def advance(self) -> c.Command:
        days = self.random.choice([1, 1, 10]) * 86_400_000
        self.pair.time_ms += self.random.choice([0, 1, 1, 5_000, 5_000, days if self.one_in(6) else 1])
        tidying = [Timer.GROUP_KEPT, Timer.RETENTION, Timer.KEPT, Timer.KEPT, Timer.RESULT_TTL, Timer.TOMBSTONE]
        kind = self.random.choice([Timer.DUE, Timer.GROUP_OPEN, Timer.GRACE, *tidying])
        return c.Advance(int(kind), 500, 0)

    def entry(self) -> None:
        makes = [
            self.submit,
            self.grow,
            self.again,
            self.again,
            self.claim,
            self.claim,
            self.report,
            self.report,
            self.report,
            self.act,
            self.advance,
        ]
        self.pair.apply([self.random.choice(makes)() for _ in range(self.random.choice([1, 1, 2]))])
        if self.one_in(20):
            self.pair.restart()

    def drain(self) -> None:
        """Run all work without adding more, and check that nothing waits forever."""
        model = self.pair.model
        for _ in range(DRAINS):
            self.pair.time_ms += 5_000
            self.pair.apply([c.Advance(int(Timer.GROUP_OPEN), 500, 0), c.Advance(int(Timer.DUE), 500, 0), self.claim()])
            running = [(id, task.fence) for id, task in model.tasks.items() if task.state is State.RUNNING]
            self.pair.apply([c.Report(SESSION, [[id, fence, 0, ["", b""]] for id, fence in running], 0)])
        items = model.tasks | model.groups.groups
        assert not [id for id, item in items.items() if item.state not in FINAL_STATES]


@pytest.mark.parametrize("seed", SEEDS)
def test_groups_match_model(seed: int) -> None:
    generator = GroupCommandGenerator(seed)
    for n in range(ENTRIES):
        generator.entry()
        if n % 10 == 0:
            generator.drain()
    generator.pair.check()
    generator.drain()
    generator.pair.check()
