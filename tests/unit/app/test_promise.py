"""Promises: creating, completing and failing them, with types checked on both sides."""

import pickle
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tq import App, Conflict, InvalidRequest, InvalidState, Retry, TaskExpired, TaskFailed
from tq.diagnosis.tasks import suggest_next_steps
from tq.errors import ConfigError
from tq.testing import MemoryBroker, cluster, inline, memory_broker


@dataclass
class Delivery:
    signature: str
    parts: int = 1


app = App()
allowed = app.promise("allowed", bool, queue="support", expires_in=3600)
delivered = app.promise("delivered", Delivery)
ANA = Delivery("ana", 2)


@app.task
def work() -> int:
    return 7


@app.task
def ask() -> bool:
    return allowed.task("May I?").submit().result()


@pytest.fixture(autouse=True)
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.use(app)
        yield broker


def test_promise_is_completed_once() -> None:
    promise_handle = allowed.task("May I?").submit()
    info = promise_handle.status()
    assert (info.state, info.queue, info.payload) == ("waiting", "support", b'{"question":"May I?"}')
    assert info.headers == {"tq-answer": '{"type":"boolean"}'}
    assert promise_handle.complete(True)
    assert not promise_handle.complete(True), "it had this answer already"
    with pytest.raises(Conflict):
        promise_handle.complete(False)
    assert promise_handle.result() is True
    assert allowed.task("May I?").submit() != promise_handle


def test_keyed_promise_can_be_completed_before_or_after_the_wait() -> None:
    assert delivered.complete("order-1", ANA)
    assert delivered.task(key="order-1").submit().result() == ANA
    promise_handle = delivered.task("By whom?", key="order-2").submit()
    assert promise_handle == delivered.handle(key="order-2")
    assert delivered.complete("order-2", ANA)
    assert promise_handle.result() == delivered.handle(key="order-2").result() == ANA
    assert delivered.handle(key="order-1") != delivered.handle(key="order-2")
    assert app.handle(promise_handle.id).result() == ANA


def test_early_value_of_the_wrong_type_is_reported(broker: MemoryBroker) -> None:
    promise_handle = delivered.handle(key="order-3")
    spec = delivered.question("order-3").spec()
    broker.client.complete(spec, b'{"name": "ana"}', content_type="application/json")
    with pytest.raises(InvalidRequest, match=f"delivered {promise_handle.id}: the result: Delivery has no field name"):
        promise_handle.result()


@app.durable_task
def waits_for_the_carrier(order: str) -> str:
    return delivered.task(key=order).result().signature


@pytest.mark.roles(app="operator", reason="retries a task")
def test_early_value_of_the_wrong_type_can_be_replaced(broker: MemoryBroker) -> None:
    broker.client.complete(delivered.question("order-4").spec(), b'{"sig": 1}', content_type="application/json")
    broker.worker(app)
    once = waits_for_the_carrier.options(retry=Retry(max_attempts=1))
    handle, id = once.submit("order-4"), delivered.handle(key="order-4").id
    broker.advance(5)
    broker.client.resolve(handle.id, "skip")
    with pytest.raises(TaskFailed, match=f"`tq purge {id}`"):
        handle.result()
    broker.client.purge(id)
    assert delivered.complete("order-4", ANA)
    handle.retry()
    assert handle.result() == "ana"


def test_unawaited_promise_cannot_be_used_as_a_boolean() -> None:
    with pytest.raises(InvalidState, match=r"allowed.task\(\) as a boolean"):
        bool(allowed.task("May I?"))


@app.durable_task
def waits_for_a_person() -> str:
    return "yes" if allowed.task("May I?").result() else "no"


def test_explain_suggests_how_to_complete_the_promise(broker: MemoryBroker) -> None:
    broker.worker(app)
    handle = waits_for_a_person.submit()
    broker.advance(60)
    (question,) = broker.client.list(type="allowed").tasks
    assert any(f"tq complete {question.id} JSON" in step for step in suggest_next_steps(handle.explain().facts))


def test_failed_promise_raises_task_failed() -> None:
    promise_handle = allowed.task().submit()
    promise_handle.fail("nobody is here")
    with pytest.raises(TaskFailed, match=r"marked as failed\nnobody is here$"):
        promise_handle.result()


def test_pickled_promise_keeps_its_type() -> None:
    promise_handle = pickle.loads(pickle.dumps(delivered.task(key="order-3").submit()))
    assert pickle.loads(pickle.dumps(delivered)) is delivered
    promise_handle.complete(ANA)
    assert promise_handle.result() == ANA


def test_value_of_the_wrong_type_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="must be"):
        allowed.task().submit().complete("yes")  # type: ignore[arg-type]


def test_ordinary_task_cannot_be_completed() -> None:
    with pytest.raises(InvalidState):
        work.submit().complete(7)


def test_promise_expires(broker: MemoryBroker) -> None:
    promise_handle = allowed.task().submit()
    broker.advance(3601)
    assert promise_handle.status().state == "expired"
    assert promise_handle.explain().why.startswith("expired: this promise")
    with pytest.raises(TaskExpired, match="promise was not completed"):
        promise_handle.result()


@pytest.mark.roles(app="operator", reason="retries a task")
def test_retry_reopens_the_promise(broker: MemoryBroker) -> None:
    broker.worker(app)
    handle = waits_for_a_person.submit()
    broker.advance(3700)
    assert handle.status().state == "dead"
    handle.retry()
    broker.run_until_idle()
    (question,) = broker.client.list(type="allowed").tasks
    assert app.handle(question.id).complete(True)
    assert handle.result() == "yes"


def test_duplicate_promise_name_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"'allowed': .* already has this name"):
        app.promise("allowed", bool)
    with pytest.raises(ConfigError, match=r"'allowed': .* already has this name"):
        app.task(name="allowed")(work.function)


def test_misspelled_option_is_rejected() -> None:
    with pytest.raises(TypeError, match="expires_in"):
        app.promise("x", bool, expire_in=1)  # type: ignore[call-arg]


@pytest.mark.parametrize("make", [memory_broker, cluster])
def test_testing_helpers_supply_promise_values(make: Any) -> None:
    with make(answers={allowed: True, delivered: ANA}) as nodes:
        nodes.use(app)
        assert [allowed.task(question).submit().result() for question in "ab"] == [True, True]
        assert delivered.task(key="order-1").submit().result() == ANA


def test_promise_can_be_completed_while_its_task_runs() -> None:
    with inline(app, answers={allowed: True}):
        assert ask.submit().result() is True


def test_key_that_is_not_a_string_is_named_in_the_error() -> None:
    key: Any = 1.5
    for call in (lambda: allowed.task(key=key), lambda: allowed.handle(key=key), lambda: allowed.complete(key, True)):
        with pytest.raises(InvalidRequest) as raised:
            call()
        assert raised.value.detail["field"] == "key"
