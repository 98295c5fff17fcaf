"""A page shows what the brokers store, and offers only the actions that they accept."""

import html
import json
import re
from urllib.parse import urlencode

import pytest

from tests.integration.cluster.security.endpoints import Shop
from tests.unit.client.celery_payloads import payload as celery_payload
from tq import App, Client, PermissionDenied, group
from tq.model.enums import Feature


@pytest.fixture(scope="module")
def shop(shared_sandbox):
    shop = Shop(shared_sandbox)
    with shop.admin:
        yield shop


def open_page(shop, path, key=None):
    response = shop.web.request("GET", f"/{path}", Authorization=f"Bearer {key or shop.key}")
    assert response.status == 200
    return html.unescape(response.body.decode())


def list_actions(page):
    return set(re.findall(r'action="/do/(\w+)', page))


@pytest.mark.parametrize("option", ["unique", "order_key", "idempotency_key", "concurrency_key", "fair_key"])
def test_task_page_shows_a_key(shop, queue, option):
    id = shop.admin.submit("t", queue=queue, **{option: f"key of {option}"}).id
    assert f"key of {option}" in open_page(shop, f"/tasks/{id}")


@pytest.mark.parametrize(("role", "may_edit"), [("app", False), ("operator", True)])
def test_only_an_operator_can_change_arguments(shop, queue, role, may_edit):
    key = shop.admin.create_key(queue, role).key
    id = shop.admin.submit("t", b"{}", queue=queue, content_type="application/json").id
    assert ("/edit/" in open_page(shop, f"/tasks/{id}", key)) == may_edit
    shown = re.search(r'name="shown" value="(\w+)', open_page(shop, f"/tasks/{id}"))[1]
    form = urlencode({"shown": shown, "payload": '{"n": 1}'}).encode()
    shop.web.request("POST", f"//edit/{id}", body=form, Authorization=f"Bearer {key}")
    assert (shop.admin.get(id).payload != b"{}") == may_edit


def test_celery_task_keeps_its_identity_when_its_arguments_change(shop, queue):
    message = celery_payload((20, 22), retries=1)
    id = shop.admin.submit("shop.add", message, queue=queue, content_type="application/json").id
    before = shop.admin.get(id).celery
    shown = re.search(r'name="shown" value="(\w+)', open_page(shop, f"/tasks/{id}"))[1]
    form = urlencode({"shown": shown, "payload": '{"args": [5], "kwargs": {"y": 6}}'}).encode()
    shop.web.request("POST", f"//edit/{id}", body=form, Authorization=f"Bearer {shop.key}")
    task = shop.admin.get(id)
    assert (task.celery.id, task.celery.retries, task.celery.arguments) == (before.id, 1, "5, y=6")
    assert json.loads(json.loads(task.payload)["body"]) == [[5], {"y": 6}, json.loads(json.loads(message)["body"])[2]]


def step(value=None):
    pass


@pytest.mark.parametrize("kind", ["group", "chain"])
def test_retry_is_offered_until_the_failed_task_is_deleted(shop, queue, kind):
    app = App(shop.broker.address, api_key=shop.key)
    declared = app.task(queue=queue, name="step")(step)
    first = group([declared.task(1), declared.task(2)]) if kind == "group" else declared.task(1).then(declared)
    last = first.then(declared).submit().id
    app.close()
    with shop.admin.register_worker(["step", *Feature], [queue]) as session:
        (good,) = session.claim(1, wait=30)
        session.complete(good, b"null", content_type="application/json")
        (bad,) = session.claim(1, wait=30)
        session.fail(bad, "broken", permanent=True)
    shop.admin.wait(last, 30)
    paths = [f"/workflows/{last}", f"/tasks/{good.id}", f"/tasks/{last}"]
    paths += [f"/groups/{shop.admin.get(good.id).group}"] if kind == "group" else []
    assert all("retry_workflow" in list_actions(open_page(shop, path)) for path in paths)
    shop.admin.purge(bad.id)
    for path in paths:
        assert not list_actions(open_page(shop, path)) & {"retry_workflow", "retry_task"}, path


def test_restricted_key_gets_no_false_view_of_a_shared_worker(shop, queue):
    key = shop.admin.create_key(queue, "operator", queues=[queue]).key
    with shop.admin.register_worker(["t"], [queue, "other"], name=queue, info={"slots": 4}):
        assert ("0/4" in (page := open_page(shop, "/workers")), list_actions(page)) == (True, {"drain_worker"})
        assert ("0/4" in (page := open_page(shop, "/workers", key)), list_actions(page)) == (False, set())
        with Client(shop.broker.address, api_key=key) as restricted, pytest.raises(PermissionDenied):
            restricted.drain_worker(queue)


@pytest.mark.parametrize(("role", "links"), [("worker", set()), ("viewer", {"/tasks"}), ("admin", {"/tasks", "/keys"})])
def test_error_page_links_only_to_permitted_pages(shop, queue, role, links):
    key = shop.admin.create_key(queue, role).key
    response = shop.web.request("GET", f"//tasks/{'0' * 32}", Authorization=f"Bearer {key}")
    assert response.status in (403, 404)
    assert set(re.findall('href="(/tasks|/keys)"', response.body.decode())) == links
