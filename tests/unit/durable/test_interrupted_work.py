"""With ``wait_for_cleanup``, the compensation of interrupted work waits one lease period, and no other does."""

import asyncio
from contextlib import suppress

import pytest

from tq import App, Fatal, Retry, group, sleep, step
from tq.testing import cluster, memory_broker

LEASE_S = 30
ONCE = Retry(max_attempts=1)
app = App(runtime="asyncio")
events: list[str] = []


async def work() -> None:
    try:
        await asyncio.sleep(3600)
    finally:
        events.append("stopped")


@app.task
async def undo() -> None:
    events.append("undone")


@app.task
async def nothing() -> None: ...


@step
async def refuse() -> None:
    await asyncio.sleep(5)
    raise Fatal("the name is taken")


child = app.task(name="child", queue="children", retry=ONCE)(work)
compensated = child.options(undo=undo)
create = step(undo=undo)(work)


@app.task(retry=ONCE)
async def failing() -> None:
    await asyncio.sleep(5)
    raise Fatal("the name is taken")


@app.task
async def delegating():
    return child.options(timeout=5).task()


@step(undo=undo)
async def reserve() -> None: ...


async def race(*calls) -> None:
    async def branch(call) -> None:
        await call()

    async with asyncio.TaskGroup() as branches:
        for call in calls:
            branches.create_task(branch(call))


async def time_out_then_fail() -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            await create()
    raise Fatal("too slow")


async def abandon_child() -> None:
    await child.options(undo=undo, timeout=5).asubmit()
    raise Fatal("the name is taken")


async def run(body: str) -> None:
    if body != "unawaited child's timeout":
        await reserve()
    await BODIES[body]()


@app.durable_task(wait_for_cleanup=True)
async def inner(body: str = "") -> None:
    await {"step": step(work), "child": child.task, "sleep": lambda: sleep(3600)}[body]()


@app.task
async def undo_inner(body: str) -> None:
    events.append("undone")


saga = app.durable_task(name="saga", wait_for_cleanup=True, retry=ONCE)(run)
plain_saga = app.durable_task(name="plain_saga", wait_for_cleanup=False, retry=ONCE)(run)

CANCELLED = {
    "step": create,
    "child": compensated.task,
    "child with an idempotency key": compensated.options(idempotency_key="k").task,
    "member of a group": lambda: group([compensated.task()]),
    "member of a nested group": lambda: group([group([compensated.task()])]),
    "first task of a chain": lambda: compensated.task().then(group([nothing.task()])),
    "first task of a chain in a group": lambda: group([compensated.task().then(group([nothing.task()]))]),
    "child's step": lambda: inner.options(undo=undo_inner).task("step"),
    "child's child": lambda: inner.options(undo=undo_inner).task("child"),
}
SELF_ENDING = {
    "sibling in a task group": lambda: race(create, refuse),
    "sibling of a child": lambda: race(compensated.task, refuse),
    "step's timeout": step(undo=undo, timeout=5)(work),
    "event loop's timeout": time_out_then_fail,
    "child's timeout": compensated.options(timeout=5).task,
    "child's deadline": compensated.options(deadline=5).task,
    "timeout of a child's delegate": delegating.options(undo=undo).task,
    "unawaited child's timeout": abandon_child,
}
HARMLESS = {
    "step without undo": step(work),
    "child without undo": child.task,
    "sleeping child": lambda: inner.options(undo=undo_inner).task("sleep"),
    "queued child": compensated.options(queue="unserved").task,
    "child that fails by itself": failing.options(undo=undo).task,
    "step that fails by itself": refuse,
}
BODIES = CANCELLED | SELF_ENDING | HARMLESS


@pytest.fixture
def broker():
    events.clear()
    with memory_broker() as broker, app.use(broker.client):
        yield broker


def start(broker, body, task=saga):
    broker.worker(app, queues=["default", "children"])
    handle = task.submit(body)
    broker.advance(5)
    return handle


def check_waits_one_lease(broker, handle):
    broker.advance(LEASE_S - 1)
    assert "undone" not in events
    broker.advance(3)
    assert "undone" in events
    assert handle.status().ended


@pytest.mark.parametrize("grace", [0, 10])
@pytest.mark.parametrize("body", CANCELLED)
def test_cancellation_interrupts_immediately_and_compensates_later(broker, body, grace):
    handle = start(broker, body)
    handle.cancel(grace=grace)
    broker.advance(0.5)
    assert events == ["stopped"]
    check_waits_one_lease(broker, handle)


@pytest.mark.parametrize("body", SELF_ENDING)
def test_other_interruptions_delay_the_compensation(broker, body):
    handle = start(broker, body)
    broker.advance(0.5)
    assert events == ["stopped"]
    assert broker.client.explain(handle.id).facts["cleanup"] in ("scheduled", "running")
    check_waits_one_lease(broker, handle)


@pytest.mark.parametrize(
    ("task", "body"), [*[(saga, body) for body in HARMLESS], (plain_saga, "step"), (plain_saga, "child")]
)
def test_other_compensations_start_immediately(broker, task, body):
    start(broker, body, task).cancel()
    broker.advance(1)
    assert "undone" in events


def test_child_of_a_killed_worker_is_not_overtaken(broker):
    broker.worker(app, queues=["default"])
    doomed = broker.worker(app, queues=["children"])
    handle = saga.submit("child")
    broker.advance(5)
    doomed.kill()
    handle.cancel(grace=0)
    check_waits_one_lease(broker, handle)


def test_childs_worker_needs_no_access_to_the_sagas_queue(broker):
    broker.worker(app, queues=["default"])
    key = broker.client.create_key("children", "worker", queues=["children"]).key
    broker.worker(app, queues=["children"], api_key=key)
    handle = saga.submit("child")
    broker.advance(5)
    handle.cancel()
    check_waits_one_lease(broker, handle)


@pytest.mark.parametrize("lead_s", [-0.002, 0, 0.002, 1])
@pytest.mark.parametrize("body", ["sibling in a task group", "sibling of a child"])
def test_wait_survives_the_loss_of_the_leader(body, lead_s):
    events.clear()
    with cluster(seed=1) as nodes:
        nodes.use(app)
        nodes.worker(app, queues=["default", "children"])
        handle = saga.submit(body)
        nodes.advance(5 + lead_s)
        nodes.kill(nodes.elect())
        nodes.elect()
        nodes.advance(LEASE_S - 10)
        assert events == ["stopped"]
        nodes.run_until_done()
        assert (handle.status().state, events[-1]) == ("dead", "undone")
