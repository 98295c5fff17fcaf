"""The web UI in a real browser against a real broker: every page, the buttons, and the escaping of user data."""

import base64
import gzip
import json
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote
from uuid import UUID, uuid4

import pytest
from playwright.sync_api import Page, expect

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import ROOT, Broker, Sandbox, Wire, eventually, start_all, tq
from tests.integration.cluster.web.browser import launch_browser
from tests.integration.cluster.web.durable_states import pause_task, start_durable_task
from tests.unit.client.celery_payloads import payload
from tq import Client, GroupSpec, TaskSpec
from tq.client.operations.streams import Part, encode_part
from tq.client.specs import encode
from tq.model import step_record
from tq.model.enums import Feature, Outcome
from tq.protocol import messages as m

HOSTILE = '<img src=x onerror="document.title=1"><script>document.title=2</script>'
SCREENS = [
    "/",
    "/queues",
    "/limits",
    "/tasks",
    "/durable",
    "/failures",
    "/crons",
    "/workers",
    "/cluster",
    "/keys",
    "/audit",
]


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox, shared_broker: Broker) -> WebServer:
    shared_sandbox.worker(shared_broker, "tq.samples").start()
    return start_web_server(shared_sandbox, shared_broker)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with launch_browser() as browser:
        yield browser


@pytest.fixture(scope="module")
def tab(browser: Any, web: WebServer) -> tuple[Page, list[str]]:
    """A shared browser tab and the errors that it has seen. Opening a tab takes longer than most tests."""
    page, errors = browser.new_page(base_url=f"http://{web.address}"), []
    page.on("request", lambda request: request.url.startswith(f"http://{web.address}/") or errors.append(request.url))
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: message.type == "error" and errors.append(message.text))
    return page, errors


@pytest.fixture
def page(tab: tuple[Page, list[str]]) -> Iterator[Page]:
    """The shared tab. The test fails if a page makes a request to another host, or if a script reports an error."""
    page, errors = tab
    errors.clear()
    page.set_viewport_size({"width": 1280, "height": 720})
    yield page
    page.goto("about:blank")  # Stop the automatic refresh.
    assert errors == []


@pytest.mark.parametrize("path", SCREENS)
@pytest.mark.parametrize("width", [1280, 375])
def test_each_page_fits_the_viewport(page: Page, path: str, width: int) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(path)
    assert page.locator("main h1").count() == 1
    assert page.locator("[aria-current=page]").count() == 1
    assert page.evaluate("document.documentElement.scrollWidth") <= width


OUTSIDE: Any = """\
width => [...document.querySelectorAll("main :is(button, a, td, th, input, select):not([type=hidden])")]
    .filter(part => part.getBoundingClientRect().right > width + 1).map(part => part.textContent)"""


def test_long_names_keep_controls_in_the_viewport(browser: Any, sandbox: Sandbox) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    web = start_web_server(sandbox, broker)
    name = f"{7:0128}"
    page = browser.new_page(base_url=f"http://{web.address}")
    with Client(web.brokers) as client:
        session = client.register_worker([name], [name], name=name)
        first, second = [client.submit(name, queue=name, tags=[name], headers={name: name}).id for _ in range(2)]
        after = client.submit(name, queue=name, depends_on=[second]).id
        group, ids = str(uuid4()), [str(uuid4()), str(uuid4())]
        members = [TaskSpec(name, b"", name, id=ids[0]), TaskSpec(name, b"", name, id=ids[1], depends_on=ids[:1])]
        client.submit_groups(members, [GroupSpec(group, ids, name)])
        (grant,) = session.claim(1, wait=5)
        session.fail(grant, f"{name}: {name}", permanent=True)
        client.submit(name, queue=name)
        session.claim(1, wait=5)
        client.pause(name, reason=name)
        client.create_key(name, queues=[name])
        web.request("PUT", f"/crons/{name}", {"expression": "@yearly", "task": {"type": name}})
        client.set_limit(name, quota="999999999/d")
        client.pause_limit(name, 3600, key=name)
        client.submit(name, queue=name, limits=[(name, name, 1)])
        tasks = [
            f"/limits/{name}",
            f"/limits/{name}?key={name}",
            f"/queues/{name}",
            f"/tasks/{first}",
            f"/tasks/{after}",
            f"/groups/{group}",
            f"/bulk/retry_tasks?type={name}",
        ]
        for path in [*SCREENS, *tasks]:
            page.goto(path)
            for width in (1200, 800, 390):
                page.set_viewport_size({"width": width, "height": 800})
                assert page.evaluate(OUTSIDE, width) == [], (width, path)
                assert page.evaluate("document.documentElement.scrollWidth") <= width, (width, path)
        session.close()
    page.close()


def test_pages_work_without_javascript(browser: Any, web: WebServer, queue: str) -> None:
    id = web.submit("t", queue, payload="plain")
    context = browser.new_context(base_url=f"http://{web.address}", java_script_enabled=False)
    page = context.new_page()
    page.goto(f"/tasks/{id}")
    assert "plain" in page.inner_text("main")
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("button", name="Confirm").click()
    assert "cancelled" in page.inner_text("main .why")
    page.goto(f"/tasks?queue={queue}")
    page.locator("tbody input").check()
    page.get_by_role("button", name="Retry selected").click()
    page.get_by_role("button", name="Retry 1 task").click()
    assert page.inner_text("tbody .state") == "pending"
    context.close()


