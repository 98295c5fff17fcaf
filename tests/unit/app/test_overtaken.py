"""Retries of tasks that later tasks with their order key have overtaken."""

import json
from contextlib import nullcontext, suppress

import pytest

from tests.unit.cli.fake import run
from tq import App, Debounce, Fatal, InvalidState, Retry, TaskFailed, group, step
from tq.diagnosis.failures import count_retryable
from tq.diagnosis.tasks import is_retry_blocked
from tq.testing import memory_broker

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")


class Prices:
    """A store with one price, whose updates share an order key and fail for the ``rejected`` prices."""

    def __init__(self, broker):
        self.broker, self.applied, self.rejected, self.app = broker, [], set(), App()

        @self.app.task(name="set_price", order_key="product", retry=Retry(max_attempts=1))
        def set_price(price: int) -> None:
            if price in self.rejected:
                raise ConnectionError
            self.applied.append(price)

        self.set = set_price

    def fail(self, *prices, **options):
        self.rejected = set(prices)
        handles = [self.set.options(**options).submit(price) for price in prices]
        self.broker.advance(2)
        self.rejected = set()
        return handles

    def tq(self, *arguments):
        return run(nullcontext(self.broker.client), *arguments)


@pytest.fixture
def prices():
    with memory_broker() as broker:
        prices = Prices(broker)
        broker.run(prices.app)
        yield prices


def end_in_line(prices, end, **options):
    prices.broker.client.pause("default")
    handle = prices.set.options(**options).submit(1)
    end(handle)
    prices.broker.advance(2)
    prices.broker.client.resume("default")
    return handle


def queue_successor(prices):
    prices.broker.client.pause("default")
    prices.set.submit(2)


def purge_successor(prices):
    (successor := prices.set.submit(2)).result()
    prices.broker.client.purge(successor.id)


ENDINGS = {
    "dead": lambda prices: prices.fail(1)[0],
    "deadline": lambda prices: end_in_line(prices, lambda _handle: None, deadline=1),
    "expired": lambda prices: end_in_line(prices, lambda _handle: None, expires_in=1),
    "cancelled": lambda prices: end_in_line(prices, lambda handle: handle.cancel()),
}
SUCCESSORS = {
    "completed": lambda prices: prices.set.submit(2).result(),
    "with a timer": lambda prices: prices.set.options(deadline=60).submit(2).result(),
    "purged": purge_successor,
    "queued": queue_successor,
}


@pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)
@pytest.mark.parametrize("overtake", SUCCESSORS.values(), ids=SUCCESSORS)
def test_only_an_explicit_retry_runs_an_overtaken_task(prices, end, overtake):
    old, client = end(prices), prices.broker.client
    overtake(prices)
    with pytest.raises(InvalidState, match="--out-of-order") as raised:
        old.retry()
    assert "run-again" not in str(raised.value)
    state = old.status().state
    assert (client.dry_run("retry", state=state).count, client.retry_where(state=state).done) == (0, 0)
    assert client.dry_run("retry", state=state, out_of_order=True).count == 1

    old.retry(out_of_order=True)
    client.resume("default")
    old.result()
    assert prices.applied == [2, 1]


@pytest.mark.parametrize(
    "other",
    [
        lambda prices: None,
        lambda prices: prices.set.options(order_key="other").submit(2).result(),
        lambda prices: prices.set.options(delay=60).submit(2),
        lambda prices: prices.fail(2),
    ],
    ids=["none", "another key", "delayed", "also dead"],
)
def test_other_tasks_do_not_overtake(prices, other):
    (old,) = prices.fail(1)
    other(prices)
    old.retry()
    old.result()


@pytest.mark.parametrize("delay", [0, 5])
def test_outage_is_retried_in_order(prices, delay):
    prices.fail(1, 2, 3)
    assert prices.broker.client.retry_where(state="dead", delay=delay).done == 3
    prices.set.submit(4).result()
    assert prices.applied == [1, 2, 3, 4]


