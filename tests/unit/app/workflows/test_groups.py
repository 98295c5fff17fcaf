"""Groups: results as a list or page by page, failed members, and groups that need several requests."""

from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator
from contextlib import nullcontext
from typing import Any

import pytest

from tq import (
    App,
    Conflict,
    Debounce,
    InvalidRequest,
    NotFound,
    QueueFull,
    RemoteError,
    Retry,
    TaskFailed,
    WaitTimeout,
    current,
    group,
    limits,
    step,
)
from tq.testing import MemoryBroker, inline, memory_broker

app = App()


@app.task(retry=Retry(max_attempts=1))
def half(number: int) -> int:
    if number % 2:
        raise ValueError(f"{number} is odd")
    return number // 2


@app.task
def total(numbers: list[int], more: int = 0) -> int:
    return sum(numbers) + more


@app.task
def largest(numbers: Iterable[int]) -> int:
    return max(numbers)


@app.task
async def added(numbers: AsyncIterable[int], more: int = 0) -> int:
    return sum([number async for number in numbers]) + more


@app.task(runtime="asyncio")
async def first(numbers: AsyncIterable[int]) -> int:
    async for number in numbers:
        return number
    return 0


@app.task
def kinds(values: list[Any]) -> list[str]:
    return [type(value).__name__ for value in values]


@app.task
def by_row(rows: list[list[int]]) -> list[int]:
    return [sum(row) for row in rows]


@app.task
def row_by_row(rows: Iterable[list[int]]) -> list[int]:
    return [sum(row) for row in rows]


@app.task
async def arow_by_row(rows: AsyncIterable[list[int]]) -> list[int]:
    return [sum(row) async for row in rows]


@app.task
def widths(rows: Iterable[list[str]]) -> list[int]:
    return [len("".join(row)) for row in rows]


@app.task
def as_text(values: list[Any]) -> str:
    return str(values)


@app.task
def same(text: str) -> str:
    return text


@app.task
def length(texts: Iterable[str]) -> int:
    return sum(map(len, texts))


@app.task
def lengths(texts: Iterable[str]) -> list[int]:
    return [sum(map(len, texts)) for _ in range(2)]


@app.task
async def alengths(texts: AsyncIterable[str]) -> list[int]:
    return [sum([len(text) async for text in texts]) for _ in range(2)]


@app.task
async def behind_the_first(texts: AsyncIterator[str]) -> list[int]:
    return [len(await anext(texts)), sum([len(text) async for text in texts])]


@app.task
def spreading(depth: int, width: int = 2) -> int:
    """Add further tasks to this task's own group."""
    for _ in range(width if depth else 0):
        current().group.submit(spreading.task(depth - 1, width))
    return depth


@app.task
async def aspreading(flow: str) -> int:
    """Add a workflow that takes several requests to this task's own group."""
    calls = group(half.task(2) for _ in range(1_010))
    await current().group.asubmit(
        half.task(8).then(half).then(calls) if flow == "group" else calls.then(total).then(half)
    )
    return 0


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


def test_results_are_in_call_order(broker: MemoryBroker) -> None:
    handle = group(half.options(delay=10 - n).task(n) for n in (8, 2, 4)).submit()
    broker.run_until_idle()
    assert handle.progress().members["scheduled"] == 3
    with pytest.raises(WaitTimeout):
        handle.results(timeout=1)
    assert handle.results() == [4, 1, 2]
    assert app.group(handle.id).results() == [4, 1, 2]
    with pytest.raises(InvalidRequest, match="is a group"):
        app.handle(handle.id).result()
    assert (handle.progress().total, handle.status().state) == (3, "completed")


@pytest.mark.parametrize("then", [total, largest, added, first], ids=lambda task: task.function.__name__)
def test_next_task_receives_the_results(broker: MemoryBroker, then: Any) -> None:
    flow = group(half.task(n) for n in (8, 2, 4)).then(then)
    assert flow.submit().result() == {total: 7, largest: 4, added: 7, first: 4}[then]


@pytest.mark.parametrize("size", [1, 40_000], ids=["with the grant", "by pages"])
def test_streamed_results_can_be_iterated_repeatedly(broker: MemoryBroker, size: int) -> None:
    """An ``Iterable`` parameter must behave the same as when it receives a list."""
    texts = group(same.task("x" * size) for _ in range(5))
    assert texts.then(lengths).submit().result() == [5 * size] * 2
    assert texts.then(alengths).submit().result() == [5 * size] * 2
    assert texts.then(behind_the_first).submit().result() == [size, 4 * size]


