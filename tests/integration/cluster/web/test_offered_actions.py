"""A page shows what the brokers store, and offers only the actions that they accept."""

import html
import json
import re
from urllib.parse import urlencode

import pytest

from tests.integration.cluster.security.endpoints import Shop
from tests.unit.client.celery_payloads import payload as celery_payload
from tq import App, Client, PermissionDenied, group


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


def test_retry_is_offered_until_the_failed_member_is_deleted(shop, queue):
    app = App(shop.broker.address, api_key=shop.key)
    declared = app.task(queue=queue, name="step")(step)
    last = group([declared.task(1), declared.task(2)]).then(declared).submit().id
    app.close()
    with shop.admin.register_worker(["step"], [queue]) as session:
        good, bad = session.claim(2, wait=30)
        session.complete(good, b"null", content_type="application/json")
        session.fail(bad, "broken", permanent=True)
    shop.admin.wait(last, 30)
    members = f"/groups/{shop.admin.get(good.id).group}"
    paths = [f"/workflows/{last}", f"/tasks/{good.id}", f"/tasks/{last}", members]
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