def test_user_data_is_escaped(page: Page, web: WebServer, queue: str) -> None:
    """Names, payloads, errors and reasons are escaped on every page that shows them."""
    hostile = HOSTILE[:100]
    encoded = quote(hostile, safe="")
    id = web.submit(HOSTILE, hostile, payload=HOSTILE, tags=[HOSTILE], headers={HOSTILE: HOSTILE})
    web.request("POST", f"/queues/~/pause?name={encoded}", {"reason": HOSTILE})
    web.request("PUT", f"/crons/~?name={encoded}", {"expression": "@yearly", "task": {"type": HOSTILE}})
    key = web.request("POST", "/keys", {"name": hostile}).json["id"]
    failed = web.submit(HOSTILE, queue)
    session = web.request("POST", "/sessions", {"types": [HOSTILE], "queues": [queue], "name": HOSTILE}).json["id"]
    (grant,) = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "wait": 5}).json["items"]
    outcome = {"id": failed, "fence": grant["fence"], "outcome": "failed", "error": HOSTILE, "permanent": True}
    assert web.request("POST", f"/sessions/{session}/results", {"results": [outcome]}).json["items"] == ["applied"]

    def open_page(path: str) -> str:
        page.goto(path)
        assert page.locator("main img, main script").count() == 0, path
        assert page.title() not in ("1", "2"), path
        return page.inner_text("main")

    for path in ["/workers", *SCREENS]:  # Data from other tests may push this test's data off these pages.
        open_page(path)
    of_type = f"type={quote(HOSTILE)}"
    for path in [
        f"/tasks/{id}",
        f"/tasks/{failed}",
        f"/queues/~?name={encoded}",
        f"/tasks?{of_type}",
        f"/bulk/retry_tasks?{of_type}",
        "/crons",
        "/keys",
    ]:
        assert "<img src=x" in open_page(path), path
    eventually("the failure list is refreshed", lambda: "<img src=x" in open_page("/failures"), web.process)
    not_found = web.request("GET", f"//search?q={quote(HOSTILE)}x")
    assert (not_found.status, b"<img" in not_found.body) == (404, False)
    assert web.request("GET", f"/tasks/{id}").json["payload"] == HOSTILE
    assert web.request("DELETE", f"/keys/{key}").status == 200


@pytest.mark.parametrize("width", [1280, 375])
def test_steps_are_shown_with_their_outcomes(page: Page, web: WebServer, queue: str, width: int) -> None:
    long, undo, child = "x" * 200, uuid4().bytes, web.submit("allowed", queue)
    id = web.submit("sell", queue)
    session = web.request("POST", "/sessions", {"types": ["sell"], "queues": [queue]}).json["id"]
    (grant,) = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "wait": 5}).json["items"]
    rows = [
        step_record.encode_begun(b"a" * 16, "charge", undo),
        step_record.encode_result(b"a" * 16, "charge", 200, "application/json", b'"receipt"'),
        step_record.encode_error(b"b" * 16, long, 10, ["shop.Away", HOSTILE, "Traceback"], None),
        step_record.encode_tasks(b"c" * 16, "allowed", [UUID(child).bytes]),
        step_record.encode_sleep(b"d" * 16, 3 * 86_400_000, None),
        step_record.encode_result(b"e" * 16, "think", 7, "application/json", f'"{long}"'.encode()),
        step_record.encode_tasks(b"f" * 16, "delivered", [UUID(child).bytes], 0, is_open=True),
    ]
    items = [[UUID(id).bytes, int(grant["fence"]), index, row, None, False] for index, row in enumerate(rows)]
    with Wire(web.brokers) as wire:
        wire.send(m.AppendSteps(1, UUID(session).bytes, items))
        assert wire.receive(1)[0].items == [0] * len(rows)
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(f"/tasks/{id}")
    step_rows = page.locator(".steps tbody tr")
    assert [text.split()[0] for text in step_rows.all_inner_texts()] == [
        "charge",
        long,
        "allowed",
        "sleep",
        "think",
        "delivered",
    ]
    for index, fragment in enumerate(["receipt", "shop.Away", "pending", "resumes in 2 days", "x" * 70, "timed out"]):
        assert fragment in " ".join(step_rows.nth(index).inner_text().replace("\xa0", " ").split())
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert page.locator("main img").count() == 0
    assert page.locator(".timeline .dead .label").all_inner_texts() == [long]
    axis = page.locator(".timeline .axis svg").bounding_box()
    assert axis is not None
    assert axis["width"] > width / 2
    step_rows.get_by_role("link", name="allowed").click()
    assert page.url.endswith(f"/tasks/{child}")
    items = web.request("GET", f"/tasks/{id}/steps").json["items"]
    assert [item["undo"] for item in items][:2] == [str(UUID(bytes=undo)), None]
    assert items[0]["result"] == "receipt"
    web.request("POST", f"/tasks/{id}/cancel", {"grace": 0})
    assert web.request("GET", f"/tasks/{id}?wait=20").json["state"] == "cancelled"
    page.goto(f"/tasks/{id}")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Run again from here").nth(3).click()
    assert "new task" in page.inner_text("main .said")
    assert [text.split()[0] for text in step_rows.all_inner_texts()] == ["charge", long, "allowed"]
    page.get_by_role("link", name=id).click()
    assert page.url.endswith(f"/tasks/{id}")


