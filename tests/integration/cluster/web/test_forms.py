"""Every form of the web UI, as a browser sends it with its initial values. Only required fields are filled in."""

import re
from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import attrs
import pytest
from playwright.sync_api import Page

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import Sandbox, eventually, start_all
from tests.integration.cluster.security.endpoints import Shop
from tests.integration.cluster.web.browser import launch_browser
from tests.integration.cluster.web.durable_states import pause_task, start_durable_task
from tq import App, Client, GroupSpec, TaskSpec
from tq.model import step_record
from tq.model.enums import HOOK_HEADER, Outcome
from tq.system import RealClock
from tq.web.ui.actions import BULK_ACTIONS
from tq.web.ui.pages import ROUTES
from tq.web.ui.render import ASSETS_DIR, Renderer

FORM_NAMES = re.compile(r"""action="(?:\{\{ root }})?/(?:do/|(?!do/))(\w+)|(?:action_button|pause_form)\('(\w+)""")
"""Finds the operation or the first path segment of each form, in a template or a page."""


@attrs.define
class Visit:
    """A browser tab. ``name`` is unique, and serves as the name of a case's queue, task type, limit or key."""

    page: Page
    web: WebServer
    client: Client
    sandbox: Sandbox
    has_script: bool
    name: str = attrs.Factory(lambda: f"n{uuid4().hex[:8]}")
    submitted: set[str] = attrs.Factory(set)

    def open(self, path: str) -> None:
        self.page.goto(path)
        assert find_forms(self.page.content()) <= COVERED

    def press(self, label: str, *, within: str = "body", asks: bool = False, fails: bool = False) -> None:
        page, dialogs = self.page, []
        button = page.locator(within).get_by_role("button", name=label, exact=True)
        self.submitted |= find_forms(button.evaluate("button => button.form.outerHTML"))
        if asks and self.has_script:
            page.once("dialog", lambda dialog: dialogs.append(dialog.accept()))
        with page.expect_navigation() as navigation:
            button.click()
        assert navigation.value.ok
        if asks and not self.has_script:
            self.press("Confirm")
        assert len(dialogs) == (asks and self.has_script)
        assert page.locator(".said.bad").count() == fails, page.inner_text("main")

    def submit(self, **options: Any) -> str:
        return self.client.submit(self.name, b"1", queue=self.name, **options).id

    def list_states(self) -> list[str]:
        return [task.state for task in self.client.list(queue=self.name, limit=500, oldest_first=True).tasks]

    @property
    def row(self) -> str:
        return f"tr:has-text('{self.name}')"


Case = Callable[[Visit], None]
CASES: dict[Case, set[str]] = {}


def covers(*forms: str) -> Callable[[Case], Case]:
    def register(case: Case) -> Case:
        CASES[case] = set(forms)
        return case

    return register


def find_forms(html: str) -> set[str]:
    return {"".join(groups) for groups in FORM_NAMES.findall(html)}


@covers("update_task", "cancel_task", "retry_task", "purge_task")
def task(visit: Visit) -> None:
    visit.open(f"/tasks/{visit.submit(delay=3600)}")
    visit.page.locator(".update summary").click()
    visit.press("Update", fails=True)  # The form needs either of its fields.
    assert visit.list_states() == ["scheduled"]
    for label, state in ("Run now", "pending"), ("Cancel", "cancelled"), ("Retry", "pending"), ("Cancel", "cancelled"):
        visit.press(label, asks=label == "Cancel")
        assert visit.list_states() == [state]
    visit.press("Delete this task", asks=True)
    assert visit.list_states() == []


@covers("update_task")
def past_due_time(visit: Visit) -> None:
    visit.open(f"/tasks/{visit.submit(delay=3600)}")
    visit.page.locator(".update summary").click()
    visit.page.fill("[name=due]", "2020-01-01T00:00")
    visit.press("Update")
    visit.press("Update and run now")
    assert visit.list_states() == ["pending"]


@covers("edit")
def arguments(visit: Visit) -> None:
    visit.open(f"/tasks/{(id := visit.submit(delay=3600, content_type='application/json'))}")
    visit.page.locator(".edit summary").click()
    for text, stored in ("{", b"1"), ("[2]", b"[2]"):
        visit.page.fill(".edit textarea", text)
        visit.press("Save arguments", fails=stored == b"1")
        assert (visit.client.get(id).payload, visit.list_states()) == (stored, ["scheduled"])