def test_empty_group_can_be_followed_by_a_task(broker: MemoryBroker) -> None:
    """A group's members are often determined at run time."""
    assert group([half.task(n) for n in range(0)]).then(total, 7).submit().result() == 7


def test_group_works_within_a_chain(broker: MemoryBroker) -> None:
    flow = half.task(4).then(group([half.task(4), half.task(8).then(half)])).then(total, 10).then(half)
    handle = flow.submit()
    assert handle.result() == 7
    assert [type(step).__name__ for step in handle.steps] == ["TaskHandle", "GroupHandle", "TaskHandle", "TaskHandle"]
    assert handle.steps[1].result() == [2, 2]


def test_failed_member_follows_the_failure_policy(broker: MemoryBroker) -> None:
    calls = [half.task(n) for n in (8, 3, 4)]
    handle = group(calls).then(total).submit()
    with pytest.raises(TaskFailed, match="3 is odd"):
        handle.result()
    with pytest.raises(TaskFailed, match="3 is odd"):
        group(calls).submit().results()
    assert group(calls, failed="skip").then(total).submit().result() == 6
    assert group(calls, failed="keep").then(kinds).submit().result() == ["int", "RemoteError", "int"]
    left, keeping = group(calls, failed="skip").submit(), group(calls, failed="keep").submit()
    assert left.results() == [4, 2]
    assert isinstance(keeping.results()[1], RemoteError)


@pytest.mark.roles(app="operator", reason="retries a task")
def test_failed_members_can_be_retried(broker: MemoryBroker) -> None:
    handle = group(half.task(n) for n in (8, 3)).submit()
    with pytest.raises(TaskFailed):
        handle.results()
    handle.retry_failed()
    with pytest.raises(TaskFailed):
        handle.results()
    assert handle.progress().failed == 1


def test_cancel(broker: MemoryBroker) -> None:
    handle = group(half.options(delay=9).task(n) for n in (8, 2)).then(total).submit()
    handle.cancel()
    broker.run_until_idle()
    assert {info.state for info in broker.client.list().tasks} == {"cancelled"}


def test_nested_groups(broker: MemoryBroker) -> None:
    rows = [group([half.task(2), half.task(4)]), group([half.task(6)])]
    assert group(rows).submit().results() == [[1, 2], [3]]
    assert group(rows).then(by_row).submit().result() == [3, 3]
    assert group(rows).then(row_by_row).submit().result() == [3, 3]
    assert group(rows).then(arow_by_row).submit().result() == [3, 3]
    with pytest.raises(InvalidRequest, match="returns list"):
        group(rows).then(total)  # type: ignore[call-overload]
    deep = group([group([half.task(2), group([half.task(4)]), half.task(6)]), group([]), half.task(8)])  # type: ignore[list-item]
    assert deep.submit().results() == [[1, [2], 3], [], 4]
    assert deep.then(as_text).submit().result() == "[[1, [2], 3], [], 4]"


def test_failure_in_a_nested_group(broker: MemoryBroker) -> None:
    rows = [group([half.task(2), half.task(4)]), group([half.task(6), half.task(5)])]
    with pytest.raises(TaskFailed, match="5 is odd"):
        group(rows).submit().results()
    with pytest.raises(TaskFailed, match="5 is odd"):
        group(rows).then(by_row).submit().result()
    assert group(rows, failed="skip").then(by_row).submit().result() == [3, 3]


@app.task
def outcome_names(answers: list[Any]) -> list[str]:
    return [one.type if isinstance(one, RemoteError) else str(one) for one in answers]


def test_member_that_never_ran_is_kept_as_an_error(broker: MemoryBroker) -> None:
    late = half.options(queue="unserved")
    calls = [half.task(2), half.task(3), late.options(deadline=1).task(4), late.options(expires_in=1).task(6)]
    expected = ["1", "ValueError", "DeadlinePassed", "TaskExpired"]
    flow = group(calls, failed="keep")
    handed = flow.then(outcome_names).submit().result(timeout=90)
    assert handed in (expected, [*expected[:2], "TaskFailed", expected[3]]), "a broker may not say what ended it"
    assert outcome_names(flow.submit().results(timeout=90)) == expected


def test_nested_group_results_are_streamed(broker: MemoryBroker) -> None:
    rows = [group([same.task(name * 30_000) for name in names]) for names in ("abc", "de", "", "f")]
    assert group(rows).then(widths).submit().result() == [90_000, 60_000, 0, 30_000]


