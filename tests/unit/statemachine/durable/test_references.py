"""A step history retains the tasks and promises that it refers to, and closes the promises that it owns."""

from collections.abc import Iterator
from contextlib import suppress

import anyio
import pytest

from tq import (
    App,
    ClientMiddleware,
    Fatal,
    InvalidState,
    Retry,
    Settled,
    TaskFailed,
    WaitTimeout,
    current,
    first,
    sleep,
    step,
)
from tq.store import keys
from tq.store.tables import Table
from tq.testing import MemoryBroker, memory_broker

DAY = 24 * 3600
app = App()
approval = app.promise("approval", bool)
is_fixed: list[bool] = []


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    is_fixed.clear()
    with memory_broker(lease=3600) as broker:
        broker.run(app)
        yield broker


@app.task
def double(number: int) -> int:
    return 2 * number


@app.durable_task
def checks_weekly() -> bool:
    with suppress(WaitTimeout):
        approval.task(key="weekly").result(timeout=1)
    sleep(7 * DAY)
    return approval.task(key="weekly").result(timeout=1)


def test_answer_between_two_waits_is_retained(broker: MemoryBroker) -> None:
    handle = checks_weekly.submit()
    broker.advance(DAY)
    assert approval.settle("weekly", True) == Settled(is_new=True, was_awaited=True)
    assert handle.result() is True


@app.durable_task
def reads_late() -> int:
    early = double.submit(1)
    sleep(1)
    handles = [early, double.submit(2), *double.submit_many([(1,)] * 20)]
    sleep(7 * DAY)
    return sum(handle.result() for handle in handles)


def test_results_of_children_are_retained_until_their_parent_is_purged(broker: MemoryBroker) -> None:
    handle = reads_late.submit()
    broker.advance(DAY / 2)
    with pytest.raises(InvalidState):
        broker.client.purge(broker.client.steps(handle.id).steps[2].tasks[0])
    assert handle.result() == 46
    broker.advance(5 * DAY)
    assert broker.client.list().tasks == []
    txn = broker._runtime.broker(broker._runtime.leader()).txn
    assert txn.scan(Table.KEYS, b"j", keys.prefix_end(b"j"), 1) == []


@app.durable_task
def gives_up(key: str | None) -> None:
    with suppress(WaitTimeout):
        approval.task(key=key).result(timeout=60)


@pytest.mark.parametrize(("key", "state"), [(None, "cancelled"), ("shared", "waiting")])
def test_finished_task_closes_only_promises_without_a_key(broker: MemoryBroker, key: str | None, state: str) -> None:
    gives_up.submit(key).result()
    assert [promise.state for promise in broker.client.list(type="approval").tasks] == [state]


class CancelOnSubmit(ClientMiddleware):
    """Cancels the caller just as it sends a submission, so that it never receives the response."""

    scope: anyio.CancelScope | None = None

    def before_submit(self, spec):
        if self.scope is not None:
            self.scope.cancel()
        return spec


@pytest.mark.parametrize("call", ["submit", "result", "first"])
@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_promise_is_closed_if_its_submission_was_cancelled(runtime: str, call: str) -> None:
    app = App()
    approval = app.promise("approval", bool)

    @app.durable_task(name="impatient", runtime=runtime)
    async def impatient() -> None:
        await sleep(0)
        request = approval.task()
        calls = {"submit": request.asubmit, "result": request.aresult, "first": lambda: first(request, DAY)}
        with anyio.CancelScope() as canceller.scope:
            await calls[call]()

    canceller = CancelOnSubmit()
    with memory_broker() as broker, app.use(broker.new_client(middleware=[canceller])):
        broker.worker(app)
        impatient.submit().result(timeout=60)
        broker.advance(1)
        assert [promise.state for promise in broker.client.list(type="approval").tasks] == ["cancelled"]


@app.durable_task
def starts_a_chain() -> None:
    sleep(0)
    approval.task().then(double.task(1)).submit()


def test_promise_with_a_dependent_stays_open(broker: MemoryBroker) -> None:
    starts_a_chain.submit().result()
    assert [promise.state for promise in broker.client.list(type="approval").tasks] == ["waiting"]


@app.durable_task
def fails_while_waiting() -> bool:
    sleep(0)
    request = approval.task().submit()
    if not is_fixed:
        raise Fatal(current().id)
    return request.result()


def test_retry_reopens_a_closed_promise(broker: MemoryBroker) -> None:
    handle = fails_while_waiting.submit()
    with pytest.raises(TaskFailed):
        handle.result()
    (promise,) = broker.client.list(type="approval").tasks
    assert promise.state == "cancelled"
    is_fixed.append(True)
    handle.retry()
    app.handle(promise.id).complete(True)
    assert handle.result() is True


def test_settle_reports_an_answer_that_no_task_is_waiting_for(broker: MemoryBroker) -> None:
    assert approval.settle("misspelled", True) == Settled(is_new=True, was_awaited=False)
    broker.advance(1)
    assert approval.settle("misspelled", True) == Settled(is_new=False, was_awaited=False)
    gives_up.submit("late").result()
    broker.advance(1)
    assert approval.settle("late", True) == Settled(is_new=True, was_awaited=False)


@app.task(retry=Retry(max_attempts=1))
def refund() -> None:
    raise ConnectionError


@step(undo=refund)
def charge() -> None: ...


@app.task
def sells() -> None:
    charge()
    raise Fatal("out of stock")


def test_explain_reports_a_failed_compensation(broker: MemoryBroker) -> None:
    handle = sells.submit()
    broker.run_until_done()
    (undo,) = broker.client.list(type=refund.name).tasks
    explanation = handle.explain()
    assert explanation.facts["failed_undos"] == [[undo.id, refund.name, "dead"]]
    assert refund.name in explanation.why
    assert "'charge'" in explanation.why