@covers("again")
def rerun_keeps_the_unique_key(visit: Visit) -> None:
    visit.client.cancel(id := visit.submit(unique=visit.name))
    for is_key_held in (False, True):
        visit.open(f"/tasks/{id}")
        visit.page.locator(".again summary").click()
        visit.press("Submit", fails=is_key_held)
        assert sorted(visit.list_states()) == ["cancelled", "pending"]


@covers("cancel_task", "retry_task", "purge_task")
def task_group(visit: Visit) -> None:
    id, member = visit.client.new_ids(2)
    visit.client.submit_groups([TaskSpec("t", b"", visit.name, id=member)], [GroupSpec(id, [member], "parts")])
    visit.open(f"/groups/{id}")
    for label in ("Cancel group", "Retry incomplete members", "Cancel group"):
        visit.press(label, asks=label == "Cancel group")
        visit.page.locator(".node.cancelled" if label == "Cancel group" else ".node.pending").wait_for()
    visit.press("Delete this group", asks=True)
    eventually("the member is deleted", lambda: not visit.list_states(), visit.web.process)


def step(value: object = None) -> None:
    pass


@covers("cancel_workflow", "retry_workflow")
def workflow(visit: Visit) -> None:
    app = App(visit.web.brokers)
    declared = app.task(queue=visit.name)(step)
    visit.open(f"/workflows/{declared.task().then(declared).submit().id}")
    app.close()
    visit.press("Cancel workflow", asks=True)
    assert visit.list_states() == ["cancelled"] * 2
    visit.press("Retry workflow", asks=True)
    assert visit.list_states() == ["pending", "waiting"]


@covers("answer")
def promise(visit: Visit) -> None:
    for kind, label, result in ("boolean", "Yes", b"true"), ("string", "Complete promise", b'""'):
        id = visit.web.submit("ask", visit.name, promise=True, headers={"tq-answer": f'{{"type": "{kind}"}}'})
        visit.open(f"/tasks/{id}")
        visit.press(label)
        assert visit.client.get(id).result == result


@covers("signal", "run_task_again")
def durable_task(visit: Visit) -> None:
    row = step_record.encode_result(b"a" * 16, "invoice", 1, "application/json", b"1")
    id = start_durable_task(visit.web, visit.name, row, Outcome.WAIT, [[], None, True, [], ["paid"]])
    visit.open(f"/tasks/{id}")
    visit.press("Send signal")
    assert visit.list_states() == ["pending"]
    visit.press("Cancel", asks=True)
    visit.press("Run again from here", asks=True)
    assert sorted(visit.list_states()) == ["cancelled", "pending"]


@covers("resolve_task")
def paused_tasks(visit: Visit) -> None:
    for action, count, asks in ("retry", 1, False), ("use-recorded", 2, True), ("run-new", 1, True), ("skip", 1, True):
        ids = [pause_task(visit.web, visit.name + action, visit.name + action, "pay") for _ in range(count)]
        visit.open(f"/tasks/{ids[0]}")
        visit.press("All 2 tasks" if count == 2 else "This task", within=f"form:has([value={action}])", asks=asks)
        assert {visit.client.get(id).state for id in ids} == {"pending"}


@covers("selected")
def selection_without_hooks(visit: Visit) -> None:
    hook = TaskSpec("hook", b"", visit.name, headers={HOOK_HEADER: str(uuid4())})
    visit.client.submit_many([TaskSpec("t", b"", visit.name), hook] * 120)
    visit.open(f"/tasks?queue={visit.name}&children=hide&oldest_first=true")
    visit.open(str(visit.page.get_attribute("[rel=next]", "href")))
    for verb, state in ("Cancel", "cancelled"), ("Retry", "pending"):
        visit.page.check("#select-all")
        visit.press(f"{verb} selected")
        visit.press(f"{verb} 50 tasks")
        assert visit.list_states()[::2] == ["pending"] * 50 + [state] * 50 + ["pending"] * 20


