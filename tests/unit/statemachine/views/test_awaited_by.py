"""Links from a child task or promise to the durable tasks that await it, and how the CLI follows them."""

import json

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import App, group
from tq.testing import memory_broker

app = App()
approval = app.promise("approval", int)


@app.task(queue="unserved")
def leaf(number: int) -> int:
    return number


@app.durable_task
async def parent(kind: str, number: int = 0) -> None:
    match kind:
        case "task":
            await leaf.task(1)
        case "submitted":
            await leaf.asubmit(1)
        case "group":
            await group([group([leaf.task(1)])])
        case "promise":
            await approval.task()
        case "keyed promise":
            await approval.task(key="shared")
        case "grandchild":
            await parent.task("task")


@pytest.fixture
def broker():
    with memory_broker() as broker, app.use(broker.client):
        broker.run(app, queues=["default"])
        yield broker


def start(broker, *arguments):
    handle = parent.submit(*arguments)
    broker.advance(5)
    return handle.id


def find(broker, *types):
    (task,) = [task for task in broker.client.list_all() if task.type in types]
    return broker.client.get(task.id)


@pytest.mark.parametrize("kind", ["task", "submitted", "group", "promise", "keyed promise"])
def test_child_links_to_its_parent(broker, kind):
    id = start(broker, kind)
    child = find(broker, leaf.name, "approval")
    assert child.awaited_by == (id,)
    assert broker.client.explain(child.id).facts["awaited_by"] == [id]
    assert broker.client.get(id).awaited_by == ()
    if child.group:
        assert broker.client.get(child.group).awaited_by == (id,)


def test_ordinary_dependent_is_not_listed(broker):
    assert broker.client.get(leaf.task(1).then(leaf).submit().steps[0].id).awaited_by == ()


def test_list_is_limited_to_20(broker):
    ids = {handle.id for handle in parent.submit_many([("keyed promise", number) for number in range(21)])}
    broker.advance(5)
    listed = find(broker, "approval").awaited_by
    assert len(set(listed) & ids) == len(listed) == 20


def test_purged_parent_is_not_listed(broker):
    id = start(broker, "submitted")
    broker.client.purge(id)
    assert find(broker, leaf.name).awaited_by == ()


def explain(broker, id, *options):
    client = FakeClient()
    client.explain, client.workers = broker.client.explain, broker.client.workers
    return run(client, "explain", id, *options).stdout


def causes(broker, id):
    return [row["id"] for row in json.loads(explain(broker, id, "-o", "json"))["causes"]]


def test_explain_follows_a_wait_down_and_a_cancellation_up(broker):
    top = start(broker, "grandchild")
    bottom = find(broker, leaf.name)
    (middle,) = bottom.awaited_by
    assert causes(broker, top) == [middle, bottom.id]
    assert causes(broker, bottom.id) == []
    shown = explain(broker, top)
    assert bottom.id in shown
    assert "tq workers" in shown  # The advice is for the task that no worker serves.
    assert middle in explain(broker, bottom.id)
    broker.client.cancel(top)
    broker.advance(5)
    assert causes(broker, bottom.id) == [middle, top]
    assert "before it started" not in broker.client.explain(top).why


def test_explain_does_not_blame_the_parent_for_a_direct_cancellation(broker):
    id = start(broker, "promise")
    promise = find(broker, "approval").id
    broker.client.cancel(promise)
    broker.advance(24 * 3600)
    assert broker.client.get(id).ended
    assert causes(broker, promise) == []


def test_status_shows_the_parent(broker):
    id = start(broker, "task")
    child = find(broker, leaf.name)
    assert id in run(FakeClient(get=child), "status", child.id).stdout