def test_replaced_member_has_its_replacements_result(broker: MemoryBroker) -> None:
    late = half.options(unique=Debounce("k", 5))
    handle = group([late.task(2), half.task(4)], failed="keep").submit()
    follows = group([late.task(6), half.task(8)]).then(total).submit()
    assert handle.results() == [3, 2]
    assert handle.progress().members["unneeded"] == 1
    assert follows.result() == 7


@app.task(unique=lambda city: f"weather:{city}", retry=Retry(max_attempts=1))
def weather(city: str) -> str:
    if not city:
        raise ValueError("nowhere")
    return f"sun over {city}"


@app.task
def report(lines: list[Any]) -> list[str]:
    return [one.message if isinstance(one, RemoteError) else one for one in lines]


def test_deduplicated_calls_each_have_a_result(broker: MemoryBroker) -> None:
    cities = ["Oslo", "Rome", "Oslo", "Kyiv", "Rome"]
    calls = group(weather.task(city) for city in cities)
    expected = [weather(city) for city in cities]
    assert calls.submit().results() == expected
    assert calls.then(report).submit().result() == expected
    assert group([calls, group([])]).submit().results() == [expected, []]
    many = group(weather.task(cities[n % 5]) for n in range(1_010))
    assert many.submit().results() == expected * 202
    keeping = group([weather.task(city) for city in ("Oslo", "", "Rome", "")], failed="keep")
    assert keeping.then(report).submit().result() == ["sun over Oslo", "nowhere", "sun over Rome", "nowhere"]


def test_handle_from_an_id_accepts_a_failure_policy(broker: MemoryBroker) -> None:
    handle = app.group(group([half.task(2), half.task(3), half.task(4)]).submit().id)
    with pytest.raises(TaskFailed, match="3 is odd"):
        handle.results()
    assert handle.results(failed="skip") == [1, 2]
    assert report(handle.results(failed="keep")) == [1, "3 is odd", 2]
    with pytest.raises(InvalidRequest, match="must be"):
        handle.results(failed="no")  # type: ignore[call-overload]


def test_purged_result_raises_not_found(broker: MemoryBroker) -> None:
    calls = [half.task(2), half.task(4), half.task(6)]
    handle, keeping = group(calls).submit(), group(calls, failed="keep").submit()
    assert handle.results() == keeping.results()
    for one in (handle, keeping):
        broker.client.purge(broker.client.group_members(one.id).tasks[1].id)
    with pytest.raises(NotFound, match="was purged"):
        handle.results()
    first, second, third = keeping.results()
    assert (first, type(second), third) == (1, RemoteError, 3)


def test_replacement_takes_the_members_position(broker: MemoryBroker) -> None:
    late = half.options(unique=Debounce("k", 5))
    handle = group([late.task(2), half.task(4)]).then(total).submit()
    late.submit(20)
    assert handle.result() == 12


def test_task_can_add_to_its_own_group(broker: MemoryBroker) -> None:
    handle = group([spreading.task(2), half.task(8)]).submit()
    assert handle.results() == [2, 4, 1, 1, 0, 0, 0, 0]
    alone = spreading.options(retry=Retry(max_attempts=1)).submit(1)
    with pytest.raises(TaskFailed, match="not in a group"):
        alone.result()


@pytest.mark.slow
@pytest.mark.parametrize(("flow", "result"), [("group", [1] * 1_010), ("total", 505)])
def test_task_can_add_more_than_one_batch_to_its_group(broker: MemoryBroker, flow: str, result: object) -> None:
    assert group([aspreading.task(flow)]).submit().results() == [0, result]


def test_results_are_streamed_page_by_page(broker: MemoryBroker) -> None:
    flow = group(same.task("x" * 40_000) for _ in range(5)).then(length)
    assert flow.submit().result() == 200_000


@pytest.mark.slow
def test_rejected_submission_creates_nothing() -> None:
    """After an error, the caller submits the whole group again."""
    with memory_broker() as broker, app.use(broker.client):
        broker.client.set_queue("default", max_length=1_500)
        many = group(half.task(2) for _ in range(2_500))
        for flow in (many, same.task("a").then(many)):
            with pytest.raises(QueueFull):
                flow.submit()
            broker.advance(1)
        assert not list(broker.client.list_all())


@pytest.mark.slow
def test_large_group_is_submitted_in_batches(broker: MemoryBroker) -> None:
    handle = group(half.task(2) for _ in range(2_500)).then(total).submit()
    assert handle.result() == 2_500