def test_retried_task_overtakes_only_the_earlier_ones(prices):
    first, second, third = prices.fail(1, 2, 3)
    second.retry()
    second.result()
    with pytest.raises(InvalidState):
        first.retry()
    third.retry()
    third.result()


def test_debounced_task_is_overtaken(prices):
    options = {"order_key": None, "unique": Debounce("product", seconds=1)}
    (old,) = prices.fail(1, **options)
    prices.set.options(**options).submit(2).result()
    with pytest.raises(InvalidState):
        old.retry()


SHAPES = {
    "chain": lambda first, second: first.then(second),
    "group": lambda first, second: group([first]).then(second),
    "nested group": lambda first, second: group([group([first])]).then(second),
    "chain in a group": lambda first, second: group([first.then(second)]),
}


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_only_an_explicit_retry_of_a_workflow_restarts_an_overtaken_task(prices, shape, is_saved):
    prices.rejected = {1}
    handle = SHAPES[shape](prices.set.task(1), prices.set.task(3)).submit()
    prices.broker.advance(2)
    prices.rejected = set()
    prices.set.submit(2).result()
    with pytest.raises(InvalidState, match="--out-of-order"):
        handle.retry()
    prices.broker.advance(60)
    assert prices.applied == [2]
    (prices.app.workflow(handle.id) if is_saved else handle).retry(out_of_order=True)
    handle.result()
    assert prices.applied == [2, 1, 3]


@pytest.mark.parametrize("is_nested", [False, True])
def test_members_that_one_member_has_overtaken_are_retried_in_their_order(prices, is_nested):
    prices.rejected = {1, 2, 4}
    members = group([prices.set.task(price) for price in range(1, 5)])
    handle = (group([members]) if is_nested else members).submit()
    prices.broker.advance(2)
    prices.rejected = set()
    handle.retry(out_of_order=True)
    handle.result()
    assert prices.applied == [3, 1, 2, 4]


def test_override_leaves_a_tolerated_failure(prices):
    prices.rejected = {1, 2}
    handle = group([prices.set.task(1)], failed="skip").then(prices.set.task(2)).submit()
    prices.broker.advance(2)
    prices.rejected = set()
    prices.set.submit(3).result()
    handle.retry(out_of_order=True)
    prices.broker.run_until_done()
    assert prices.applied == [3, 2]


def test_override_keeps_the_steps_and_a_compensation_needs_none():
    app, log, is_down = App(), [], [True]

    @app.task(name="release", order_key="seat")
    def release() -> None:
        if is_down[0]:
            raise Fatal("down")
        log.append("release")

    @step(name="book", undo=release)
    def book() -> None: ...

    @step(name="prepare")
    def prepare() -> None:
        log.append("prepare")

    @app.durable_task(name="visit", order_key="seat")
    def visit(kind: str) -> None:
        if kind != "later":
            book() if kind == "saga" else prepare()
            if is_down[0]:
                raise Fatal("down")

    with memory_broker() as broker:
        broker.run(app)
        _saga, plain = visit.submit("saga"), visit.submit("plain")
        visit.submit("later").result()
        is_down[0] = False
        assert broker.client.retry_where(state="dead", type="release").done == 1
        plain.retry(out_of_order=True)
        plain.result()
    assert log == ["prepare", "release"]


class Parent:
    """A dead durable task that has awaited the update to price 1, which the update to price 2 has then overtaken."""

    def __init__(self, broker, body):
        self.prices = prices = Prices(broker)

        @prices.app.durable_task(name="parent", retry=Retry(max_attempts=1))
        def parent(is_nested: bool = False) -> None:
            self.body(self) if not is_nested else prices.set.task(1).result()

        self.body, self.task, prices.rejected = body, parent, {1, 4}
        broker.run(prices.app)
        self.handle = parent.submit()
        broker.advance(60)
        self.child = broker.client.list(state="dead", type="set_price").tasks[0]
        prices.rejected = set()
        prices.set.submit(2).result()
        assert self.handle.status().state == "dead"


