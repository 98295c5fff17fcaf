"""The blockers of a pending task, and their agreement with claims."""

import random

import pytest

from tests.unit.statemachine.blockers.queue_settings import set_queue
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.model import rates
from tq.model.enums import State
from tq.statemachine import commands as c
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.find import find_blockers
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import task as t
from tq.store.tables import Table

OTHER = b"other".ljust(16)
NEXT = kinds.Queued(0, is_more=False)


def blockers(d, n, draining=()):
    task = t.unpack(id_of(n), d.txn.get(Table.TASKS, id_of(n)))
    return find_blockers(d.txn, task, d.now_ms, Workers(d.txn, lambda session: session in draining))


def test_worker_needs_both_the_queue_and_the_type():
    d = Driver()
    d.submit(1)
    d.open_session(types=("echo",), queues=("other",))
    d.open_session(OTHER, types=("default",), queues=("echo",))
    assert blockers(d, 1) == [kinds.NoWorker()]


def test_task_is_blocked_only_if_all_its_workers_are_draining():
    d = Driver()
    d.submit(1)
    d.open_session()
    d.open_session(OTHER)
    d.execute(c.SessionDrain(SESSION))
    assert blockers(d, 1) == [NEXT]
    assert blockers(d, 1, draining=[OTHER]) == [kinds.WorkersDraining(["worker", "worker"])]


def test_queue_limit_precedes_key_limit():
    d = Driver()
    d.open_session()
    set_queue(d, concurrency=1)
    d.submit(1, 2, order_key="account")
    d.claim()
    assert blockers(d, 2) == [kinds.QueueSlotsFull(1, 1), kinds.OrderKeyHeld("account", id_of(1), State.RUNNING)]


def test_rate_key_blocks_until_its_next_start():
    d = Driver()
    d.open_session()
    d.submit(1, 2, rate_key=("llm", "1/m"))
    assert blockers(d, 2) == [kinds.BehindSameKey()]
    d.claim()
    assert blockers(d, 2) == [kinds.KeyRateReached("llm", rates.parse("rate", "1/m"), d.now_ms + 60_000)]


@pytest.mark.parametrize("seed", range(8))
def test_claim_succeeds_exactly_if_some_task_has_no_blocker(seed):
    rng, d = random.Random(seed), Driver()
    d.open_session()
    set_queue(d, **rng.choice([{"concurrency": 3}, {"rate": "2/s"}, {"key_concurrency": 2}]))
    options = {
        "order_key": "o{}".format,
        "concurrency_key": lambda n: (f"c{n}", 0),
        "rate_key": lambda n: (f"r{n}", "1/s"),
    }
    for n in range(20):
        d.submit(n, **{name: make(rng.randrange(2)) for name, make in options.items() if rng.random() < 0.6})
    pending, running = set(range(20)), []
    while pending:
        d.now_ms += rng.choice([0, 300])
        d.advance(Timer.KEY_LIMIT)
        unblocked = [id_of(n) for n in pending if isinstance(blockers(d, n)[0], kinds.Queued)]
        grants = d.claim()
        assert bool(grants) == bool(unblocked)
        for id, fence in grants:
            assert id in unblocked
            pending.remove(int.from_bytes(id))
            running.append((id, fence))
        if running and rng.random() < 0.4:
            d.complete(*running.pop(0))
