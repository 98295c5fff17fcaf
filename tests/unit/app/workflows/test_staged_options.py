"""Staging changes nothing about a task's options, except that its times count from the report."""

from itertools import product
from uuid import UUID

import pytest
import trio

from tests.unit.app.workflows.campaigns import BATCH, small_batches
from tq import App, Conflict, Debounce, InvalidRequest, Middleware, Retry, Unique, group, sleep
from tq.testing import memory_broker

__all__ = ["small_batches"]

WORK_S, BACKOFF_S = 2, 10
ID = str(UUID(int=1))
RETRY = Retry(backoff_base=BACKOFF_S, jitter=0)
TOGETHER, IN_PAIRS, IN_ORDER, AT_RATE = [0, 0, 0], [0, 0, 2], [0, 2, 4], [0, 5, 10]
pytestmark = pytest.mark.roles(app="operator", reason="changes queues")


class FailFirstReport(Middleware):
    has_failed = False

    def after(self, ctx, outcome):
        if ctx.type == "plan" and not self.has_failed:
            self.has_failed = True
            raise ConnectionError("the commit has failed")


class Site:
    """An app whose tasks record when they start, in seconds after the last call of ``plan``."""

    def __init__(self, broker, build, *, edition=2027, is_interrupted=False):
        app = self.app = App(edition=edition, worker_middleware=[FailFirstReport()] * is_interrupted)
        self.broker, self.starts, self.planned_at = broker, {}, broker.now
        self.slots, self.rate = app.limit("slots", concurrency=2), app.limit("rate", rate="1/5s")

        async def work(n: int) -> None:
            self.record(n)
            await trio.sleep(WORK_S)

        @app.durable_task(name="durable", queue="work")
        def durable(n: int) -> None:
            self.record(n)
            sleep(WORK_S)

        @app.batch_task(name="batch", queue="work", size=2, wait=WORK_S)
        def batch(numbers: list[int]) -> None:
            for n in numbers:
                self.record(n)

        @app.task(name="plan", queue="plan", retry=RETRY)
        def plan():
            self.planned_at = broker.now
            return build(self)

        options = {"queue": "work", "runtime": "trio", "retry": Retry(max_attempts=1)}
        self.work = app.task(name="work", **options)(work)
        self.declared = app.task(name="declared", limits=[self.rate], **options)(work)
        self.earlier = app.task(name="earlier", queue="plan")(lambda: None)
        self.durable, self.batch, self.plan = durable, batch, plan
        broker.worker(app, queues=["plan"])

    def record(self, n):
        self.starts.setdefault(n, round((self.broker.now - self.planned_at).total_seconds()))


def case(member, starts, *, slots=4, **queue_settings):
    return member, starts, slots, queue_settings


def each(**options):
    """Return a member with these options. A list has one value for each member."""
    return lambda site, n: site.work.options(**{k: v[n] if isinstance(v, list) else v for k, v in options.items()})