@pytest.mark.slow
def test_large_nested_group_is_submitted_in_batches(broker: MemoryBroker) -> None:
    rows = [group(half.task(2) for _ in range(size)) for size in (3, 1_010, 0, 2)]
    assert group(rows).then(by_row).submit().result() == [3, 1_010, 0, 2]


@pytest.mark.slow
def test_large_group_after_other_tasks_is_submitted_in_batches(broker: MemoryBroker) -> None:
    handle = half.task(4).then(half).then(group(half.task(2) for _ in range(1_010))).submit()
    assert handle.results() == [1] * 1_010


def test_groups_work_inline() -> None:
    with inline(app):
        assert group(half.task(n) for n in (2, 4)).then(total, more=1).submit().result() == 4


def test_invalid_groups_are_rejected() -> None:
    with pytest.raises(InvalidRequest, match="at least one"):
        half.task(2).then(group([]))
    with pytest.raises(InvalidRequest, match="empty group"):
        group([]).submit()
    with pytest.raises(InvalidRequest, match="must be a call prepared"):
        group([half])  # type: ignore[list-item]
    with pytest.raises(InvalidRequest, match="returns list"):
        group([half.task(2)]).then(half)  # type: ignore[call-overload]


@pytest.mark.parametrize(
    ("policies", "is_followed", "is_rejected"),
    [
        (["skip", "stop"], False, True),
        (["keep", "stop"], False, True),
        (["keep", "skip"], False, True),
        (["skip", "skip", "stop"], False, True),
        (["skip", "stop"], True, False),
        (["skip", "skip"], False, False),
        (["stop", "keep"], False, False),
        (["skip", "stop", "skip"], False, False),
    ],
)
def test_nested_group_is_rejected_if_its_policy_would_be_ignored(broker, policies, is_followed, is_rejected) -> None:
    innermost, *outer = policies
    flow: Any = group([half.task(1), half.task(2)], failed=innermost)
    if is_followed:
        flow = flow.then(kinds)
    for policy in outer:
        flow = group([flow], failed=policy)
    with pytest.raises(InvalidRequest) if is_rejected else nullcontext():
        flow.submit()
    assert bool(list(broker.client.list_all())) != is_rejected


@pytest.mark.parametrize("way", ["returns", "awaits", "submits"])
def test_ignored_policy_pauses_a_durable_task_until_a_deploy_fixes_it(way) -> None:
    own, outer_policy, calls = App(), ["stop"], []
    work = own.task(name="work")(lambda: calls.append("work"))

    @step(name="charge", undo=own.task(name="refund")(lambda: calls.append("refund")))
    def charge() -> None:
        calls.append("charge")

    @own.durable_task(name="order")
    def order():
        charge()
        flow = group([group([work.task()], failed="skip")], failed=outer_policy[0])
        return flow if way == "returns" else (flow if way == "awaits" else flow.submit()).result()

    with memory_broker() as broker:
        broker.run(own)
        handle = order.submit()
        broker.advance(3600)
        assert (handle.status().reason, calls) == ("diverged", ["charge"])
        outer_policy[0] = "skip"
        assert (handle.result(), calls) == ([[None]], ["charge", "work"])


def test_plain_task_that_returns_an_ignored_policy_submits_nothing() -> None:
    own = App()
    work = own.task(name="work")(lambda: None)
    plan = own.task(name="plan")(lambda: group([group([work.task()], failed="skip")]))
    with memory_broker() as broker:
        broker.run(own)
        assert broker.client.wait(plan.submit().id).state == "dead"
        assert not list(broker.client.list_all(type="work"))


def test_conflict_of_a_shared_member_suggests_a_wrapper(broker: MemoryBroker) -> None:
    shared = half.options(idempotency_key="shared").task(2)
    group([shared, half.task(4)]).submit()
    with pytest.raises(Conflict, match="wrapper task"):
        group([shared, half.task(6)]).submit()


@pytest.mark.parametrize("is_in_chain", [False, True])
def test_group_is_rejected_when_it_is_nested_deeper_than_the_broker_allows(is_in_chain: bool) -> None:
    nesting = App()
    leaf = nesting.task(name="leaf")(lambda: 1)

    def nest(inner: Any) -> Any:
        return group([leaf.task(), inner.then(leaf.task()) if is_in_chain else inner])

    deepest: Any = leaf.task()
    for _ in range(limits.GROUP_DEPTH_MAX):
        deepest = nest(deepest)
    with pytest.raises(InvalidRequest, match="nested"):
        nest(deepest)
    with inline(nesting):
        assert len(deepest.submit().results()) == 2
