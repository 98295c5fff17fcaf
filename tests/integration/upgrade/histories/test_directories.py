"""The tasks that a release left unfinished complete under the current code, and repeat no step and no effect."""

import json
from importlib.util import find_spec

import pytest

from tests.integration.upgrade import released
from tests.integration.upgrade.histories.site import SETTINGS, WAIT_S, archived, resume_broker
from tests.integration.upgrade.stored import FOLDER as STORED
from tests.integration.upgrade.suspended import finish_orders
from tq import InvalidState

JSON = "application/json"
LEASES = {"leases": {"lease_ms": 6000, "heartbeat_ms": 1000}}


def find(client, tag, type=None):
    """Return the oldest task with a tag."""
    return min(client.list(tag=tag, type=type).tasks, key=lambda task: task.id)


def has_waiting_plain_tasks(archive):
    release = released.find(archive.name.partition(".")[0].rpartition("-")[2])
    return release.formats <= released.FOURTEENTH.formats


def wait_for_result(client, task):
    task = client.wait(task.id, WAIT_S)
    assert task.state == "completed", task.error
    return json.loads(task.result or "null")


def wait_for_all(site, client):
    site.until("all tasks have finished", lambda: not client.list(state="live").tasks)


@pytest.mark.parametrize("commit", [release.commit for release in released.RELEASES if release.has_steps])
def test_orders_of_the_stored_directories(sandbox, commit):
    broker = sandbox.broker(SETTINGS, name="n1")
    resume_broker(broker, STORED / f"{commit}.tar.xz")
    finish_orders(sandbox, broker.address, None)


@archived("plain")
def test_plain_tasks_hooks_and_compensations(site, client):
    results = {
        "plain": "Charge(cents=5) 1 go",
        "reordered": "go",
        "parent": "['book'] Refund(reason='late')",
        "queued": "['book'] Charge(cents=5)",
        "coroutine": 7,
        "sleeper": "awake",
        "failing": "recovered",
        "loop": 2,
    }
    assert find(client, "failing").state == "dead"
    client.retry(find(client, "failing").id)
    for name in ("plain", "reordered", "coroutine", "loop", "saga"):
        client.signal(find(client, name, name).id, "go", b'"go"', content_type=JSON)
    site.start_worker("--queues", "default,hooks,later", HAS_RECOVERED="1")
    site.run("opened.complete('k', True)")

    assert {name: wait_for_result(client, find(client, name, name)) for name in results} == results
    wait_for_all(site, client)
    assert [task.type for task in client.list(state="dead").tasks] == ["saga", "saga"]
    assert site.effects() == {
        "plain": ["pay", "decline", "child", "ship"],
        **{f"reordered/{name}": ["ship"] for name in "abc"},
        "parent": ["queued"],
        "queued": ["queued"],
        "coroutine": ["fetch"],
        "sleeper": ["ship", "woke"],
        "failing": ["ship"],
        **{f"loop/{period}": ["pay"] for period in range(3)},
        "saga": ["book", "ship", "released"],
        "undoing": ["book", "ship", "released"],
        "watched": ["ship", "hooked"],
    }


@archived("hooks")
def test_checked_histories_of_plain_tasks_hooks_and_compensations(site, client):
    client.retry(find(client, "retried").id)
    client.signal(find(client, "saga", "saga").id, "go", b'"go"', content_type=JSON)
    site.start_worker("--queues", "default,hooks,later", HAS_RECOVERED="1")
    site.run("opened.complete('k', True)")

    assert wait_for_result(client, find(client, "retried")) == "Charge(cents=5)"
    assert wait_for_result(client, find(client, "queued")) == "['book'] Charge(cents=5)"
    wait_for_all(site, client)
    assert [task.type for task in client.list(state="dead").tasks] == ["saga", "saga"]
    assert site.effects() == {
        "retried": ["pay", "ship"],
        "queued": ["queued"],
        "saga": ["book", "ship", "released"],
        "undoing": ["book", "ship", "released"],
        "watched": ["ship", "hooked"],
    }


@pytest.mark.skipif(not find_spec("pydantic_ai"), reason="Pydantic AI is not installed")
@archived("agents")
def test_agents(site, client):
    effects = ["model0", "look", "picture", "flaky", "model1", "pay", "model2", "reserve", "model3", "notify", "audit"]
    agents = [task for task in client.list(state="waiting").tasks if task.type != "approved"]
    assert len(agents) >= 2
    site.start_worker()
    client.complete(client.list(type="approved").tasks[0].id, b"true", content_type=JSON)
    assert {wait_for_result(client, task) for task in agents} == {"done"}
    assert {id: sorted(each) for id, each in site.effects().items()} == {task.id: sorted(effects) for task in agents}


