"""Nothing would undo the retry of a child whose compensation has started."""

import pytest

from tq import App, Fatal, Retry, group
from tq.diagnosis.failures import check_failure_group
from tq.diagnosis.tasks import suggest_next_steps
from tq.errors import InvalidState, TqError
from tq.testing import memory_broker

ONCE = Retry(max_attempts=1)
app = App()
outages: set[str] = set()
accounts: list[str] = []


@app.task(name="create", retry=ONCE)
def create(name: str) -> None:
    if outages:
        raise ConnectionError("the provider is down")
    accounts.append(name)


@app.task
def delete(name: str) -> None: ...


@app.durable_task(retry=ONCE)
def inner(name: str) -> None:
    create.task(name).result()


compensated = create.options(undo=delete)
CHILDREN = {
    "child": compensated.task,
    "keyed child": compensated.options(idempotency_key="k").task,
    "child with an ID": compensated.options(id="5f0e2c34-8a0e-4e6e-9f7b-2f5f2f1e6a10").task,
    "member": lambda name: group([compensated.task(name)]),
    "grandchild": inner.options(undo=delete).task,
}
BODIES = CHILDREN | {
    "without undo": create.task,
    "skipped": lambda name: create.task("first").then(group([compensated.task(name)])),
}


def onboard(body: str, is_final: bool = True) -> None:
    try:
        BODIES[body]("ana").result()
    except TqError as error:
        raise Fatal("no account") if is_final else error from None


saga = app.durable_task(name="saga", wait_for_cleanup=True, retry=ONCE)(onboard)
plain_saga = app.durable_task(name="plain_saga", wait_for_cleanup=False, retry=ONCE)(onboard)


@pytest.fixture
def broker():
    accounts.clear()
    outages.add("provider")
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


def fail(broker, task, *arguments):
    """Run a saga during an outage, and return its ID and that of its dead child."""
    handle = task.submit(*arguments)
    broker.advance(10)
    outages.clear()
    (child,) = broker.client.list(type="create", state="dead").tasks
    return handle.id, child.id


def retry_all(broker):
    job = broker.client.retry_where(state="dead", type="create")
    broker.advance(10)
    return job.done, job.failed


def failure_group(broker):
    broker.advance(10)  # The broker caches the groups.
    return next(each for each in broker.client.failures() if each.type == "create")


def advice(broker, id):
    return " ".join(suggest_next_steps({**broker.client.explain(id).facts, "history": []}))


@pytest.mark.parametrize("body", CHILDREN)
def test_retry_is_rejected_with_the_option(broker, body):
    _saga, child = fail(broker, saga, body)
    with pytest.raises(InvalidState, match="run-again"):
        broker.client.retry(child)


@pytest.mark.parametrize("task", [saga, plain_saga], ids=["option", "no option"])
@pytest.mark.parametrize("body", CHILDREN)
def test_retry_is_neither_suggested_nor_done_in_bulk(broker, body, task):
    id, child = fail(broker, task, body)
    assert "tq retry" not in advice(broker, child)
    assert id.replace("-", "") in broker.client.explain(child).why.replace("-", "")
    assert "tq retry" not in check_failure_group(failure_group(broker), None).problem.command
    assert broker.client.dry_run("retry", state="dead", type="create").count == 0
    assert (retry_all(broker), accounts) == ((0, 1), [])


@pytest.mark.parametrize("body", CHILDREN)
def test_deliberate_retry_works_without_the_option(broker, body):
    _saga, child = fail(broker, plain_saga, body)
    broker.client.retry(child)
    broker.advance(1)
    assert accounts == ["ana"]


@pytest.mark.parametrize(
    "arguments", [(saga, "without undo"), (plain_saga, "child", False)], ids=["no undo", "not yet"]
)
def test_child_that_was_not_compensated_is_retried(broker, arguments):
    _saga, child = fail(broker, *arguments)
    assert "tq retry" in advice(broker, child)
    assert failure_group(broker).compensated == 0
    assert (retry_all(broker), accounts) == ((1, 0), ["ana"])


def test_failures_notice_a_later_compensation(broker):
    id, _child = fail(broker, plain_saga, "child", False)
    assert failure_group(broker).compensated == 0
    broker.client.cancel(id)
    assert failure_group(broker).compensated == 1


def test_retry_of_a_group_skips_a_compensated_member(broker):
    _saga, child = fail(broker, saga, "member")
    id = broker.client.get(child).group
    assert "tq retry" not in advice(broker, id)
    broker.client.retry(id)
    broker.advance(10)
    assert (broker.client.explain(id).facts["state"], accounts) == ("dead", [])


def test_retry_of_a_dependency_leaves_a_compensated_child_skipped(broker):
    _saga, first = fail(broker, saga, "skipped")
    broker.client.retry(first)
    broker.advance(10)
    assert accounts == ["first"]


def test_rule_outlasts_the_saga(broker):
    id, child = fail(broker, saga, "child")
    broker.client.purge_where(type=delete.name)
    broker.client.purge(id)
    with pytest.raises(InvalidState, match="run-again"):
        broker.client.retry(child)
    broker.client.purge(child)
    assert not list(broker.client.list_all())


def test_bulk_retry_of_a_mixed_group_is_suggested_because_it_skips_the_compensated_child(broker):
    create.submit("bob")
    saga.submit("child")
    failures = failure_group(broker)
    assert (failures.dead, failures.compensated) == (2, 1)
    assert "tq retry" in check_failure_group(failures, None).problem.command
