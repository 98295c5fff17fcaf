"""A group whose calls are duplicates of another group's members gets each result at the position of its own call."""

from collections.abc import Iterator
from typing import Any

import pytest

from tq import App, Conflict, Fatal, InvalidState, NotFound, Retry, TaskFailed, current, group, limits, sleep
from tq.testing import MemoryBroker, memory_broker

app = App()
runs: list[str] = []
broken: set[str] = set()
FIRST, REVERSED = ["tea", "rice"], ["rice", "tea"]


@app.task(queue="prices", unique=lambda item: item, retry=Retry(max_attempts=1), delay=60)
def price(item: str) -> str:
    runs.append(item)
    if item in broken:
        raise Fatal("no price")
    if item == "basket":
        current().group.submit(group([collect.task(["gift"])]))
    return item


@app.task
def collect(results: list[Any]) -> list[Any]:
    return results


def prices(items):
    return group(prices(item) if isinstance(item, list) else price.task(item) for item in items)


@app.task
def returning(items: list[Any]):
    return prices(items)


@app.durable_task(wait_for_cleanup=True)
async def awaiting(items: list[Any]) -> Any:
    results = await prices(items)
    await sleep(600)  # The task then replays the group.
    return results


CALLERS = {
    "handle": lambda items: prices(items).submit(),
    "saved ID": lambda items: app.workflow(prices(items).submit().id),
    "next task": lambda items: prices(items).then(collect).submit(),
    "returned": returning.submit,
    "durable": awaiting.submit,
}
WAITERS = ["next task", "returned", "durable"]


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    runs.clear()
    broken.clear()
    with memory_broker() as broker:
        broker.run(app)
        with app.use(broker.new_client(api_key=broker.client.create_key("admin", role="admin").key)):
            yield broker


def submit_both(broker, first, second):
    handles = []
    for caller, items in ((first, FIRST), (second, REVERSED)):
        handles.append(CALLERS[caller](items))
        broker.advance(10)  # A durable task is suspended by then.
    return handles


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (FIRST, REVERSED),
        (FIRST, ["tea", "tea", "rice"]),
        (["tea", "tea", "rice"], FIRST),
        ([FIRST, "salt"], [REVERSED, "salt"]),
        ([FIRST, "salt"], ["salt", FIRST]),
        ([FIRST, ["salt", "oil"]], [["oil", "salt"], REVERSED]),
    ],
    ids=str,
)
def test_each_caller_gets_its_own_order(broker, caller, first, second):
    earlier, later = prices(first).submit(), CALLERS[caller](second)
    assert (earlier.result(), later.result(1000)) == (first, second)
    assert len(runs) == len(set(runs))


@pytest.mark.parametrize("count", [2, 3])
def test_conflict_names_the_size_limit_only_for_a_workflow_that_is_sent_in_parts(broker, monkeypatch, count):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 2)
    prices(["tea", "rice", "salt"]).submit()
    with pytest.raises(Conflict) as error:
        prices(["tea", "rice", "salt"][:count]).submit()
    assert ("as_completed" in error.value.message) == (count == 3)


def test_each_order_has_one_id_up_to_the_limit(broker, monkeypatch):
    monkeypatch.setattr(limits, "GROUP_ORDERS_MAX", 1)
    ids = [prices(items).submit().id for items in (FIRST, REVERSED, FIRST, REVERSED)]
    assert ids[:2] == ids[2:]
    assert ids[0].replace("-", "") in broker.client.explain(ids[1]).why
    with pytest.raises(Conflict, match="same order"):
        prices([*FIRST, "tea"]).submit()


def test_task_with_a_key_after_a_reordered_group_is_still_a_duplicate(broker):
    step = collect.options(idempotency_key="total")
    handles = [prices(items).then(step).submit() for items in (REVERSED, FIRST, [*FIRST, "tea"])]
    assert len({handle.id for handle in handles}) == 1


def test_members_that_join_later_are_in_both_results(broker):
    first, second = prices(["basket", "tea"]).submit(), prices(["tea", "basket"]).then(collect).submit()
    assert (first.result(), second.result()) == (["basket", "tea", [["gift"]]], ["tea", "basket", [["gift"]]])


@pytest.mark.parametrize("first", WAITERS)
@pytest.mark.parametrize("second", WAITERS)
@pytest.mark.parametrize("cancelled", [0, 1])
def test_cancelling_one_workflow_spares_the_group_for_the_other(broker, first, second, cancelled):
    handles = submit_both(broker, first, second)
    broker.client.cancel_workflow(handles.pop(cancelled).id)
    assert handles[0].result(1000) == (FIRST if cancelled else REVERSED)


@pytest.mark.parametrize("caller", ["handle", "saved ID"])
def test_cancelling_and_retrying_the_group_itself_affects_both_orders(broker, caller):
    first, second = submit_both(broker, "handle", caller)
    second.cancel()
    broker.advance(100)
    assert (first.status().state, second.status().state, runs) == ("cancelled", "cancelled", [])
    second.retry()
    assert (second.result(), first.result()) == (REVERSED, FIRST)


@pytest.mark.parametrize("caller", ["handle", "saved ID", "next task", "returned"])
@pytest.mark.parametrize("retried", [0, 1])
def test_retry_of_either_caller_repairs_the_shared_group(broker, caller, retried):
    broken.add("tea")
    handles = submit_both(broker, "handle" if caller == "saved ID" else "next task", caller)
    with pytest.raises(TaskFailed):
        handles[1].result()
    broken.clear()
    handles[retried].retry()
    if caller == "returned" and not retried:  # A task that has failed with its workflow needs its own retry.
        handles[1].retry()
    assert [handle.result() for handle in handles] == [FIRST, REVERSED]
    assert sorted(runs) == ["rice", "tea", "tea"]


def test_group_is_kept_while_another_order_is_needed_and_purged_with_it(broker):
    first = prices(FIRST).submit()
    second = prices(REVERSED).then(collect.options(delay=3 * 86_400)).submit()
    broker.advance(2 * 86_400)
    with pytest.raises(InvalidState):
        broker.client.purge(first.id)
    assert second.result(2 * 86_400) == REVERSED
    broker.advance(3 * 86_400)
    for handle in (first, second.steps[0]):
        with pytest.raises(NotFound):
            handle.status()


def test_restricted_key_needs_the_queues_of_the_members(broker):
    _first, second = submit_both(broker, "handle", "handle")
    allowed, denied = (
        broker.new_client(api_key=broker.client.create_key(queue, role="operator", queues=[queue]).key)
        for queue in ("prices", "default")
    )
    assert [task.id for task in allowed.group_members(second.id).tasks] == [
        task.id for task in broker.client.group_members(second.id).tasks
    ]
    for call in (denied.group_members, denied.cancel, denied.cancel_workflow):
        with pytest.raises(NotFound):
            call(second.id)
    assert second.result() == REVERSED
