"""Promises and key functions in groups and chains."""

import pytest

from tq import App, Conflict, InvalidRequest, group
from tq.testing import memory_broker

app = App()
approval = app.promise("approval", bool)


@app.task
def negate(value: bool) -> bool:
    return not value


@app.task
def agree(values: list[bool]) -> bool:
    return all(values)


@app.durable_task
def sign() -> list:
    both = group([approval.task(key="legal"), approval.task(key="finance")])
    return group([both.then(agree), approval.task(key="early").then(negate), negate.task(False)]).result()


@app.durable_task
def ask_twice() -> list[bool]:
    return group([approval.task("first"), approval.task("second")]).result()


@pytest.fixture(autouse=True)
def broker():
    with memory_broker() as broker:
        broker.use(app)
        broker.worker(app)
        yield broker


def test_nested_groups_mix_promises_and_tasks(broker):
    approval.complete("early", True)
    handle = sign.submit()
    broker.advance(3600)
    approval.complete("legal", True)
    approval.complete("finance", False)
    assert handle.result(timeout=60) == [False, False, True]


def test_cancelling_the_waiting_task_cancels_the_promises_in_its_group(broker):
    handle = ask_twice.submit()
    broker.advance(60)
    handle.cancel()
    broker.advance(60)
    assert [task.state for task in app.client.list(type="approval").tasks] == ["cancelled"] * 2


def test_keyed_promises_are_shared_only_by_equal_groups():
    def submit(*keys):
        return group(approval.task(key=key) for key in keys).submit()

    assert submit("a", "b").id == submit("a", "b").id
    for keys in (("a", "c"), ("b", "a")):
        with pytest.raises(Conflict, match=r"only one group.*approval \(key 'a'\)"):
            submit(*keys)
    with pytest.raises(InvalidRequest, match="group 'group' contains the promise approval with the key 'd' twice"):
        submit("d", "d")


@pytest.mark.parametrize(
    "extend",
    [
        lambda call: call.then(approval.task()),
        lambda call: call.then(approval),
        lambda call: call.then(group([negate.task(True), approval.task()])),
        lambda call: call.on_failure(approval.task()),
    ],
)
def test_promise_cannot_wait_for_a_task(extend):
    with pytest.raises(InvalidRequest, match=r"promise approval cannot .*negate"):
        extend(negate.task(True))


def test_key_function_in_a_chain_receives_the_known_arguments():
    @app.task(concurrency_key=lambda url: url, tags=lambda url, method: [url, method])
    def notify(value: bool, url: str, method: str = "POST") -> None: ...

    handle = negate.task(True).then(notify, "example").submit()
    assert sorted(handle.status().tags) == ["POST", "example"]
    for key in (lambda value: str(value), lambda *args: "key"):
        with pytest.raises(InvalidRequest, match="'value' is the result of an earlier task"):
            negate.task(True).then(notify.options(order_key=key), "example").submit()