@pytest.fixture(scope="module")
def quiet_web(shared_sandbox: Sandbox) -> WebServer:
    """A web server whose broker has the default lease times, so that a test can be a worker without heartbeats."""
    broker = shared_sandbox.broker(name="quiet")
    broker.start_ready()
    return start_web_server(shared_sandbox, broker)


@pytest.fixture
def quiet_page(browser: Any, quiet_web: WebServer) -> Iterator[Page]:
    page = browser.new_page(base_url=f"http://{quiet_web.address}")
    yield page
    page.close()


def test_stored_values_appear_and_change_on_an_open_page(quiet_page: Page, quiet_web: WebServer, queue: str):
    page, web = quiet_page, quiet_web
    id = web.submit("sell", queue)
    session = web.request("POST", "/sessions", {"types": ["sell"], "queues": [queue]}).json["id"]
    (grant,) = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "wait": 5}).json["items"]
    page.goto(f"/tasks/{id}")
    for number, stage in enumerate(["paying", "shipping"]):
        write = [UUID(id).bytes, int(grant["fence"]), number, HOSTILE, "application/json", f'"{stage}"'.encode()]
        with Wire(web.brokers) as wire:
            wire.send(m.Checkpoint(1, UUID(session).bytes, [], [write]))
            assert wire.receive(1)[0].items == [0]
        page.locator("[data-part=values]", has_text=stage).wait_for()
    assert page.locator("main img").count() == 0
    web.request("POST", f"/tasks/{id}/cancel", {"grace": 0})


def test_durable_tasks_are_listed_by_status(quiet_page: Page, quiet_web: WebServer, queue: str) -> None:
    page, web = quiet_page, quiet_web
    promise = web.submit("allowed", queue, promise=True, headers={"tq-answer": '{"type": "boolean"}'})
    awaited = [UUID(promise).bytes]
    wait = step_record.encode_tasks(b"a" * 16, "allowed", awaited)
    start_durable_task(web, queue, wait, Outcome.WAIT, [[[awaited[0], False]], None, True])
    sleep = step_record.encode_sleep(b"a" * 16, 86_400_000, None)
    start_durable_task(web, queue, sleep, Outcome.WAIT, [[], 4_000_000_000_000, True])
    pause_task(web, queue, HOSTILE, HOSTILE)
    page.goto(f"/durable?queue={queue}")
    assert page.locator("tbody .state").all_inner_texts() == ["paused", "sleeping", "waiting for approval"]
    assert page.locator("main img, main script").count() == 0
    page.get_by_role("link", name="sleeping 1").click()
    expect(page.locator("tbody tr")).to_contain_text([re.compile("Sleeping until .*2096")])
    page.get_by_role("link", name="waiting for approval 1").click()
    page.get_by_role("link", name="Respond").click()
    page.wait_for_url(f"**/tasks/{promise}")


def test_paused_tasks_are_resolved_singly_or_together(quiet_page: Page, quiet_web: WebServer, queue: str) -> None:
    page, web = quiet_page, quiet_web
    long = "x" * 128
    first, *alike = [pause_task(web, queue, "charge", "pay", long) for _ in range(3)]
    other = pause_task(web, queue, "ship")

    def list_paused() -> set[str]:
        return {task["id"] for task in web.request("GET", f"/durable-tasks?status=paused&queue={queue}").json["items"]}

    def resolve(title: str, button: str) -> None:
        form = page.get_by_role("form", name=title)
        form.get_by_label("Held call").select_option("pay")
        form.get_by_role("button", name=button).click()
        expect(page.locator(".said")).to_contain_text("Resolved")

    page.set_viewport_size({"width": 375, "height": 800})
    page.goto(f"/tasks/{first}")
    assert page.evaluate(OUTSIDE, 375) == []
    resolve("Use the recorded result", "This task")
    assert list_paused() == {*alike, other}
    page.goto(f"/durable?status=paused&queue={queue}")
    page.get_by_role("link", name="Resolve…").first.click()
    page.once("dialog", lambda dialog: dialog.accept())
    resolve("Run as new", "All 2 tasks")
    assert list_paused() == {other}


