"""Pages that stay open in a browser while the cluster, or another operator, changes what they show."""

import re
from uuid import uuid4

import pytest
from playwright.sync_api import expect

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import find_free_ports, start_all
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


@pytest.mark.parametrize("other_edit", ["", "3"], ids=["idle form", "edited form"])
def test_field_that_was_typed_in_and_restored_is_no_edit(page, client, queue, other_edit):
    client.set_queue(queue, finished_keep=7 * 86_400)
    page.goto(f"/queues/{queue}")
    for key in ("End", "0", "Backspace"):
        page.press("[name=finished_keep]", key)
    page.fill("[name=max_length]", other_edit)
    page.locator("h1").click()
    client.set_queue(queue, finished_keep=30 * 86_400)
    expect(page.locator("[name=finished_keep]")).to_have_value("30d", timeout=WAIT_MS)
    page.fill("[name=concurrency]", "4")
    page.get_by_role("button", name="Save").click()
    expect(page.locator(".said:not(.bad)")).to_be_visible(timeout=WAIT_MS)
    assert (settings_of(client, queue).concurrency, settings_of(client, queue).finished_keep) == (4, 30 * 86_400)


def test_table_under_the_pointer_says_that_its_rows_are_held(page, client, queue):
    ids = [client.submit("job", queue=queue).id for _ in range(3)]
    page.goto(f"/tasks?queue={queue}&state=pending")
    page.locator(f"[data-key='{ids[0]}']").hover()
    client.cancel(ids[1])
    new = client.submit("job", queue=queue).id
    expect(page.locator(".gone")).to_have_attribute("data-key", ids[1], timeout=WAIT_MS)
    expect(page.locator("#held")).to_be_visible()
    expect(page.locator(".seen")).to_contain_text("held")
    page.locator("h1").hover()
    expect(page.locator(f"[data-key='{new}']")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator(".gone, #held:visible")).to_have_count(0)


def test_typed_text_survives_a_question_a_reload_and_the_start_of_the_task(page, client, queue):
    id = client.submit("job", b"1", queue=queue, content_type="application/json", delay=3_600).id
    page.goto(f"/tasks/{id}")
    for section, field, text in (".edit", "textarea", "22"), (".update", "[name=due]", "2020-01-01T00:00"):
        page.locator(f"{section} summary").click()
        page.fill(f"{section} {field}", text)
    page.get_by_role("button", name="Update").click()
    page.get_by_role("link", name="Back").click()
    expect(page.locator("[name=due]")).to_have_value("2020-01-01T00:00")
    page.reload()
    page.get_by_role("button", name="Update").click()
    page.get_by_role("button", name="Update and run now").click()
    expect(page.locator("[name=due]")).to_have_value("")
    with client.register_worker(["job"], [queue]) as session:
        session.claim(1, wait=30)
        expect(page.locator(".edit .withdrawn")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator(".edit textarea")).to_have_value("22")


def test_draft_for_one_key_is_not_restored_for_the_whole_limit(page, client, queue):
    client.set_limit(queue, concurrency=5)
    page.goto(f"/limits/{queue}?key=acme")
    page.get_by_label("New value").fill("1")
    page.reload()
    expect(page.get_by_label("New value")).to_have_value("1")
    page.goto(f"/limits/{queue}")
    expect(page.get_by_label("New value")).to_have_value("")


def test_page_that_recovers_from_an_error_restores_its_draft_only_until_it_is_saved(page, client, queue):
    page.goto(f"/queues/{queue}")
    page.fill("[name=concurrency]", "7")
    error = page.request.get(f"/tasks/{uuid4()}").text()
    page.route("**/queues/*", lambda route: route.fulfill(status=503, body=error, content_type="text/html"), times=1)
    page.reload()
    expect(page.locator("[name=concurrency]")).to_have_value("7", timeout=WAIT_MS)
    page.fill("[name=concurrency]", "9")
    page.get_by_role("button", name="Save").click()
    expect(page.locator(".said:not(.bad)")).to_be_visible(timeout=WAIT_MS)
    page.wait_for_load_state()
    expect(page.locator("[name=concurrency]")).to_have_value("9")


def test_reason_of_a_refused_pause_does_not_return(page, client, queue):
    page.goto(f"/queues/{queue}")
    page.fill("[name=reason]", "mine")
    client.pause(queue, "maintenance")
    page.locator("[name=reason]").evaluate("field => field.form.requestSubmit()")
    expect(page.locator(".said.bad pre")).to_have_text("mine", timeout=WAIT_MS)
    with page.expect_navigation():
        page.get_by_role("button", name="Resume").click()
    expect(page.locator("[name=reason]")).to_have_value("")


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


@pytest.mark.parametrize("text", ["2", "2,"], ids=["valid", "invalid"])
def test_arguments_are_not_saved_over_another_operators_edit(page, client, queue, text):
    id = client.submit("job", b"1", queue=queue, content_type="application/json").id
    page.goto(f"/tasks/{id}")
    page.locator(".edit summary").click()
    page.fill(".edit textarea", text)
    client.update(id, payload=b"33")
    expect(page.locator("[data-part=data] pre")).to_have_text("33", timeout=WAIT_MS)
    page.get_by_role("button", name="Save arguments").click()
    expect(page.locator(".said.bad")).to_contain_text("someone else", timeout=WAIT_MS)
    expect(page.locator(".edit textarea")).to_have_value(text)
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
    with Client(survivor.address) as client:
        id = client.submit("job").id
    task_page = browser.new_page()
    task_page.goto(page.url.replace("/cluster", f"/tasks/{id}"))
    expect(page.locator("h1")).to_contain_text("Healthy", timeout=WAIT_MS)
    leader.kill()
    expect(page.locator("h1")).to_contain_text("Degraded", timeout=WAIT_MS)
    with Client(survivor.address) as client:
        client.cancel(id)
    expect(task_page.locator(".why.cancelled")).to_be_visible(timeout=WAIT_MS)
    expect(task_page.get_by_role("button", name="Retry")).to_be_visible(timeout=WAIT_MS)
    expect(task_page.locator(".outage")).to_have_count(0)
    other.kill()
    expect(page.locator("h1")).to_contain_text(re.compile("unavailable", re.IGNORECASE), timeout=WAIT_MS)
    expect(task_page.locator(".outage")).to_contain_text("no quorum", timeout=WAIT_MS)
    expect(task_page.get_by_role("button", name="Retry")).to_be_hidden()
    page.close()
    task_page.close()


def test_page_whose_node_is_killed_withdraws_its_verdict(browser, sandbox):
    nodes = sandbox.brokers(3, {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}})
    urls = {}
    for node, port in zip(nodes, find_free_ports(3), strict=True):
        config = sandbox.folder / f"{node.name}.toml"
        config.write_text(config.read_text().replace('listen = ""', f'listen = "127.0.0.1:{port}"'))
        urls[node] = f"http://127.0.0.1:{port}"
    start_all(nodes)
    leader = wait_for_leader(nodes)
    page = browser.new_page()
    page.goto(f"{urls.pop(leader)}/cluster", timeout=WAIT_MS)
    expect(page.locator("h1")).to_contain_text("Healthy", timeout=WAIT_MS)
    leader.kill()
    expect(page.locator("#unreachable")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator("h1:visible, main button:visible")).to_have_count(0)
    assert {link.get_attribute("href") for link in page.locator("#unreachable a").all()} == set(urls.values())
    leader.start_ready()
    page.evaluate("refresh()")
    expect(page.locator("h1")).to_be_visible(timeout=WAIT_MS)
    expect(page.locator("#unreachable")).to_be_hidden()
    page.close()
