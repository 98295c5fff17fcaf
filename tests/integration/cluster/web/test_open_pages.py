"""Pages that stay open in a browser while the cluster, or another operator, changes what they show."""

import re

import pytest
from playwright.sync_api import expect

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import start_all
from tests.integration.cluster.replication.leadership import wait_for_leader
from tests.integration.cluster.web.browser import launch_browser
from tq import Client

WAIT_MS = 60_000


@pytest.fixture(scope="module")
def browser():
    with launch_browser() as browser:
        yield browser


@pytest.fixture(scope="module")
def web(shared_sandbox, shared_broker):
    return start_web_server(shared_sandbox, shared_broker)


@pytest.fixture
def page(browser, web):
    page, errors = browser.new_page(base_url=f"http://{web.address}"), []
    page.on("pageerror", errors.append)
    yield page
    page.close()
    assert errors == []


@pytest.fixture
def client(web):
    with Client(web.brokers) as client:
        yield client


def settings_of(client, queue):
    return next(info.settings for info in client.queues() if info.name == queue)


def test_edited_form_survives_refreshes_and_saves_only_its_edits(page, client, queue):
    client.submit("job", queue=queue)
    page.goto(f"/queues/{queue}")
    page.fill("[name=concurrency]", " 1,000 ")
    page.fill("[name=dead_keep]", "7d")
    client.set_queue(queue, max_length=500)
    client.pause(queue, "maintenance")
    expect(page.get_by_role("button", name="Resume")).to_be_visible(timeout=WAIT_MS)
    page.get_by_role("button", name="Save").click()
    expect(page.locator(".said:not(.bad)")).to_be_visible(timeout=WAIT_MS)
    settings = settings_of(client, queue)
    assert (settings.concurrency, settings.dead_keep, settings.max_length) == (1_000, 7 * 86_400, 500)


def test_untouched_form_shows_another_operators_change(page, client, queue):
    client.set_queue(queue, max_length=5)
    page.goto(f"/queues/{queue}")
    client.set_queue(queue, max_length=500)
    expect(page.locator("[name=max_length]")).to_have_value("500", timeout=WAIT_MS)


def test_rejected_form_keeps_its_input(page, client, queue):
    client.submit("job", queue=queue)
    page.goto(f"/queues/{queue}")
    page.fill("[name=concurrency]", "3")
    page.fill("[name=finished_keep]", "a while")
    page.get_by_role("button", name="Save").click()
    expect(page.locator(".said.bad")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator("[name=concurrency]")).to_have_value("3")
    expect(page.locator("[name=finished_keep]")).to_have_value("a while")
    assert settings_of(client, queue).concurrency is None


def test_pause_keeps_another_operators_reason(browser, web, client, queue):
    client.submit("job", queue=queue)
    page = browser.new_page(base_url=f"http://{web.address}", java_script_enabled=False)
    page.route("**/queues/*", lambda route: route.fulfill(response=(got := route.fetch()), body=without_refresh(got)))
    page.goto(f"/queues/{queue}")
    client.pause(queue, "maintenance")
    page.get_by_role("button", name="Pause").click()
    expect(page.locator(".said.bad")).to_be_visible(timeout=WAIT_MS)
    page.close()
    assert settings_of(client, queue).paused.reason == "maintenance"


def without_refresh(response):
    return response.text().replace('http-equiv="refresh"', "")


def test_editor_stays_open_when_the_task_finishes(page, client, queue):
    id = client.submit("job", b'{"n": 1}', queue=queue, content_type="application/json").id
    page.goto(f"/tasks/{id}")
    page.locator(".again summary").click()
    page.fill("#again", '{"n": 2}')
    page.locator("h1").click()
    with client.register_worker(["job"], [queue]) as session:
        session.fail(*session.claim(1, wait=30), "broken", permanent=True)
    expect(page.locator(".why.dead")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator("#again")).to_be_visible()
    expect(page.locator("#again")).to_have_value('{"n": 2}')


def test_arguments_are_not_saved_over_another_operators_edit(page, client, queue):
    id = client.submit("job", b"1", queue=queue, content_type="application/json").id
    page.goto(f"/tasks/{id}")
    page.locator(".edit summary").click()
    page.fill(".edit textarea", "2")
    client.update(id, payload=b"33")
    expect(page.locator("[data-part=data] pre")).to_have_text("33", timeout=WAIT_MS)
    page.get_by_role("button", name="Save arguments").click()
    expect(page.locator(".said.bad")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator(".edit textarea")).to_have_value("2")
    assert client.get(id).payload == b"33"


def test_rerun_is_listed_above_older_tasks_and_links_to_its_original(page, client, queue):
    client.cancel(id := client.submit("job", b"1", queue=queue, content_type="application/json").id)
    page.goto(f"/tasks/{id}")
    page.locator(".again summary").click()
    page.fill("#again", "2")
    later = client.submit("job", queue=queue).id
    page.wait_for_function("id => document.querySelector('.again [name=once]').value.slice(0, 13) > id", arg=later)
    page.get_by_role("button", name="Submit").click()
    expect(page.locator(f".facts a[href='/tasks/{id}']")).to_be_visible(timeout=WAIT_MS)
    assert [task.payload for task in map(client.get, (task.id for task in client.list(queue=queue).tasks))] == [
        b"2",
        b"",
        b"1",
    ]


def test_bulk_preview_leads_back_to_the_same_tasks(page, client, queue):
    client.cancel(client.submit("job", queue=queue).id)
    page.goto(f"/tasks?queue={queue}%20&within=600")
    for _ in range(2):
        page.get_by_role("link", name="Delete matching").click()
        expect(page.locator("[name=created_since]")).to_have_count(1)
        page.locator("main a[href^='/tasks?']").click()


def test_job_without_a_queue_has_a_page(page, client, queue):
    client.submit(queue)
    job = client.cancel_where(type=queue)
    assert page.goto(f"/jobs/{job.operation}").status == 200


def test_cluster_page_follows_a_failover_and_the_loss_of_quorum(browser, sandbox):
    nodes = sandbox.brokers(3, {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}})
    start_all(nodes)
    leader = wait_for_leader(nodes)
    survivor, other = [node for node in nodes if node is not leader]
    page = browser.new_page(base_url=f"http://{start_web_server(sandbox, survivor).address}")
    page.goto("/cluster")
    expect(page.locator("h1")).to_contain_text("Healthy", timeout=WAIT_MS)
    leader.kill()
    expect(page.locator("h1")).to_contain_text("Degraded", timeout=WAIT_MS)
    other.kill()
    expect(page.locator("h1")).to_contain_text(re.compile("unavailable", re.IGNORECASE), timeout=WAIT_MS)
    page.close()
