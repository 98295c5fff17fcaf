"""Chains: passing results, handling errors, cancelling, and rejecting invalid workflows."""

import copy
import pickle
import re
from collections.abc import Iterator
from typing import Annotated, Any

import pytest

from tq import (
    App,
    InvalidRequest,
    InvalidState,
    RemoteError,
    Retry,
    TaskExpired,
    TaskFailed,
    TaskSkipped,
    current,
    group,
)
from tq.testing import MemoryBroker, cluster, inline, memory_broker

app = App()


@app.task
def fetch(url: str) -> bytes:
    return url.encode()


@app.task
def parse(page: bytes) -> dict[str, int]:
    return {page.decode(): len(page)}


@app.task
def store(row: dict[str, int], table: str = "rows", *, times: int = 1) -> list[str]:
    return [f"{table}.{name}={n}" for name, n in row.items()] * times


@app.task
async def on_trio(rows: list[str], more: str) -> str:
    return ",".join([*rows, more])


@app.task(runtime="asyncio")
async def on_asyncio(text: str) -> int:
    return len(text)


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.task(retry=Retry(max_attempts=1))
def charge(card: str) -> int:
    raise ValueError(f"{card} was declined")


CARDS: set[str] = set()


@app.task(retry=Retry(max_attempts=1))
def once(amount: int, card: str) -> int:
    if card not in CARDS:
        raise ValueError(f"{card} was declined")
    return amount


