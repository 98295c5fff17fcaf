"""Random attempts of a task that returns groups, compared with a model of which members may start."""

import os
from itertools import count
from random import Random

import pytest

from tests.unit.statemachine.driver import id_of
from tests.unit.statemachine.workflows.staging_driver import OWNER, StagingDriver
from tq import limits
from tq.model.enums import FINAL_STATE_NAMES, Outcome
from tq.model.task_spec import ON_SUCCESS
from tq.statemachine import commands as c
from tq.statemachine.workflows import staging

SEEDS = range(1_000 if os.environ.get("TQ_LONG") else 40)
STEPS = 25


class Run:
    """Applies each action to the state machine and to the model, which is ``staged`` and ``activated``."""

    def __init__(self, seed):
        self.random, self.driver, self.numbers = Random(seed), StagingDriver(), count(10)
        self.group, self.is_open, self.is_active = None, False, False
        self.staged, self.activated, self.started = [], set(), set()

    def options(self, n):
        """Return a member's options, which are the same whenever it is submitted."""
        previous = ((id_of(n - 1), ON_SUCCESS),) if n - 1 in self.staged else ()
        choices = [{}, {"unique": (f"u{n}", 1)}, {"delay_ms": 5}, {"order_key": "all"}, {"depends_on": previous}]
        return Random(n).choice(choices)

    def begin_workflow(self):
        self.interrupt()
        self.group, self.staged, self.is_active = next(self.numbers), [], False
        self._send(is_first=True)

    def extend(self):
        if self.is_open:
            self._send(is_first=False)

    def _send(self, *, is_first):
        members = [next(self.numbers) for _ in range(self.random.randint(1, 6))]
        self.staged += members
        self.is_open = self.random.random() < 0.7
        items, _groups = self.driver.send(
            self.group, members, is_first=is_first, is_last=not self.is_open, options=self.options
        )
        assert not any(item and item[-1] for item in items)
        if self.is_active:
            self._activate()

    def interrupt(self):
        d = self.driver
        if self.random.random() < 0.5:
            d.end(OWNER, Outcome.RELEASE)
        else:
            if self.random.random() < 0.5:
                d.fail(id_of(OWNER), d.fences[OWNER], permanent=True)
            else:
                d.execute(c.Cancel([id_of(OWNER)], 1_000))
                self.activated.clear()  # The cancellation reaches every workflow.
                d.end(OWNER, Outcome.CANCELLED)
                d.settle_work()
            d.execute(c.Retry(d.new_operation_id(), [id_of(OWNER)]))
            self.staged, self.is_open = [], False
        while d.state(OWNER) != "running":
            self.work()

    def need_member(self):
        if self.staged:
            n = self.random.choice(self.staged)
            if self.random.random() < 0.5:
                self.driver.submit(n, type="other", **self.options(n))
            else:
                self.driver.execute(c.WorkflowsActivate([id_of(self.group)]))
            self._activate()

    def _activate(self):
        self.is_active = True
        self.activated.update(self.staged)

    def work(self):
        d = self.driver
        d.apply(c.DependentsStep())
        d.wait(100)
        for n in d.start():
            if n != OWNER:
                assert n in self.activated - self.started
                self.started.add(n)
                d.end(n)

    def play(self):
        d = self.driver
        actions = [self.begin_workflow, self.extend, self.extend, self.interrupt, self.need_member, self.work]
        for _ in range(STEPS):
            self.random.choice(actions)()
            d.check()
        d.end(OWNER)
        self._activate()
        for _ in range(6 * STEPS):
            if not set(d.states().values()) <= FINAL_STATE_NAMES:
                self.work()
        d.settle_work()
        assert self.activated <= self.started
        assert set(d.states().values()) <= {"completed", "cancelled", "skipped"}


@pytest.mark.parametrize("seed", SEEDS)
def test_members_start_exactly_if_their_workflow_was_activated(seed, monkeypatch):
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 1 + seed % 9)
    monkeypatch.setattr(staging, "ROW_ITEMS_MAX", 1 + seed % 4)
    Run(seed).play()