def test_signal_is_sent_once_from_the_form(quiet_page: Page, quiet_web: WebServer, queue: str) -> None:
    page, web = quiet_page, quiet_web
    row = step_record.encode_result(b"a" * 16, "invoice", 1, "application/json", b"1")
    id = start_durable_task(web, queue, row, Outcome.WAIT, [[], None, True, [], ["payment"]])
    page.goto(f"/tasks/{id}")
    expect(page.get_by_label("Signal name")).to_have_value("payment")
    page.get_by_label("Value as JSON").fill("{amount")
    page.get_by_role("button", name="Send signal").click()
    expect(page.locator(".said.bad")).to_be_visible()
    form = {"once": page.locator(".signal [name=once]").input_value(), "name": "payment", "value": '{"amount": 5}'}
    page.get_by_label("Value as JSON").fill(form["value"])
    page.get_by_role("button", name="Send signal").click()
    expect(page.locator(".said:not(.bad)")).to_be_visible()
    assert page.request.post(f"/signal/{id}", form={**form}).ok  # A double click.
    assert page.request.post(f"/signal/{id}", form={**form}, headers={"Origin": "http://other.invalid"}).status == 403
    with Client(web.brokers) as client:
        facts = client.explain(id).facts
    assert (facts["state"], facts["unread_signals"]) == ("pending", 1)


def test_failed_compensation_is_retried_from_its_task(quiet_page: Page, quiet_web: WebServer, queue: str) -> None:
    page, web = quiet_page, quiet_web
    id, undo = web.submit("sell", queue), uuid4()
    with Client(web.brokers) as client, Wire(web.brokers) as wire:
        session = client.register_worker(["sell", "refund", *Feature], [queue])
        (grant,) = session.claim(1, wait=5)
        row = step_record.encode_begun(b"a" * 16, "charge", undo.bytes)
        spec = encode(TaskSpec("refund", b"", queue, id=str(undo)), undo.bytes)
        wire.send(m.AppendSteps(1, UUID(session.id).bytes, [[UUID(id).bytes, grant.fence, 0, row, spec, False]]))
        assert wire.receive(1)[0].items == [0]
        client.cancel(id)
        session.cancelled(grant)
        session.fail(session.claim(1, wait=20)[0], "the bank is unavailable", permanent=True)
        session.close()
        page.goto(f"/tasks/{id}")
        page.get_by_role("button", name="Retry compensation").click()
        expect(page.locator(".said")).to_be_visible()
        assert client.get(str(undo), linearizable=True).state == "pending"


def test_group_links_to_the_task_that_follows_it(quiet_page: Page, quiet_web: WebServer, queue: str) -> None:
    page, web = quiet_page, quiet_web
    with Client(web.brokers) as client:
        group, member, total = client.new_ids(3)
        specs = [TaskSpec("part", b"", queue, id=member), TaskSpec("total", b"", queue, id=total, depends_on=[group])]
        client.submit_groups(specs, [GroupSpec(group, [member], "parts")])
        client.submit("report", queue=queue, depends_on=[group])
        page.goto(f"/groups/{group}")
        expect(page.locator(".facts a[href*='/tasks/']")).to_have_text(["total", "report"])
        session = client.register_worker(["part", "total"], [queue])
        for _ in specs:
            session.complete(session.claim(1, wait=20)[0])
        session.close()
    page.reload()
    page.get_by_role("link", name="total").click()
    page.wait_for_url(f"**/tasks/{total}")


@pytest.mark.parametrize("width", [1280, 375])
def test_promise_is_completed_on_its_page(page: Page, web: WebServer, queue: str, width: int) -> None:
    page.set_viewport_size({"width": width, "height": 800})

    def create_promise(question: str, schema: Any) -> str:
        """Create a promise, open its page, and return its ID."""
        about = {"payload": {"question": question}, "headers": {"tq-answer": json.dumps(schema)}, "promise": True}
        id = web.submit("allowed", queue, **about)
        page.goto(f"/tasks?queue={queue}&state=waiting")
        page.get_by_role("link", name="allowed").click()
        assert question in page.inner_text("main")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        return id

    id = create_promise("May I?", {"type": "boolean"})
    page.get_by_role("button", name="No", exact=True).click()
    assert page.inner_text(".said") == "Promise completed."
    assert web.request("GET", f"/tasks/{id}/result").json is False
    text, number = {"type": "string"}, {"type": "integer"}
    id = create_promise(
        HOSTILE, {"type": "object", "properties": {"by": text, "parts": number}, "required": ["by", "parts"]}
    )
    page.get_by_label("by").fill("ana")
    page.get_by_label("parts").fill("2")
    page.get_by_role("button", name="Complete promise").click()
    assert web.request("GET", f"/tasks/{id}/result").json == {"by": "ana", "parts": 2}
    assert page.get_by_role("button", name="Complete promise").count() == 0


def test_partial_results_are_streamed_on_request(page: Page, web: WebServer, shared_broker: Broker, queue: str) -> None:
    id = web.submit("t", queue)
    page.goto(f"/tasks/{id}")
    with page.expect_response("**/stream*"):
        page.get_by_text("Stream partial results").click()
    with Client(shared_broker.address) as client:
        parts = [
            encode_part(Part(json.dumps(part).encode(), "application/json")) for part in ("To ", HOSTILE, {"n": 1})
        ]
        client.publish([(queue, id, part) for part in parts[:2]])
        expect(page.locator("#stream pre")).to_have_text(f"To {HOSTILE}", timeout=30_000)
        session = client.register_worker(["t"], queues=[queue])
        session.fail(*session.claim(wait=30), "once")
        page.locator("[data-part=history]").wait_for()  # A section has appeared.
        client.publish([(queue, id, parts[2])])
        expect(page.locator("#stream pre")).to_have_text(f'To {HOSTILE}{{"n":1}}', timeout=30_000)