@covers("cancel_tasks", "retry_tasks", "purge_tasks")
def bulk_operations(visit: Visit) -> None:
    visit.submit()
    cancel = ("cancel", "Cancel", ["cancelled"])
    for verb, label, states in cancel, ("retry", "Retry", ["pending"]), cancel, ("purge", "Delete", []):
        visit.open(f"/bulk/{verb}_tasks?queue={visit.name}" + ("&state=cancelled" if verb == "retry" else ""))
        visit.press(f"{label} 1 task")
        assert visit.list_states() == states


@covers("stop_job")
def running_bulk_operation(visit: Visit) -> None:
    """A test cannot delay an operation, so it renders the page as it was just before the operation finished."""
    visit.submit()
    id = visit.web.request("POST", "/tasks/cancel", {"queue": visit.name}).json["operation"]
    job, path = attrs.evolve(visit.client.get_job(id), finished=False), f"/jobs/{id}"
    unused = dict.fromkeys(("severity", "source", "has_nav", "has_login", "flash", "maximum", "action", "is_live"))
    html = Renderer(RealClock()).render("job.html", job=job, can=bool, current_path=path, form_token=id, **unused)
    visit.page.route(f"**{path}", lambda route: route.fulfill(body=html, content_type="text/html"), times=1)
    visit.open(path)
    visit.press("Stop")
    assert visit.web.request("GET", "/audit").json["items"][0]["what"] == "job.stop"


@covers("pause_queue", "resume_queue", "set_queue")
def queue_settings(visit: Visit) -> None:
    before = visit.web.request("PUT", path := f"/queues/{visit.name}", {"max_length": 9, "rate": "5/s"})
    assert before.status == 200
    settings = visit.client.queues(name=visit.name)[0].settings
    visit.open(path)
    visit.press("Pause")
    assert visit.client.queues(name=visit.name)[0].settings.paused
    for label in ("Resume", "Save"):
        visit.press(label)
        assert visit.client.queues(name=visit.name)[0].settings == settings


@covers("pause_limit", "resume_limit", "set_limit", "unset_limit", "limits")
def named_limit(visit: Visit) -> None:
    visit.client.set_limit(visit.name, quota="5/d")
    visit.open(f"/limits/{visit.name}")
    for label, is_open in ("Pause", False), ("Resume", True):
        visit.press(label, asks=is_open)
        assert visit.client.limits(visit.name)[0].is_open == is_open
    visit.page.fill("[name=key][required]", "eu")
    visit.press("Go")
    visit.page.fill("main [required]", "7/d")
    for label, keys in ("Override", ["eu"]), ("Remove override", []):
        visit.press(label)
        assert [row.key for row in visit.client.limits(visit.name)[0].keys] == keys
    visit.open(f"/limits/{visit.name}")
    visit.press("Delete limit", asks=True)
    assert visit.name not in [limit.name for limit in visit.client.limits()]


@covers("crons", "run_cron", "pause_cron", "resume_cron")
def schedule(visit: Visit) -> None:
    path = f"/crons/{visit.name}"
    visit.web.request("PUT", path, {"expression": "@yearly", "task": {"type": "t", "queue": visit.name}})
    visit.open("/crons")
    visit.press("Go")
    for label in ("Pause", "Resume", "Run now"):
        visit.press(label, within=visit.row)
        assert bool(visit.web.request("GET", path).json["paused"]) == (label == "Pause")
    assert visit.list_states() == ["pending"]


@covers("run_cron", "remove_cron")
def retired_schedule(visit: Visit) -> None:
    """Only a deploy retires a schedule, so the test renders a stored one as retired."""
    visit.client.set_cron(visit.name, "@yearly", "t", queue=visit.name)
    crons, path = [attrs.evolve(visit.client.get_cron(visit.name), retired_at=1.0)], "/crons"
    unused = dict.fromkeys(("severity", "source", "has_nav", "has_login", "flash", "name", "after", "next", "is_live"))
    html = Renderer(RealClock()).render("crons.html", crons=crons, can=bool, current_path=path, form_token="", **unused)
    for label in ("Run now", "Remove"):
        visit.page.route(f"**{path}", lambda route: route.fulfill(body=html, content_type="text/html"), times=1)
        visit.open(path)
        visit.press(label, asks=True)
    assert (visit.list_states(), visit.name in [cron.name for cron in visit.client.crons()]) == (["pending"], False)


