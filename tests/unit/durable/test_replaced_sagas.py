"""A saga that takes the unique key of one that is still cleaning up."""

import asyncio

import pytest

from tq import App, Fatal, sleep, step
from tq.testing import memory_broker

CLEANUP_S = 5_000


class Visits:
    """A saga that books, and whose compensation takes longer than a successor's own timer."""

    def __init__(self, in_cleanup=None, **undo_options):
        self.app, self.log = App(), []

        @self.app.durable_task(name="release", **undo_options)
        async def release() -> None:
            await sleep(CLEANUP_S)
            if in_cleanup is not None:
                await in_cleanup(self)
            await step(name="log")(self.add)("release")

        @step(name="book", undo=release)
        async def book() -> None:
            self.log.append("book")

        async def visit(outcome: str = "") -> None:
            await book()
            await sleep(600 if outcome == "wait" else 0)
            if outcome == "fail":
                raise Fatal("declined")

        self.visit = self.app.durable_task(name="visit", unique="k")(visit)
        self.rewrite = self.app.durable_task(name="rewrite", unique="k")(visit)
        self.notify = self.app.task(name="notify", unique="k")(lambda: None)

    async def add(self, entry: str) -> None:
        await asyncio.sleep(0)
        self.log.append(entry)

    def end(self, broker, ending="cancel"):
        broker.run(self.app)
        old = self.visit.options(deadline=5 if ending == "deadline" else None).submit(
            "fail" if ending == "fail" else "wait"
        )
        broker.advance(10)
        if ending == "cancel":
            old.cancel()
        return old


SUCCESSORS = {
    "plain": lambda visits: visits.visit,
    "expiry": lambda visits: visits.visit.options(expires_in=5, deadline=10),
    "delay": lambda visits: visits.visit.options(delay=5),
    "another type": lambda visits: visits.rewrite,
}


@pytest.mark.parametrize("ending", ["cancel", "fail", "deadline"])
@pytest.mark.parametrize("successor", SUCCESSORS.values(), ids=SUCCESSORS)
def test_successor_starts_when_the_cleanup_has_finished(ending, successor):
    visits = Visits()
    with memory_broker() as broker:
        old = visits.end(broker, ending)
        new = successor(visits).submit()
        broker.advance(CLEANUP_S - 100)
        assert new.explain().facts["predecessor"] == old.id
        new.result(timeout=101)
    assert visits.log == ["book", "release", "book"]


def test_waiting_successor_writes_no_log_entries():
    visits = Visits()
    with memory_broker() as broker:
        visits.end(broker)
        new = visits.visit.submit()
        broker.advance(60)
        due = new.status().due_at
        broker.advance(600)
        assert new.status().due_at == due


def test_wait_extends_the_deadline_only_by_its_length():
    visits = Visits()
    with memory_broker() as broker:
        visits.end(broker)
        new = visits.visit.options(deadline=100).submit("wait")
        broker.advance(CLEANUP_S + 110)
        assert new.explain().facts["cleanup"] == "running"


def test_updated_successor_is_still_woken():
    visits = Visits()
    with memory_broker() as broker:
        visits.end(broker)
        new = visits.visit.submit()
        broker.advance(CLEANUP_S - 100)
        new.update(priority=200)
        new.result(timeout=101)


@pytest.mark.parametrize(
    "options", [{"unique": "k"}, {"in_cleanup": lambda visits: visits.notify.task()}], ids=["compensation", "its child"]
)
def test_cleanup_work_with_the_same_key_does_not_wait(options):
    visits = Visits(**options)
    with memory_broker() as broker:
        old = visits.end(broker)
        broker.advance(CLEANUP_S + 10)
        assert (old.status().state, visits.log) == ("cancelled", ["book", "release"])


def test_compensation_that_awaits_the_successor_fails_as_a_deadlock():
    visits = Visits(in_cleanup=lambda visits: visits.visit.task())
    with memory_broker() as broker:
        old = visits.end(broker)
        broker.advance(CLEANUP_S + 60)
        assert (old.status().state, old.explain().facts["cleanup"]) == ("cancelled", "failed")