def test_queue_is_paused_and_resumed(page: Page, web: WebServer, queue: str) -> None:
    web.submit("t", queue)
    page.goto(f"/queues/{queue}")
    page.get_by_label("Reason").fill("provider is down")
    page.get_by_role("button", name="Pause").click()
    assert "paused" in page.inner_text("main .said")
    page.goto("/")
    assert "provider is down" in str(page.text_content(".needs"))
    page.goto(f"/queues/{queue}")
    page.get_by_role("button", name="Resume").click()
    assert web.request("GET", f"/queues/{queue}").json["settings"]["paused"] is None
    expect(page.get_by_label("Keep dead tasks for")).to_have_attribute("placeholder", "30d")
    for label, value in (("Keep dead tasks for", "1234567"), ("Maximum length", "7")):
        page.get_by_label(label).fill(value)
        page.get_by_role("button", name="Save").click()
    settings = web.request("GET", f"/queues/{queue}").json["settings"]
    assert (settings["dead_keep"], settings["max_length"]) == (1_234_567, 7)


def test_key_of_a_named_limit_is_overridden_paused_and_resumed(page: Page, web: WebServer, queue: str) -> None:
    name = f"{queue}/eu"
    with Client(web.brokers) as client:
        client.set_limit(name, concurrency=2)
        id = client.submit("t", queue=queue, limits=[(name, HOSTILE, 1)]).id
        page.goto("/limits")
        page.get_by_role("row").filter(has_text=name).get_by_role("link", name=HOSTILE).click()
        page.get_by_label("New value").fill("7")
        page.get_by_role("button", name="Override", exact=True).click()
        page.get_by_label("Length of the pause").select_option("3600")
        page.get_by_role("button", name="Pause").click()
        expect(page.locator(".why .state")).to_have_class("state paused")
        (limit,) = client.limits(name)
        assert (limit.value, limit.is_open, limit.keys[0].value) == ("2", True, "7")
        page.get_by_role("button", name="Resume").click()
        expect(page.locator(".why .state")).to_have_class("state completed")
        page.goto("/audit")
        assert HOSTILE in page.get_by_role("row").filter(has_text=name).first.inner_text()
        client.cancel(id)


def test_bulk_retry_runs_after_a_preview(page: Page, web: WebServer, queue: str) -> None:
    ids = [web.submit("t", queue) for _ in range(3)]
    web.request("POST", "/tasks/cancel", {"queue": queue})
    page.goto(f"/tasks?queue={queue}&state=cancelled")
    page.get_by_role("link", name="Retry matching").click()
    assert "Retry 3 tasks?" in page.inner_text("h1")
    assert f"tq retry --queue {queue} --state cancelled" in page.inner_text("main")
    page.get_by_role("button", name="Retry 3").click()
    assert "Retried 3 tasks" in page.inner_text(".said")
    assert web.request("GET", f"/tasks/{ids[0]}").json["state"] == "pending"


def test_state_filters_show_counts_and_fields_suggest_values(page: Page, web: WebServer, queue: str) -> None:
    ids = [web.submit(type_, queue) for type_ in ("a", "a", "b")]
    page.goto(f"/tasks?queue={queue}")
    expect(page.locator(".chips b")).to_have_text(["3", "3", *["0"] * 8])
    assert page.locator(".counts-note").count() == 0
    web.request("POST", f"/tasks/{ids[0]}/cancel")
    page.evaluate("refresh()")
    page.get_by_role("link", name="cancelled 1").click()
    page.get_by_label("Type").fill("b")
    expect(page.locator(f'#known-queue option[value="{queue}"]')).to_be_attached()
    page.keyboard.press("Enter")
    expect(page.locator(".counts-note")).to_contain_text(queue)


def test_selection_survives_refreshes_and_is_cancelled_after_confirmation(
    page: Page, web: WebServer, queue: str
) -> None:
    ids = [web.submit("t", queue) for _ in range(4)]
    page.goto(f"/tasks?queue={queue}&state=pending&oldest_first=true")
    checkboxes, checked = page.locator("tbody input"), page.locator("tbody input:checked")
    expect(page.get_by_role("button", name="Cancel selected")).to_be_disabled()
    page.get_by_label("Select all").press("Space")
    expect(checked).to_have_count(4)
    page.keyboard.press("Escape")
    checkboxes.nth(0).click()
    checkboxes.nth(2).click(modifiers=["Shift"])
    expect(page.get_by_role("button", name="Retry selected")).to_be_disabled()
    page.locator("h1").click()  # Neither the pointer nor the focus keeps the rows in place now.
    web.request("POST", f"/tasks/{ids[0]}/cancel")
    web.submit("t", queue)
    page.evaluate("refresh()")
    expect(page.get_by_role("link", name="cancelled 1")).to_be_visible()
    assert checked.evaluate_all("all => all.map(checkbox => checkbox.value)") == ids[:3]
    page.get_by_role("button", name="Cancel selected").click()
    expect(page.locator("h1")).to_have_text("Cancel 2 tasks?")
    assert web.request("GET", f"/tasks/{ids[1]}").json["state"] == "pending"
    page.get_by_role("button", name="Cancel 2 tasks").click()
    expect(page.locator(".said:not(.bad)")).to_contain_text("2 tasks")
    assert [web.request("GET", f"/tasks/{id}").json["state"] for id in ids] == [*["cancelled"] * 3, "pending"]