@covers("drain_worker")
def worker(visit: Visit) -> None:
    session = visit.client.register_worker(["t"], [visit.name], name=visit.name)
    visit.open("/workers")
    visit.press("Drain", within=visit.row, asks=True)
    assert "draining" in visit.page.inner_text(visit.row)
    assert visit.client.audit(limit=1)[0].facts["worker"] == visit.name
    assert session.heartbeat().drain
    session.close()


@covers("keys", "revoke_key")
def api_key(visit: Visit) -> None:
    visit.open("/keys")
    visit.page.fill("main [required]", visit.name)
    visit.press("Create key")
    visit.page.reload()
    assert [entry.facts.get("name") for entry in visit.client.audit(what="key.create")].count(visit.name) == 1
    visit.press("Revoke", within=visit.row, asks=True)
    (key,) = [key for key in visit.web.request("GET", "/keys").json["items"] if key["name"] == visit.name]
    assert key["ended_at"]
    assert visit.client.audit(limit=1)[0].facts["name"] == visit.name


@covers("tasks", "queues", "durable", "search")
def filters(visit: Visit) -> None:
    pause_task(visit.web, visit.name, "charge")
    for path in [route.path for route in ROUTES if route.label]:
        visit.open(path)
    for path in (f"/tasks?queue={visit.name}", "/queues", "/durable"):
        visit.open(path)
        visit.press("Filter")
        assert visit.page.locator(visit.row).count() == 1
    visit.page.fill("[type=search][required]", visit.name)
    visit.page.keyboard.press("Enter")
    visit.page.wait_for_url(f"**/queues/{visit.name}")
    visit.submitted.add("search")


@covers("transfer_leadership")
def leadership(visit: Visit) -> None:
    start_all(nodes := visit.sandbox.brokers(3))
    web = start_web_server(visit.sandbox, nodes[0])
    visit.open(f"http://{web.address}/cluster")
    follower = visit.page.locator("[name=to]").first.input_value()
    visit.press("Make leader", within=f"[data-key={follower}]")
    eventually("it leads", lambda: web.request("GET", "/cluster").json["cluster"]["leader"] == follower, web.process)


@covers("login", "logout")
def sign_in(visit: Visit) -> None:
    shop = Shop(visit.sandbox)
    shop.admin.close()
    visit.open(url := f"http://{shop.web.address}/queues")
    visit.page.fill("main [required]", shop.key)
    visit.press("Sign in")
    assert visit.page.url == url
    visit.press("Sign out")
    visit.open(url)
    assert "/login" in visit.page.url


COVERED = set().union(*CASES.values())


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox) -> WebServer:
    broker = shared_sandbox.broker()
    broker.start_ready()
    return start_web_server(shared_sandbox, broker)


@pytest.fixture(scope="module")
def tabs(web: WebServer) -> Iterator[dict[bool, Page]]:
    """One tab that loads the page's script, and one that fails to."""
    with launch_browser() as browser:
        tabs = {has_script: browser.new_page(base_url=f"http://{web.address}") for has_script in (True, False)}
        tabs[False].route("**/page.js*", lambda route: route.abort())
        yield tabs


@pytest.mark.parametrize(
    ("case", "has_script"),
    [
        *[(case, True) for case in CASES],
        *[(case, False) for case in (workflow, paused_tasks)],
        *[pytest.param(case, False, marks=pytest.mark.release) for case in (task, named_limit, worker, api_key)],
    ],
)
def test_form_has_its_effect(
    tabs: dict[bool, Page], web: WebServer, sandbox: Sandbox, case: Case, has_script: bool
) -> None:
    with Client(web.brokers) as client:
        case(visit := Visit(tabs[has_script], web, client, sandbox, has_script))
    assert visit.submitted >= CASES[case]


def test_every_form_has_a_case() -> None:
    templates = "".join(file.read_text() for file in (ASSETS_DIR / "templates").iterdir())
    assert find_forms(templates) | BULK_ACTIONS.keys() == COVERED