@app.task
def added(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def refund(card: str) -> str:
    (parent,) = current().parents
    assert parent.error is not None
    return f"{card}: {parent.state}, {parent.error.message}"


@app.task
def ping() -> str:
    return "pong"


@app.task
def joined(first: bytes, second: bytes) -> bytes:
    return first + second


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


def test_each_task_receives_the_previous_result(broker: MemoryBroker) -> None:
    handle = fetch.task("a.org").then(parse).then(store, table="pages", times=2).submit()
    assert handle.result() == ["pages.a.org=5", "pages.a.org=5"]
    assert [step.result() for step in handle.steps] == [b"a.org", {"a.org": 5}, ["pages.a.org=5"] * 2]
    assert [step.status().type.rpartition(".")[2] for step in handle.steps] == ["fetch", "parse", "store"]


def test_async_tasks_chain_on_both_event_loops(broker: MemoryBroker) -> None:
    flow = fetch.task("a").then(parse).then(store).then(on_trio, "end").then(on_asyncio)
    assert flow.submit().result() == len("rows.a=1,end")


def test_chain_runs_inline_and_on_a_cluster() -> None:
    with inline(app):
        assert add.task(2, 2).then(add, 4).submit().result() == 8
    with cluster() as nodes, app.use(nodes.client):
        nodes.worker(app)
        assert add.task(2, 2).then(add, 4).submit().result() == 8


def test_chain_survives_a_leader_crash() -> None:
    with cluster() as nodes, app.use(nodes.client):
        nodes.worker(app)
        handle = add.task(2, 2).then(add.options(delay=5), 4).then(add, 1).submit()
        assert handle.steps[0].result() == 4
        nodes.kill(nodes.leader)
        assert handle.result(timeout=100) == 9


def test_chain_supports_delays_and_result_to(broker: MemoryBroker) -> None:
    handle = add.task(2, 2).then(add.options(delay=60), 5).then(add, 1, result_to="b").submit()
    broker.run_until_idle()
    assert [step.status().state for step in handle.steps] == ["completed", "scheduled", "waiting"]
    assert handle.result(timeout=100) == 10


def test_prepared_call_receives_no_result(broker: MemoryBroker) -> None:
    assert add.task(1, 1).then(ping.task().then(on_asyncio)).submit().result() == 4


def test_raw_bytes_argument_alongside_a_result(broker: MemoryBroker) -> None:
    assert fetch.task("a").then(joined, b"b").submit().result() == b"ab"
    assert fetch.task("a").then(joined, b"b", result_to="second").submit().result() == b"ba"


def test_failure_is_raised_and_passed_to_the_error_handler(broker: MemoryBroker) -> None:
    flow = charge.task("visa").then(add, 1).then(add, 2).on_failure(refund, "visa")
    handle = flow.submit()
    with pytest.raises(TaskFailed, match="visa was declined"):
        handle.result()
    assert [step.status().state for step in handle.steps] == ["dead", "skipped", "skipped"]
    (rescue,) = [info for info in broker.client.list().tasks if info.type.endswith("refund")]
    assert app.handle(rescue.id).result() == "visa: dead, visa was declined"


@pytest.mark.parametrize("limit", ["deadline", "expires_in"])
def test_error_handler_runs_for_a_task_that_never_started(broker: MemoryBroker, limit: Any) -> None:
    late = ping.options(queue="unserved", **{limit: 1}).task()
    handle = late.on_failure(refund, "visa").submit()
    broker.run_until_done()
    (rescue,) = [info for info in broker.client.list().tasks if info.type.endswith("refund")]
    assert re.fullmatch("visa: (dead|expired), .*(deadline|in time).*", app.handle(rescue.id).result())
    with pytest.raises((TaskFailed, TaskExpired)) as raised:
        handle.result()
    assert isinstance(raised.value.__cause__, RemoteError)


def test_unneeded_error_handler_is_skipped(broker: MemoryBroker) -> None:
    assert add.task(1, 2).on_failure(refund, "visa").then(add, 3).submit().result() == 6
    (rescue,) = [info for info in broker.client.list().tasks if info.type.endswith("refund")]
    assert (rescue.state, rescue.reason) == ("skipped", "unneeded")


def test_cancel_cancels_all_unfinished_tasks(broker: MemoryBroker) -> None:
    handle = add.options(delay=5).task(1, 1).then(add, 1).on_failure(refund, "visa").submit()
    assert handle.cancel() == "cancelled"
    broker.run_until_idle()
    assert {info.state for info in broker.client.list().tasks} == {"cancelled"}
    handle = add.options(delay=5).task(1, 1).then(add, 1).submit()
    handle.steps[0].cancel()
    with pytest.raises(Exception, match="was cancelled"):
        handle.result()


@pytest.mark.roles(app="operator", reason="retries a task")
def test_retry_resumes_at_the_failed_or_cancelled_task(broker: MemoryBroker) -> None:
    flow = add.task(1, 1).then(once, "visa").then(add, 5)
    CARDS.clear()
    handle = flow.submit()
    with pytest.raises(TaskFailed, match="visa was declined"):
        handle.result()
    CARDS.add("visa")
    assert handle.retry() == "waiting"
    assert handle.result() == 7
    assert [step.status().attempt for step in handle.steps] == [1, 1, 1]
    with pytest.raises(InvalidState, match="completed"):
        handle.retry()

    several = group(add.options(delay=5).task(n, 1) for n in range(3)).then(added).submit()
    several.cancel()
    assert several.retry() == "waiting"
    assert several.result() == 6


def test_large_result_is_fetched_separately(broker: MemoryBroker) -> None:
    large = "x" * 200_000
    assert fetch.task(large).then(joined, b"y").submit().result() == large.encode() + b"y"


def test_invalid_chains_are_rejected() -> None:
    with pytest.raises(InvalidRequest, match=r"fetch\(\) returns bytes, but argument 'a' of .*add\(\) is int"):
        fetch.task("a").then(add, 1)  # type: ignore[call-overload]
    with pytest.raises(InvalidRequest, match="no parameter left"):
        fetch.task("a").then(ping)  # type: ignore[call-overload]
    with pytest.raises(InvalidRequest, match="is missing argument 'b'"):
        add.task(1, 1).then(add)  # type: ignore[call-overload]
    with pytest.raises(InvalidRequest, match="result_to='c'"):
        add.task(1, 1).then(add, 1, result_to="c")
    with pytest.raises(InvalidRequest, match="must be a task"):
        add.task(1, 1).then(len)  # type: ignore[call-overload]
    with pytest.raises(InvalidRequest, match="already prepared"):
        add.task(1, 1).then(ping.task(), 1)  # type: ignore[call-overload]


def test_handles_can_be_copied_and_pickled(broker: MemoryBroker) -> None:
    handle = add.task(1, 1).then(add, 1).submit()
    again: Any = pickle.loads(pickle.dumps(handle))
    assert copy.copy(handle) is handle
    assert (again, again.steps, again.result()) == (handle, handle.steps, 3)


def test_group_handle_with_an_unpicklable_result_type_can_be_pickled(broker: MemoryBroker) -> None:
    handle = group([add.task(1, 1)]).submit()
    handle.returns = list[Annotated[int, lambda value: value]]
    assert pickle.loads(pickle.dumps(handle)).results() == [2]


def test_group_handle_keeps_its_result_type_if_the_failure_policy_allows_it(broker: MemoryBroker) -> None:
    handle = group([add.task(1, 1)]).submit()
    assert handle._with_failure_policy("stop").returns == handle.returns
    assert handle._with_failure_policy("skip").returns == handle.returns
    assert handle._with_failure_policy("keep").returns is None
    with_errors = group([add.task(1, 1)], failed="keep").submit()
    assert with_errors._with_failure_policy("keep").returns == with_errors.returns


def test_depends_on_option_delays_a_task(broker: MemoryBroker) -> None:
    first = add.options(delay=5).submit(1, 1)
    then = ping.options(depends_on=[first.id]).submit()
    assert then.status().state == "waiting"
    assert then.result(timeout=10) == "pong"
    skipped = ping.options(depends_on=[charge.submit("visa").id]).submit()
    with pytest.raises(TaskSkipped):
        skipped.result()