def test_selected_retry_reports_the_tasks_that_were_rejected(page: Page, web: WebServer, queue: str) -> None:
    purged, retried = [web.submit("t", queue) for _ in range(2)]
    web.request("POST", "/tasks/cancel", {"queue": queue})
    page.set_viewport_size({"width": 375, "height": 800})
    page.goto(f"/tasks?queue={queue}")
    page.get_by_label("Select all").check()
    assert page.evaluate(OUTSIDE, 375) == []
    page.get_by_role("button", name="Retry selected").click()
    form = page.locator("main form").evaluate("form => Object.fromEntries(new FormData(form))")
    assert page.request.post("/selected/retry", form=form, headers={"Origin": "http://other.invalid"}).status == 403
    assert web.request("DELETE", f"/tasks/{purged}").status == 200
    page.get_by_role("button", name="Retry 2 tasks").click()
    expect(page.locator(".said.bad")).to_contain_text(re.compile(f"Retried 1 task.*{purged}"))
    assert web.request("POST", f"/tasks/{retried}/cancel").json["state"] == "cancelled"
    assert page.request.post("/selected/retry", form=form).ok  # A double click.
    assert web.request("GET", f"/tasks/{retried}").json["state"] == "cancelled"


@pytest.mark.parametrize("path", ["/", "/queues/default"])
def test_chart_keeps_the_chosen_metric_and_time_range(page: Page, web: WebServer, path: str) -> None:
    web.submit("echo", "default", payload=1)
    page.goto(path)
    page.get_by_role("link", name="Wait time").click()
    page.get_by_role("link", name="24 h").click()
    page.wait_for_url("**range=24h*")
    page.wait_for_load_state()
    page.evaluate("refresh()")
    expect(page.locator(".segments [aria-current]")).to_have_text(["Wait time", "24 h"])
    page.get_by_role("link", name="Throughput").click()
    expect(page.locator(".segments [aria-current]")).to_have_text(["Throughput", "24 h"])


def test_bulk_operation_has_a_progress_page(page: Page, web: WebServer, queue: str) -> None:
    """A test cannot delay a bulk operation, so this one has finished when its page is opened."""
    web.submit("t", queue)
    job = web.request("POST", "/tasks/cancel", {"queue": queue}).json
    page.goto(f"/jobs/{job['operation']}?of=3")
    assert page.inner_text("h1") == "Cancelled 1 task"
    assert "has finished" in page.inner_text("main")
    page.get_by_role("link", name="All bulk operations").click()
    assert queue in page.inner_text("main tbody tr:first-child")


def test_task_runs_again_with_other_arguments(page: Page, web: WebServer) -> None:
    id = web.submit("echo", "default", payload={"n": 1})
    assert web.request("GET", f"/tasks/{id}?wait=20").json["state"] == "completed"
    page.goto(f"/tasks/{id}")
    page.get_by_role("link", name="Run again").click()
    for invalid in ('{"n": ', "[" * 20_000):
        page.get_by_label("Payload").fill(invalid)
        page.get_by_role("button", name="Submit").click()
        assert "not valid JSON" in page.inner_text(".said")
        page.get_by_role("link", name="Run again").click()
    page.get_by_label("Payload").fill('{"n": 2}')
    page.get_by_role("button", name="Submit").click()
    again = page.url.rpartition("/")[2]
    assert again != id
    assert web.request("GET", f"/tasks/{again}?wait=20").json["payload"] == {"n": 2}


