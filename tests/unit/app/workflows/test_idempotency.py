"""One idempotency key for a whole workflow."""

import pytest
import trio

from tq import App, Conflict, InvalidRequest, group, step
from tq.testing import memory_broker

app = App()
approval = app.promise("approval", int)


@app.task
def add(number: int, more: int = 1) -> int:
    return number + more


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def length(text: str) -> int:
    return len(text)


@app.task
def recover() -> None: ...


@app.durable_task
def start(caller: str) -> str:
    step(lambda: caller, name="first")()
    return WORKFLOWS["group"]().submit(idempotency_key="k").id


WORKFLOWS = {
    "task": lambda: add.task(1),
    "chain": lambda: add.task(1).then(add),
    "longer chain": lambda: add.task(1).then(add).then(add),
    "other argument": lambda: add.task(1).then(add, 5),
    "error handler": lambda: add.task(1).then(add).on_failure(recover),
    "group": lambda: group([add.task(1), add.task(2)]),
    "chord": lambda: group([add.task(1), add.task(2).then(add)]).then(total),
    "nested": lambda: group([group([add.task(1)]).then(total), add.task(2)]),
    "empty group": lambda: group([]).then(total),
    "promise": lambda: approval.task().then(add),
    "keyed promise": lambda: approval.task(key="p").then(add),
    "own key": lambda: add.task(1).then(add.options(idempotency_key="tail")),
    "another own key": lambda: add.task(1).then(add.options(idempotency_key="other tail")),
}


@pytest.fixture
def broker():
    with memory_broker() as broker, app.use(broker.client):
        yield broker


def stored_ids(broker):
    return {task.id for task in broker.client.list_all()}


@pytest.mark.parametrize("name", WORKFLOWS)
def test_key_accepts_only_the_same_workflow_again(broker, name):
    first = WORKFLOWS[name]().submit(idempotency_key="k")
    ids = stored_ids(broker)
    assert WORKFLOWS[name]().submit(idempotency_key="k").id == first.id
    for other in sorted(WORKFLOWS.keys() - {name}):
        with pytest.raises(Conflict):
            WORKFLOWS[other]().submit(idempotency_key="k")
    assert stored_ids(broker) == ids


def test_repeat_returns_the_result_and_another_key_runs_again(broker):
    broker.run(app)
    workflow = WORKFLOWS["chord"]()
    first = workflow.submit(idempotency_key="k")
    assert first.result(timeout=60) == 6
    repeat = workflow.submit(idempotency_key="k")
    assert (repeat.id, repeat.result(timeout=60), len(stored_ids(broker))) == (first.id, 6, 4)
    assert workflow.submit(idempotency_key="other").id != first.id


def test_repeat_after_the_purge_submits_nothing(broker):
    broker.run(app)
    first = WORKFLOWS["group"]().submit(idempotency_key="k")
    assert first.results(timeout=60) == [2, 3]
    broker.client.purge(first.id)
    broker.advance(5)
    assert WORKFLOWS["group"]().submit(idempotency_key="k").id == first.id
    assert stored_ids(broker) == set()


def test_task_with_its_own_key_is_shared_between_workflows(broker):
    shared = add.options(idempotency_key="add-1")
    alone = shared.submit(1)
    assert shared.task(1).then(add).submit(idempotency_key="a").steps[0].id == alone.id
    assert shared.task(1).then(add).then(add).submit(idempotency_key="b").steps[0].id == alone.id


def test_invalid_key_of_a_task_is_rejected(broker):
    with pytest.raises(InvalidRequest, match="idempotency_key"):
        add.options(idempotency_key=b"add-1").task(1).then(add).submit(idempotency_key="k")


def test_chain_whose_tasks_have_their_own_keys_cannot_grow(broker):
    head = add.options(idempotency_key="head").task(1)
    head.submit(idempotency_key="k")
    with pytest.raises(Conflict):
        head.then(add).submit(idempotency_key="k")


def test_durable_tasks_and_coroutines_share_the_key(broker):
    broker.run(app)
    ids = {start.submit(caller).result(timeout=60) for caller in "ab"}

    async def submit():
        return await WORKFLOWS["group"]().asubmit(idempotency_key="k")

    assert ids == {trio.run(submit).id}


@pytest.mark.parametrize("key", ["", 1.7, "k" * 600])
def test_invalid_key_is_rejected(broker, key):
    with pytest.raises(InvalidRequest) as raised:
        add.task(1).submit(idempotency_key=key)
    assert raised.value.detail["field"] == "idempotency_key"