CASES = {
    "order key": case(each(order_key="a", priority=[1, 2, 3]), IN_ORDER),
    "order key and delays": case(each(order_key="a", delay=[2, 1, None]), [4, 2, 0]),
    "order and unique keys": case(each(order_key="a", unique=["a", "b", "c"]), IN_ORDER),
    "order and concurrency keys": case(each(order_key=["a", "b", "a"], concurrency_key="a"), IN_ORDER),
    "order key and limit": case(lambda site, _n: site.work.options(order_key="a", limits=[site.slots]), IN_ORDER),
    "concurrency key": case(each(concurrency_key="a", concurrency=2), IN_PAIRS),
    "rate key": case(each(rate_key="a", rate="1/5s"), AT_RATE),
    "fair key": case(each(fair_key=["a", "a", "b"]), [0, 4, 2], slots=1),
    "priority": case(each(priority=[1, 2, 3]), [4, 2, 0], slots=1),
    "limit": case(lambda site, _n: site.work.options(limits=[site.slots]), IN_PAIRS),
    "keyed limit": case(lambda site, _n: site.work.options(limits=[site.rate.per("a")]), AT_RATE),
    "declared limit": case(lambda site, _n: site.declared, AT_RATE),
    "unique": case(each(unique=["a", "a", "b"]), [0, None, 0]),
    "unique while pending": case(each(unique=Unique("a", during="pending")), [0, None, None]),
    "unique for a time": case(each(unique=Unique("a", seconds=50)), [0, None, None]),
    "debounce": case(each(unique=Debounce("a", 30)), [None, None, 30]),
    "idempotency key and tags": case(each(idempotency_key=["a", "b", "c"], tags=("a",)), TOGETHER),
    "delay": case(each(delay=[5, 3, None]), [5, 3, 0]),
    "not_before": case(lambda site, n: site.work.options(not_before=site.broker.now.timestamp() + 30 * n), [0, 30, 60]),
    "expiry": case(each(expires_in=3), [0, 2, None], slots=1),
    "deadline": case(each(deadline=3), [0, 2, None], slots=1),
    "depends_on": case(lambda site, _n: site.work.options(depends_on=[site.earlier_id], order_key="a"), IN_ORDER),
    "queue concurrency": case(each(), IN_PAIRS, concurrency=2),
    "queue rate": case(each(), AT_RATE, rate="1/5s"),
    "queue expiry": case(each(), [0, 2, None], slots=1, expires_in=3),
    "batch task": case(lambda site, _n: site.batch.options(expires_in=50), IN_PAIRS),
    "durable task": case(lambda site, _n: site.durable.options(order_key="a"), IN_ORDER),
}
RUNS = {"uninterrupted": (2027, False), "resumed": (2027, True), "replaced": (2026, True)}
# These times have already begun when the second attempt resumes the workflow.
RESUMED_STARTS = {"debounce": [None, None, 30 - BACKOFF_S], "not_before": [0, 30 - BACKOFF_S, 60 - BACKOFF_S]}


@pytest.mark.parametrize(("name", "run"), list(product(CASES, RUNS)))
def test_members_start_as_their_options_require(name, run):
    (member, starts, slots, queue_settings), (edition, is_interrupted) = CASES[name], RUNS[run]

    def build(site):
        return group([member(site, n).task(n) for n in range(BATCH)], failed="skip")

    with memory_broker(lease=600) as broker:
        site = Site(broker, build, edition=edition, is_interrupted=is_interrupted)
        broker.worker(site.app, queues=["work"], concurrency=slots)
        if queue_settings:
            broker.client.set_queue("work", **queue_settings)
        with site.app.use(broker.client):
            site.earlier_id = site.earlier.submit().id
            broker.run_until_done()
            site.plan.submit()
            broker.run_until_done()
    expected = RESUMED_STARTS.get(name, starts) if run == "resumed" else starts
    assert [site.starts.get(n) for n in range(BATCH)] == expected


def submit_large_group(site, use):
    """Submit a group whose second request duplicates, or depends on, the task ``ID``."""
    last = site.work.options(**{"unique": "shared"} if use == "duplicate" else {"depends_on": [ID]})
    return group([*map(site.work.task, range(BATCH)), last.task(BATCH)]).submit()


@pytest.mark.parametrize("use", ["duplicate", "dependency"])
@pytest.mark.parametrize(("option", "is_staged"), [("delay", False), ("expires_in", False), ("deadline", True)])
def test_large_group_can_use_a_returned_task_that_has_a_time_option(use, option, is_staged):
    def build(site):
        return site.work.options(id=ID, unique="shared", **{option: 50}).task(BATCH)

    with memory_broker(lease=600) as broker:
        site = Site(broker, build, is_interrupted=is_staged)
        with site.app.use(broker.client):
            site.plan.submit()
            broker.advance(1)
            handle = submit_large_group(site, use)
            broker.worker(site.app, queues=["work"])
            assert handle.result() == [None] * (BATCH + 1)


@pytest.mark.parametrize(("use", "error"), [("duplicate", Conflict), ("dependency", InvalidRequest)])
@pytest.mark.parametrize("wait", ["dependency", "delegate", "suspension"])
def test_large_group_cannot_use_a_task_that_may_wait_for_it(use, error, wait):
    with memory_broker(lease=600) as broker:
        site = Site(broker, lambda site: site.work.options(delay=50).task(0))
        broker.worker(site.app, queues=["work"])
        with site.app.use(broker.client):
            options = {"id": ID, "unique": "shared", "queue": "work"}
            if wait == "dependency":
                site.work.options(depends_on=[site.work.submit(0).id], **options).submit(0)
            elif wait == "delegate":
                site.plan.options(**options).submit()
            else:
                site.durable.options(**options).submit(0)
            broker.advance(1)
            with pytest.raises(error):
                submit_large_group(site, use)