@archived("errors")
def test_caught_errors(site, client, archive):
    # A plain task of 0.7.0 repeats this step even without an upgrade, because the error's copy has another text.
    repeated = {"container", "containers", "generated"} if released.SEVENTH.commit in archive.name else set()
    tasks = client.list(type="plain").tasks + client.list(type="durable").tasks
    assert len(tasks) == (12 if has_waiting_plain_tasks(archive) else 6)
    site.start_worker()
    site.run("approved.complete('k', True)")
    assert {wait_for_result(client, task) for task in tasks} == {None}
    assert site.effects() == {
        task.id: ["fetch", "report"] + ["report"] * (task.type == "plain" and task.tags[0] in repeated)
        for task in tasks
    }


def check_identified_orders(site, client, archive, **environ):
    before = site.effects()
    assert {*before["orders"]} >= {"batch", "child", "keyed", "member", "signal", "step"}
    assert ("early" in before["orders"]) == has_waiting_plain_tasks(archive)
    keyed = {task.id for task in client.list(tag="keyed").tasks}
    site.start_worker(**environ)
    assert set(site.run("approved.complete('k', True); print(*submit_keyed())", **environ).split()) == keyed
    wait_for_all(site, client)
    assert {task.state for task in client.list_all()} == {"completed"}
    assert site.effects() == before


@archived("exact_identities")
def test_identified_calls(site, client, archive):
    check_identified_orders(site, client, archive)


@archived("identities")
def test_identified_calls_after_a_field_is_added(site, client, archive):
    check_identified_orders(site, client, archive, HAS_NOTE="1")


@archived("inexact")
def test_converted_arguments(site, client):
    site.start_worker()
    site.run("approved.complete('k', True)")
    assert wait_for_result(client, client.list(type="sell").tasks[0]) is None
    assert site.effects() == {"sell": ["call"] * 9}


@archived("sagas", "waiting_sagas")
def test_nested_sagas_keep_the_rule_with_which_they_began(site, client, archive):
    waits = archive.name.startswith("waiting")
    saga = find(client, "suspended", "provision")
    site.start_worker("--queues", "default")
    client.signal(find(client, "suspended", "database").id, "proceed", b"null", content_type=JSON)
    site.until("the saga waits again", lambda: client.explain(saga.id).facts.get("signals"))
    assert client.cancel(saga.id) == ("cancelling" if waits else "cancelled")

    site.start_worker("--queues", "undo")
    wait_for_all(site, client)
    assert {task.state for task in client.list(type="provision").tasks} == {"cancelled"}
    effects = site.effects()
    assert effects["suspended"] == ["+network", "+primary", "+replica", "+server", "-server", "-network"]
    # Without `wait_for_cleanup`, the compensations of the parent and of the child run concurrently.
    order = list if waits else sorted
    assert order(effects["cancelled"]) == order(["+network", "+primary", "-primary", "-network"])


@pytest.mark.parametrize("settings", [SETTINGS | LEASES], ids=["short leases"])
@archived("interrupted_sagas")
def test_interrupted_sagas_are_compensated(site, client):
    site.start_worker("--queues", "default,children")
    wait_for_all(site, client)
    assert [find(client, name).state for name in ("child", "step")] == ["cancelled"] * 2
    assert site.effects() == {name: ["+desk", "+account", "-account", "-desk"] for name in ("child", "step")}


@archived("loops")
def test_loops(site, client):
    dead, replaced = (find(client, name) for name in ("dead", "replaced"))
    assert [task.id for task in client.list(state="dead", unique_key="held").tasks] == [replaced.id]
    assert client.retry_where(state="dead", unique_key="free").done == 1
    ids = [task.id for task in client.list(state="live", type="subscription").tasks if task.id != dead.id]

    def send(value, ids):
        for id in ids:
            client.signal(id, "renew", value, content_type=JSON)

    worker = site.start_worker(RELEASE="typo")
    send(b"true", ids)
    ids.append(dead.id)  # It has already received its signal.
    site.until("the loops have paused", lambda: all(client.get(id).divergence for id in ids))
    assert worker.stop() == 0, worker.tail()
    for id in ids:
        if client.get(id).divergence:  # An automatic try may have come first.
            client.resolve(id, "retry")

    site.start_worker(RELEASE="options")
    site.until("the loops have new options", lambda: {client.get(id).priority for id in ids} == {220})
    send(b"false", ids)
    assert sorted(wait_for_result(client, client.get(id)) for id in ids) == [2, 3, 3]
    assert site.effects() == {"dead": ["1:1000"], "ana": ["1:1000", "2:1000"], "replaced": ["1:1000", "2:1000"]}


@archived("workflows")
def test_workflows(site, client, archive):
    ids = {task.id for task in client.list_all()}
    assert set(site.run("print(*submit_tolerant())").split()) < ids
    (plan,) = client.list(type="plan").tasks
    if released.NINTH.commit in archive.name:  # That release did not record the parts of a workflow.
        with pytest.raises(InvalidState):
            client.cancel_workflow(plan.id)
    site.start_worker("--queues", "steps,default")
    assert wait_for_result(client, plan) == 6
    wait_for_all(site, client)
    assert {task.id: task.state for task in client.list_all()} == dict.fromkeys(ids, "completed")
