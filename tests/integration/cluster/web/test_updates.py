"""Updating a queued task through the CLI, the HTTP API and the web UI."""

import json
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from tests.integration.cluster.processes import tq_within
from tests.integration.cluster.security.endpoints import Shop
from tests.integration.cluster.web.browser import launch_browser

NEXT_JULY = datetime(datetime.now(UTC).year + 1, 7, 1, 7, tzinfo=UTC)


@pytest.fixture(scope="module")
def shop(shared_sandbox):
    return Shop(shared_sandbox)


def run(shop, *arguments):
    return tq_within("update", *arguments, brokers=shop.broker.address, TQ_API_KEY=shop.key)


def post(shop, path, document, **headers):
    return shop.web.request("POST", path, document, Authorization=f"Bearer {shop.key}", **headers)


def describe(shop, id):
    task = shop.admin.get(id)
    return task.state, task.due_at, task.priority


def test_cli(shop):
    id = shop.admin.submit("t", unique="cli").id
    result = run(shop, "--unique", "cli", "--not-before", NEXT_JULY.isoformat(), "--priority", "9", "-o", "json")
    assert json.loads(result.stdout) == {"unique": "cli", "state": "scheduled"}
    for arguments in ([], ["--delay", "0", "--not-before", "1h"], ["--delay", "0", "--priority", "urgent"]):
        assert run(shop, id, *arguments).returncode == 2
    assert describe(shop, id) == ("scheduled", NEXT_JULY.timestamp(), 9)
    assert run(shop, id, "--delay", "0").returncode == 0
    assert shop.admin.get(id).state == "pending"
    shop.admin.cancel(id)
    assert run(shop, id, "--delay", "0").returncode == 1


def test_cli_replaces_a_payload_only_with_valid_arguments(shop):
    id = shop.admin.submit("m.f", b"{}", content_type="application/json").id
    for payload, code, stored in ("{n: 1}", 2, b"{}"), ("[1]", 2, b"{}"), ("", 2, b"{}"), ('{"n": 1}', 0, b'{"n": 1}'):
        assert run(shop, id, "--payload", payload).returncode == code
        assert shop.admin.get(id).payload == stored


@pytest.mark.parametrize(("content_type", "unique", "code"), [("application/json+aesgcm", None, 2), (None, "kept", 1)])
def test_cli_keeps_an_encoded_payload_and_one_that_has_a_key(shop, content_type, unique, code):
    id = shop.admin.submit("m.f", b"{}", content_type=content_type or "application/json", unique=unique).id
    assert run(shop, id, "--payload", '{"n": 1}').returncode == code
    assert shop.admin.get(id).payload == b"{}"


def test_cli_cancels_by_key_only_in_the_queues_of_an_app_key(shop):
    key = shop.admin.create_key("cancelling", "app", queues=["mine"]).key
    ids = [shop.admin.submit("t", queue=queue, unique=f"in {queue}").id for queue in ("mine", "other")]
    for arguments, code, state in (
        (["--queue", "mine", "--yes"], 2, "pending"),
        (["in mine", "in other"], 1, "pending"),
        (["in mine", "--dry-run"], 0, "pending"),
        (["in mine", "--wait", "30s"], 0, "cancelled"),
    ):
        result = tq_within("cancel", "--unique", *arguments, brokers=shop.broker.address, TQ_API_KEY=key)
        assert (result.returncode, [shop.admin.get(id).state for id in ids]) == (code, [state, "pending"])


def test_repeated_http_request_applies_once(shop):
    id = shop.admin.submit("t", unique="http").id
    first = post(shop, f"/tasks/{id}/update", {"priority": 1}, Idempotency_Key="k")
    assert first.json == {"id": id, "state": "pending"}
    document = {"unique": "http", "not_before": NEXT_JULY.timestamp(), "priority": 2}
    assert post(shop, "/tasks/update", document).json == {"unique": "http", "state": "scheduled"}
    assert post(shop, f"/tasks/{id}/update", {"priority": 1}, Idempotency_Key="k").json == first.json
    assert describe(shop, id) == ("scheduled", NEXT_JULY.timestamp(), 2)


def test_only_an_operators_update_is_audited(shop):
    id = shop.admin.submit("t").id
    for role in ("app", "operator"):
        key = shop.admin.create_key(f"updating-{role}", role).key
        assert (
            shop.web.request("POST", f"/tasks/{id}/update", {"delay": 9}, Authorization=f"Bearer {key}").status == 200
        )
    keys = {entry.by for entry in shop.admin.audit() if entry.what == "tasks.update"}
    assert keys & {"updating-app", "updating-operator"} == {"updating-operator"}


@pytest.mark.parametrize(("has_script", "time"), [(True, "09:00"), (False, "07:00")], ids=["local time", "UTC"])
def test_form_and_button_in_a_browser(shop, has_script, time):
    id = shop.admin.submit("t").id
    with launch_browser() as browser:
        page = browser.new_page(
            timezone_id="Europe/Berlin",
            java_script_enabled=has_script,
            extra_http_headers={"Authorization": f"Bearer {shop.key}"},
        )
        page.goto(f"http://127.0.0.1:{shop.web.port}/tasks/{id}")
        run_now = page.get_by_role("button", name="Run now")
        expect(run_now).to_have_count(0)
        for field, value in (("due", f"{NEXT_JULY.date()}T{time}"), ("priority", "0")):
            page.click(".update summary")
            page.fill(f"[name={field}]", value)
            with page.expect_navigation():
                page.click(".update button")
        assert describe(shop, id) == ("scheduled", NEXT_JULY.timestamp(), 0)
        with page.expect_navigation():
            run_now.click()
    assert shop.admin.get(id).state == "pending"