@pytest.mark.parametrize(
    ("payload", "content_type"),
    [
        (bytes(range(256)), "image/png"),
        (b'{"n":1.50, "n":2}\n', "application/json"),
        (b'{"a":[1,2],"b":"\\u00fc"}', "application/json"),
        (b"one\r\ntwo\rthree\n", "text/plain"),
        (b"\none\r\ntwo\r\n", "text/plain; charset=utf-8"),
        ("Łódź".encode("iso8859-2"), "text/plain; charset=iso-8859-2"),
        (gzip.compress(b"a"), "application/gzip"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_rerun_submits_the_same_bytes_once(page: Page, web: WebServer, payload: bytes, content_type: str) -> None:
    """A second click before the first response creates no duplicate."""
    task = {"payload_base64": base64.b64encode(payload).decode(), "content_type": content_type}
    id = web.submit("same", "nobody", timeout=7, headers={"a": "Ü", "tq-again": "another one"}, **task)
    page.goto(f"/tasks/{id}")
    page.get_by_text("Run again with").click()
    form = page.locator("form[action*=again]")
    page.evaluate("event => addEventListener('submit', event => event.preventDefault(), {once: true})")
    form.get_by_role("button").click()
    fields = form.evaluate("form => new URLSearchParams(new FormData(form)).toString()")
    form.get_by_role("button").click()
    page.wait_for_url(lambda url: id not in url)
    again = page.url.rpartition("/")[2]
    second = web.request(
        "POST", f"//again/{id}", body=fields.encode(), Content_Type="application/x-www-form-urlencoded"
    )
    assert second.headers["location"] == f"/tasks/{again}"
    raw = web.request("GET", f"/tasks/{again}").json
    encoded = raw.get("payload_base64")
    assert (raw["content_type"], raw["timeout"], raw["headers"]) == (content_type, 7, {"a": "Ü", "tq-again": id})
    with Client(web.brokers) as client:
        assert client.get(again).payload == payload, encoded


def test_double_click_still_shows_the_new_key(web: WebServer, queue: str) -> None:
    (key,) = re.findall(r'name="key" value="(tq_\w+)"', web.request("GET", "//keys").body.decode())
    for _ in range(2):
        response = web.request("POST", "//keys", body=f"name={queue}&role=viewer&key={key}".encode())
        assert f'<code class="secret">{key}</code>' in response.body.decode()
    assert [row["name"] for row in web.request("GET", "/keys").json["items"]].count(queue) == 1


def test_task_is_found_by_an_argument(page: Page, web: WebServer, queue: str) -> None:
    id = web.submit("shop.bill", queue, payload={"customer": "Ana Ñuñez", "lines": 3})
    not_found = web.request("GET", f"//search?q={quote('ana Ñ')}")
    assert not_found.status == 404
    (link,) = re.findall(rb'href="(/tasks\?payload=.*?)"', not_found.body)
    page.goto(link.decode())
    assert page.locator("tbody tr").count() == 1
    assert "customer='Ana Ñuñez', lines=3" in page.inner_text("tbody")
    page.locator("td.name a").first.click()
    assert page.url.endswith(id)


def test_celery_task_shows_its_arguments_and_runs_again(page: Page, web: WebServer, queue: str) -> None:
    with Client(web.brokers) as client:
        id = client.submit("shop.add", payload((20, 22), retries=1), queue=queue, content_type="application/json").id
    page.goto(f"/tasks/{id}")
    assert "Arguments\n20, 22" in re.sub(r"\n+", "\n", page.inner_text("main"))
    assert "headers" not in page.inner_text("main")
    page.get_by_text("Run again with different arguments").click()
    page.get_by_label("Payload").fill('{"args": [5], "kwargs": {"y": 6}}')
    page.get_by_role("button", name="Submit").click()
    assert "5, y=6" in page.inner_text("main")
    assert not page.url.endswith(id)


def test_key_that_is_pasted_into_the_search_is_not_shown(web: WebServer, queue: str) -> None:
    key = web.request("POST", "/keys", {"name": queue, "role": "viewer"}).json["key"]
    for path in (f"//search?q={key}", f"//tasks?type={key}", f"//queues/{key}", f"//{key}"):
        response = web.request("GET", path, Accept="text/html")
        assert (response.status >= 400, key in response.body.decode()) == (True, False), path
    assert b"tq keys revoke" in web.request("GET", f"//search?q={key}").body


def test_javascript_example_works_in_the_browser_console(page: Page, web: WebServer) -> None:
    (example,) = re.findall(
        r"^```js\n(.*?)^```$", (ROOT / "docs" / "reference" / "http.md").read_text(), re.MULTILINE | re.DOTALL
    )
    page.goto("/")
    text = example.replace("127.0.0.1:8080", web.address).replace("console.log", "return ")
    assert page.evaluate(f"async () => {{ {text} }}") == "completed"


def test_page_refreshes_and_search_finds_a_task(page: Page, web: WebServer, queue: str) -> None:
    id = web.submit("t", queue)
    page.goto(f"/tasks/{id}")
    web.request("POST", f"/tasks/{id}/cancel")
    page.wait_for_selector(".why.cancelled, .why .state.cancelled", timeout=20_000)
    page.goto("/")
    page.keyboard.press("/")
    page.keyboard.type(id[:18])
    page.keyboard.press("Enter")
    page.wait_for_url(f"**/tasks/{id}")


def test_scheduled_task_shows_its_due_date_and_can_be_run_now(page: Page, web: WebServer, queue: str) -> None:
    with Client(web.brokers) as client:
        id = client.submit("remind", queue=queue, delay=103 * 86_400).id
        due_at = client.get(id).due_at
    for path in (f"/tasks?state=scheduled&queue={queue}", f"/tasks/{id}"):
        page.goto(path)
        dates = page.locator("[data-moment]").evaluate_all("all => all.map(time => Date.parse(time.dateTime) / 1000)")
        assert pytest.approx(due_at, abs=1) in dates
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("button", name="Retry").click()
    page.wait_for_selector(".why .state.pending")


def test_focused_row_keeps_the_focus_on_refresh(page: Page, web: WebServer, queue: str) -> None:
    for name in (queue, "above it"):
        web.request("PUT", f"/queues/~?name={quote(name)}", {"max_length": 9})
    page.goto("/queues")
    page.keyboard.press("Tab")
    row = page.locator(f'tr[data-key="{queue}"]')
    row.get_by_role("link").first.focus()
    for _ in range(5):
        web.submit("nobody runs this", queue)  # This moves the queue to the top.
    row.locator("[data-l=pending]", has_text="5").wait_for(timeout=20_000)
    assert page.evaluate("document.activeElement.textContent") == queue


def test_new_user_diagnoses_and_fixes_problems(browser: Any, sandbox: Sandbox) -> None:
    """Using only clicks, find out why a task is blocked, retry dead tasks, and find the leader of three nodes."""
    nodes = sandbox.brokers(3)
    start_all(nodes)
    sandbox.worker(nodes[0], "tq.samples").start()
    web = start_web_server(sandbox, nodes[0])
    failed = [web.submit("fail", "default", payload_base64="ZmF0YWw6IG5v") for _ in range(3)]
    web.submit("label", "print")
    for id in failed:
        assert web.request("GET", f"/tasks/{id}?wait=20").json["state"] == "dead"
    context = browser.new_context(base_url=f"http://{web.address}")
    page = context.new_page()

    page.goto("/")
    assert "urgent problem" in page.inner_text("h1")
    page.locator(".needs li", has_text="print").get_by_role("link", name="View").click()
    page.get_by_role("link", name="Pending").click()
    page.get_by_role("link", name="label", exact=True).click()
    assert re.search("no .*worker.*'label'", page.inner_text(".why"), re.IGNORECASE)
    assert "tq worker MODULE --queues print" in page.inner_text(".next")

    page.get_by_role("link", name="Overview", exact=True).click()
    page.get_by_role("link", name="Retry 3 tasks").click()
    assert page.inner_text("h1") == "Retry 3 tasks?"
    assert "until you confirm" in page.inner_text("main")
    assert web.request("GET", f"/tasks/{failed[0]}").json["state"] == "dead"
    page.get_by_role("button", name="Retry 3").click()
    assert "Retried 3 tasks" in page.inner_text("main")
    assert len(web.request("GET", f"/tasks/{failed[0]}?wait=20").json["history"]) == 2

    page.get_by_role("link", name="Cluster").click()
    leader = web.request("GET", "/cluster").json["cluster"]["leader"]
    assert page.inner_text("h1") == f"Healthy. Leader: {leader}. Tolerates 1 node failure."
    context.close()


def test_sign_in_with_an_api_key(browser: Any, sandbox: Sandbox) -> None:
    admin = sandbox.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    broker = sandbox.broker({"auth": {"required": "true", "admin_key_file": str(admin)}})
    broker.start()
    key = admin.read_text().strip()
    web = start_web_server(sandbox, broker)
    bearer = {"Authorization": f"Bearer {key}"}
    eventually("the broker is the leader", lambda: web.request("GET", "/queues", **bearer).status == 200, broker)
    viewer = web.request("POST", "/keys", {"name": "ro", "role": "viewer"}, **bearer).json["key"]
    context = browser.new_context(base_url=f"http://{web.address}")
    page = context.new_page()
    page.goto("/queues/mail")
    page.get_by_label("Key").fill("tq_nonsense")
    page.get_by_role("button", name="Sign in").click()
    assert "is malformed" in page.inner_text("main")
    page.get_by_label("Key").fill(viewer)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url("**/queues/mail")
    assert page.get_by_role("button", name="Pause").count() == 0, "forbidden actions must be hidden"
    assert page.get_by_role("link", name="Keys").count() == 0
    (cookie,) = [cookie for cookie in context.cookies() if cookie["name"].startswith("tq_")]
    assert cookie["httpOnly"]
    assert cookie["sameSite"] == "Lax"
    assert viewer not in cookie["value"]
    own, hidden = [
        web.request("POST", "/tasks", {"type": "t", "queue": name}, **bearer).json["id"] for name in ("mail", "pay")
    ]
    page.goto("/tasks")
    assert (page.locator("tbody tr").count(), page.get_by_role("checkbox").count()) == (2, 0)
    assert page.request.post("/selected/cancel", form={"id": own}).status == 403
    page.get_by_role("button", name="Sign out").click()
    page.goto("/")
    assert "/login" in page.url

    restricted = web.request("POST", "/keys", {"name": "ops", "role": "operator", "queues": ["mail"]}, **bearer)
    page.get_by_label("Key").fill(restricted.json["key"])
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("link", name="Tasks", exact=True).click()
    expect(page.get_by_role("link", name="all 1")).to_be_visible()
    assert page.request.get("/completions").json()["queue"] == ["mail"]
    page.goto(f"/selected/cancel?id={own}&id={hidden}")
    assert (page.inner_text("h1"), hidden in page.inner_text("main")) == ("Cancel 1 task?", False)
    assert page.request.post("/selected/cancel", form={"id": f"{own} {hidden}"}).ok
    assert [web.request("GET", f"/tasks/{id}", **bearer).json["state"] for id in (own, hidden)] == [
        "cancelled",
        "pending",
    ]
    latest = web.request("GET", "/audit", **bearer).json["items"][0]
    assert (latest["by"], latest["what"], latest["facts"]) == ("ops", "tasks.cancel", {"tasks": 1})
    context.close()