WAITS = {
    "result": lambda parent: parent.prices.set.task(1).result(),
    "handle": lambda parent: parent.prices.set.submit(1).result(),
    "chain": lambda parent: SHAPES["chain"](parent.prices.set.task(1), parent.prices.set.task(3)).result(),
    "group": lambda parent: group([parent.prices.set.task(1)]).result(),
    "grandchild": lambda parent: parent.task.task(is_nested=True).result(),
}


@pytest.mark.parametrize("wait", WAITS)
def test_parent_is_retried_only_after_its_overtaken_child(wait):
    with memory_broker() as broker:
        parent = Parent(broker, WAITS[wait])
        with pytest.raises(InvalidState, match="--out-of-order"):
            parent.handle.retry()
        assert broker.client.retry_where(state="dead", type="parent").done == 0
        broker.client.retry(parent.child.id, out_of_order=True)
        broker.advance(5)
        parent.handle.retry()
        parent.handle.result()
        assert parent.prices.applied[:2] == [2, 1]


@pytest.mark.parametrize("wait", [name for name in WAITS if name != "grandchild"])  # That has two dead parents.
def test_nothing_advises_the_retry_of_a_parent_until_it_would_be_accepted(wait):
    with memory_broker() as broker:
        parent, client = Parent(broker, WAITS[wait]), broker.client

        def list_advisers():
            (group,) = [group for group in client.failures() if group.example == parent.handle.id]
            steps = json.loads(parent.prices.tq("explain", parent.handle.id, "--output", "json").stdout)["next"]
            advises = {
                "dry run": client.dry_run("retry", state="dead", type="parent").count,
                "explain": f"`tq retry {parent.handle.id}`" in " ".join(steps),
                "doctor": "tq retry --state dead --queue default --type parent" in parent.prices.tq("doctor").stdout,
                "web UI": count_retryable(group) and not is_retry_blocked(client.explain(parent.handle.id).facts),
            }
            return [name for name in advises if advises[name]], " ".join(steps)

        advisers, advice = list_advisers()
        assert advisers == []
        assert f"`tq retry --out-of-order {parent.child.id}`" in advice
        assert client.dry_run("retry", state="dead", type="parent", out_of_order=True).count == 1
        client.retry(parent.child.id, out_of_order=True)
        broker.advance(5)
        assert list_advisers()[0] == ["dry run", "explain", "doctor", "web UI"]


def test_override_retries_a_parent_whose_new_code_handles_the_failure():
    def tolerate(parent):
        with suppress(TaskFailed):
            WAITS["result"](parent)

    with memory_broker() as broker:
        parent = Parent(broker, WAITS["result"])
        parent.body = tolerate
        parent.handle.retry(out_of_order=True)
        parent.handle.result()
        assert parent.prices.applied == [2]


@pytest.mark.parametrize("fallback", ["step", "child"])
def test_parent_that_failed_while_handling_an_overtaken_child_is_retried(fallback):
    def handle_failure(parent):
        prices = parent.prices
        try:
            WAITS["result"](parent)
        except TaskFailed:
            if fallback == "step":
                step(lambda: 1 / (not prices.rejected), name="notify")()
            else:
                prices.set.options(order_key="other").task(4).result()

    with memory_broker() as broker:
        parent = Parent(broker, handle_failure)
        parent.handle.retry()
        parent.handle.result()


def test_advice_names_only_the_override(prices):
    (old,) = prices.fail(1)
    assert "tq retry" in prices.tq("doctor").stdout
    prices.set.submit(2).result()
    prices.broker.advance(60)
    assert "tq retry" not in prices.tq("doctor").stdout
    assert json.loads(prices.tq("explain", old.id, "--output", "json").stdout)["facts"]["is_overtaken"]
    for command in (["explain", old.id], ["retry", old.id], ["retry", "--state", "dead", "--yes"]):
        result = prices.tq(*command)
        assert "--out-of-order" in result.stdout + result.stderr
        assert "run-again" not in result.stdout + result.stderr
    assert old.status().state == "dead"
    prices.tq("retry", "--state", "dead", "--out-of-order", "--yes")
    old.result()
