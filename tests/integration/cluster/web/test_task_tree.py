"""The web UI leads from a document's tag to its steps, children and hook."""

import re

import pytest

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import ROOT, eventually
from tq import Client
from tq.web.ui.task_tree import FETCHED_MAX

CHILDREN = 1_100


@pytest.fixture(scope="module")
def web(shared_sandbox, shared_broker):
    module = "tests.integration.cluster.web.documents_app"
    shared_sandbox.worker(shared_broker, module, "--queues", "default", path=[ROOT]).start()
    return start_web_server(shared_sandbox, shared_broker)


@pytest.fixture
def client(web):
    with Client(web.brokers) as client:
        yield client


def read_page(web, path):
    response = web.request("GET", f"/{path}")
    assert response.status == 200
    return response.body.decode()


def linked_ids(html):
    return list(dict.fromkeys(re.findall(r'href="/tasks/([0-9a-f-]{36})"', html)))


def read_tree(web, id):
    return read_page(web, f"/tasks/{id}").partition('data-part="tree"')[2].partition("</section>")[0]


def test_document_is_followed_from_its_tag_to_each_failure(web, client):
    id = web.submit("process", "default", payload={"count": CHILDREN}, tags=["document:42"])
    eventually("the task awaits its children", lambda: client.get(id).state == "waiting", web.process)
    location = web.request("GET", "//search?q=document:42").headers["location"]
    assert linked_ids(read_page(web, location)) == [id]

    (last_child,) = client.list(type="embed", limit=1).tasks
    client.cancel(last_child.id)
    tree = read_tree(web, id)
    assert "split" in tree
    assert "embeddings" in tree
    members = re.findall(r'/tasks/([0-9a-f-]{36})">embed<', tree)
    assert members[0] == last_child.id
    assert 1 < len(members) < FETCHED_MAX
    root_cause = web.request("GET", f"/tasks/{id}/explain").json["causes"][-1]
    assert root_cause["facts"]["id"] == client.explain(id).causes[-1].facts["id"] == members[1]

    client.cancel(id)
    eventually("the hook fails", lambda: bool(client.list(type="notify", state="dead").tasks), web.process)
    assert "HTTP 500" in read_tree(web, id)
    assert linked_ids(read_page(web, "/tasks?children=hide&oldest_first=true")) == [id]
    assert linked_ids(read_page(web, "/tasks?children=hide&type=notify")) == []


def test_tree_shows_a_stuck_compensation_and_the_status_of_the_cleanup(web, client):
    id = web.submit("publish", "default", payload={})
    client.wait(id, 60)
    (compensation,) = client.list(type="unpublish").tasks
    for status in ("stuck", "failed"):
        facts, tree = web.request("GET", f"/tasks/{id}/explain").json["facts"], read_tree(web, id)
        assert (facts["cleanup"], facts["cleanup_task"]) == (status, compensation.id)
        assert f"cleanup: {status}" in tree
        assert linked_ids(tree) == [compensation.id]
        client.cancel(compensation.id)


def test_list_of_held_keys_offers_no_bulk_operation(web):
    assert "/bulk/cancel_tasks" in read_page(web, "/tasks?state=live")
    assert "/bulk/" not in read_page(web, "/tasks?state=live&unique_key=held")
