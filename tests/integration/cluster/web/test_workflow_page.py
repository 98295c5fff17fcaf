"""The page of a whole workflow, and the pages that lead from it to a fix, in a real browser."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest
from playwright.sync_api import Page, expect

from tests.integration.cluster.embedded.queues import until
from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import ROOT, Broker, Sandbox
from tests.integration.cluster.web import report_tasks
from tests.integration.cluster.web.browser import launch_browser
from tests.integration.cluster.web.report_tasks import app, fetch, idle, merge, prepare
from tq import AsyncClient, group
from tq.web.ui import task_graph


@pytest.fixture(scope="module")
def page(shared_sandbox: Sandbox, shared_broker: Broker) -> Iterator[Page]:
    shared_sandbox.worker(shared_broker, report_tasks.__name__, "--queues", "default", path=[ROOT]).start()
    web = start_web_server(shared_sandbox, shared_broker)
    with pytest.MonkeyPatch.context() as patch, launch_browser() as browser:
        patch.setenv("TQ_BROKERS", shared_broker.address)
        page = browser.new_page(base_url=f"http://{web.address}", permissions=["clipboard-read"])
        page.on("dialog", lambda dialog: dialog.accept())
        yield page
        app.close()


def run(workflow: Any) -> str:
    return app.client.wait(workflow.submit().id, 60).id


def read_columns(page: Page) -> list[int]:
    """Return the number of nodes in each of the graph's columns."""
    lefts = page.locator(".node").evaluate_all("all => all.map(node => node.getBBox().x)")
    return [lefts.count(left) for left in sorted(set(lefts))]


def read_gaps(page: Page) -> Any:
    return page.locator("main .notice").evaluate_all("all => all.map(notice => notice.dataset.key)")


@pytest.mark.parametrize("node", [None, ".cause", ".skipped"])
def test_highlighted_action_resumes_a_nested_workflow(page: Page, tmp_path: Path, node: str | None) -> None:
    file = tmp_path / "rows"
    id = run(prepare.task(str(file)).then(merge))
    page.goto(f"/workflows/{id}")
    assert (read_columns(page), read_gaps(page)) == ([1, 2, 3, 1, 1], [])
    assert f"fetch(file='{file}')" in page.inner_text(".first-cause h2")
    assert "the file is missing" in page.inner_text(".first-cause")
    if node:
        page.locator(f".node{node}").last.click()
        page.locator(".part-of").click()
        page.locator(".id", has_text=id).first.wait_for()
        page.go_back()
        assert not re.search("[0-9a-f]{12}", page.inner_text(".why"))
    file.touch()
    page.locator("button.main").click()
    page.locator(".said:not(.bad)").wait_for()
    assert app.client.wait(id, 60).state == "completed"
    page.goto(f"/workflows/{id}")
    assert [page.locator(part).count() for part in (".node.completed", ".first-cause", "button.main")] == [8, 0, 0]


@pytest.mark.parametrize("task", [fetch, report_tasks.split, prepare], ids=lambda task: task.name)
@pytest.mark.parametrize("path", ["/bulk/retry_tasks?state=dead&id_prefix=", "/selected/retry?id="])
def test_confirmed_retry_resumes_a_nested_workflow(page: Page, tmp_path: Path, path: str, task: Any) -> None:
    file = tmp_path / "rows"
    id = run(prepare.task(str(file)).then(merge))
    page.goto(path + app.client.list(state="dead", type=task.name).tasks[0].id)
    file.touch()
    page.locator("button.main").click()
    page.locator(".said:not(.bad)").wait_for()
    assert app.client.wait(id, 60).state == "completed"


def test_tolerated_failure_is_not_the_cause(page: Page) -> None:
    tolerant = group([fetch.task("/tolerated")], failed="skip").then(merge)
    page.goto(f"/workflows/{run(group([tolerant, fetch.task('/fatal')]).then(merge))}")
    assert "/fatal" in page.inner_text(".first-cause")
    assert "/tolerated" in page.inner_text("[data-part=failures]")


@pytest.mark.parametrize(("size", "node_count", "gaps"), [(199, 200, []), (200, 2, ["large"])])
def test_group_collapses_beyond_the_limit(page: Page, size: int, node_count: int, gaps: list[str]) -> None:
    page.goto(f"/workflows/{group(idle.task(n) for n in range(size)).then(idle).submit().id}")
    assert (page.locator(".node").count(), read_gaps(page)) == (node_count, gaps)
    details = {"200 pending"} if gaps else {f"value={n}" for n in range(size)}
    assert set(page.locator(".node small").all_text_contents()) == {"", *details}


def test_pages_name_the_queue_in_which_a_returned_workflow_needs_room(page: Page) -> None:
    app.client.set_queue("narrow", max_length=1500)
    handle = report_tasks.fan_out.submit(2000, "narrow")
    until(lambda: "narrow" in handle.explain().why)
    page.goto(f"/tasks/{handle.id}")
    assert "narrow" in page.inner_text(".why")
    page.goto(f"/workflows/{handle.id}")
    assert "narrow" in page.inner_text(".first-cause")
    handle.cancel()


@pytest.mark.usefixtures("page")
def test_groups_stay_collapsed_when_the_calls_are_used_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_graph, "CALLS_MAX", 3)
    id = group(group([idle.task(1), idle.task(2)]) for _ in range(5)).submit().id

    async def draw() -> dict[str, Any]:
        async with AsyncClient() as client:
            graph = task_graph.TaskGraph(client)
            await graph.add_steps([await client.get(id)])
            await graph.expand()
            return await graph.draw(0)

    with anyio.from_thread.start_blocking_portal() as portal:  # The browser's event loop occupies this thread.
        drawing = portal.call(draw)
    assert (sum(task.members is not None for task in drawing["tasks"]), drawing["gaps"]) == (3, {"large"})


@pytest.mark.parametrize(("position", "gap"), [(0, "purged"), (2, "last-step")])
def test_deleted_step_is_reported(page: Page, position: int, gap: str) -> None:
    steps = app.client.workflow(run(merge.task().then(merge).then(merge))).steps
    app.client.purge(steps[position].id)
    page.goto(f"/workflows/{steps[1].id}")
    assert (read_columns(page), read_gaps(page)) == ([1, 1], [gap])


def test_unrecorded_workflow_is_drawn_from_its_dependencies(page: Page) -> None:
    page.goto(f"/workflows/{app.client.submit('t', depends_on=[idle.submit().id]).id}")
    assert (read_columns(page), read_gaps(page)) == ([1, 1], ["unrecorded"])
    page.locator(".copy").click()
    assert page.evaluate("navigator.clipboard.readText()") == "tq worker MODULE --queues idle"


@pytest.mark.parametrize("section", ["log", "error"])
def test_log_is_filtered_and_downloaded(page: Page, section: str) -> None:
    page.goto(f"/tasks/{run(fetch.task('/missing'))}")
    page.get_by_text("Last log lines").click()
    log = page.locator(f"[data-part={section}] .log-view")
    assert "UTC" in log.inner_text()
    log.get_by_role("textbox").fill("GIVING")
    page.locator("h1").click()
    page.evaluate("refresh()")
    expect(log.locator("[data-level]:visible")).to_have_attribute("data-level", "error")
    with page.expect_download() as download:
        log.get_by_role("link").click()
    assert [line.split()[1] for line in download.value.path().read_text().splitlines()] == ["warning", "error"]
