"""The web UI inside an application: its access rules, its headers, and its behaviour when a broker is frozen.

The queue is embedded, so its broker would accept every request. Only the web UI's own checks can reject one.
"""

import html
import io
import re
import shlex
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import anyio
import attrs
import flask
import pytest
from fastapi import Depends, FastAPI, Request
from fastapi.testclient import TestClient

from tests.integration.cluster.embedded.queues import find_brokers
from tests.integration.cluster.processes import Sandbox, eventually, start_all, tq
from tq import App, AsyncClient, Client, InvalidRequest
from tq.auth.permissions import NONE, Permission
from tq.client.core import ClientCore
from tq.client.models import History
from tq.contrib.web import WebUI
from tq.errors import ConfigError
from tq.net.embedded.directory import create_queue, directory_of
from tq.net.embedded.shared_broker import block_on, get_broker
from tq.testing import memory_broker
from tq.web import brief_connections, mounted
from tq.web.api.routes import OPERATIONS
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import PAGE_HEADERS, PageRoute

HOSTILE = '<img src=x onerror="alert(1)">'
SAME_SITE = {"Sec-Fetch-Site": "same-origin"}
OTHER_SITES = [
    {},
    {"Origin": "null"},
    {"Origin": "http://other.example"},
    {"Origin": "http://localhost:81"},
    {"Origin": "http://other.example", "X-Forwarded-Host": "other.example"},
    *({"Sec-Fetch-Site": site, "Origin": "http://localhost"} for site in ("cross-site", "same-site", "none")),
]
ADMIN_PATHS = {"/keys", "/audit", "/do/create_key", "/do/revoke_key", "/do/rotate_key", "/do/transfer_leadership"}
RANKS = {"viewer": 0, "operator": 1, "admin": 2}
SILENCE_S = brief_connections.SILENCE_S


class Page(flask.Response):
    @property
    def text(self) -> str:
        return self.get_data(as_text=True)


class Site:
    """A Flask application whose view lets each request choose the user and the role."""

    def __init__(self, app: App, **options: Any) -> None:
        self.ui, self._web = WebUI(app, "/ops/tq", **options), flask.Flask(__name__)
        self._web.response_class = Page

    def __call__(
        self,
        path: str,
        form: dict[str, Any] | None = None,
        *,
        user: Any = "ada",
        role: Any = "operator",
        method: str = "",
        headers: dict[str, str] = SAME_SITE,
    ) -> Page:
        method, environ = method or ("GET" if form is None else "POST"), {"REMOTE_ADDR": "203.0.113.7"}
        with self._web.test_request_context(
            f"/ops/tq{path}", method=method, data=form, headers=headers, environ_base=environ
        ):
            rest = flask.request.path.removeprefix("/ops/tq/")
            return self._web.make_response(self.ui.flask(flask.request, rest, user=user, role=role))


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from looking like an outage."""
    monkeypatch.setattr(brief_connections, "SILENCE_S", 60)
    monkeypatch.setattr(brief_connections, "UNREACHABLE_S", 60)


@pytest.fixture(scope="module")
def address(shared_sandbox: Sandbox) -> Iterator[str]:
    address = f"embedded:{shared_sandbox.folder}/the queue"
    create_queue(address, is_quiet=True)
    broker = get_broker(address)
    broker.hold()
    block_on(broker.wait_until_ready())
    yield address
    block_on(broker.release())


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[Client]:
    with Client(address, timeout=60) as client:
        yield client


@pytest.fixture(scope="module")
def app(address: str) -> Iterator[App]:
    app = App(address)
    yield app
    app.close()


@pytest.fixture(scope="module")
def site(app: App) -> Site:
    return Site(app, site_url="/home", log_url="https://logs.example/?q={id}")


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The requests that this process sends to brokers."""
    requests, start = [], ClientCore.start

    def record(core: ClientCore, make_request: Any, *arguments: Any, **options: Any) -> Any:
        requests.append(make_request(1))
        return start(core, make_request, *arguments, **options)

    monkeypatch.setattr(ClientCore, "start", record)
    return requests


def finish(client: Client, queue: str, error: str | None = None) -> str:
    """Run a new task to its end, and return its ID."""
    id = client.submit("job", HOSTILE.encode(), queue=queue).id
    with client.register_worker(["job"], [queue]) as session:
        (grant,) = session.claim(1, wait=30)
        if error is None:
            session.complete(grant, HOSTILE.encode(), content_type="text/html")
        else:
            session.fail(grant, error, permanent=True)
    return id


def list_requests(id: str) -> Iterator[tuple[str, str, int]]:
    """Yield the method and path of every route and action, with the lowest rank of ``RANKS`` that may use it."""
    buttons = [each.name for each in OPERATIONS if each.method != "GET" and not each.path.startswith("/sessions")]
    choices = {
        "/do/": buttons,
        "/bulk/": ["retry_tasks", "cancel_tasks", "purge_tasks"],
        "/selected/": ["retry", "cancel"],
    }
    for route in (*ROUTES, *mounted.DOWNLOADS):
        start = route.path.partition("{")[0]
        paths = [start + choice for choice in choices.get(start, ())] or [route.path.format(id=id, name="default")]
        for path in paths:
            yield route.method, path, 2 if path in ADMIN_PATHS else int(route.method != "GET" or start in choices)


@pytest.mark.parametrize("role", RANKS)
def test_every_route_checks_the_role_the_user_and_the_origin(site: Site, sent: list[Any], role: str) -> None:
    for method, path, rank in list_requests(str(uuid4())):
        sent.clear()
        rejected = [site(path, method=method, role=role, user=user) for user in (None, "", " \n\0")]
        if method == "POST":
            rejected += [site(path, method=method, role=role, headers=headers) for headers in OTHER_SITES]
        if RANKS[role] < rank:
            rejected += [site(path, method=each, role=role) for each in {method, method.replace("GET", "HEAD")}]
        assert ({response.status_code for response in rejected}, sent) == ({403}, []), (method, path)
        responses = rejected
        if RANKS[role] >= rank:
            responses = [site(path, method=method, role=role)]
            assert responses[0].status_code in (200, 303, 400, 404, 409), (method, path)
            assert sent
        for response in responses:
            assert {"private", "no-store"} <= set(response.cache_control), (method, path)
            assert response.headers["Content-Security-Policy"] == PAGE_HEADERS["Content-Security-Policy"]
            assert response.headers["X-Content-Type-Options"] == "nosniff"


def test_viewer_has_no_buttons_and_sends_only_reads(site: Site, client: Client, sent: list[Any]) -> None:
    ids = [finish(client, "default", "no"), client.submit("job", delay=3_600).id]
    sent.clear()
    for path in {path for id in ids for _method, path, rank in list_requests(id) if rank == 0}:
        page = site(f"{path}?q=job" if path == "/search" else path, role="viewer").text
        assert not re.search(r'title="\$ |href="/ops/tq/(keys|audit|bulk)', page), path
    assert len({type(request) for request in sent}) > 10
    assert [each for each in sent if each.ACCESS.permissions and Permission.READ not in each.ACCESS.permissions] == []
    assert 'title="$ tq retry' in site(f"/tasks/{ids[0]}").text


def test_route_without_a_permission_is_closed(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TypeError):
        PageRoute("GET", "/new", ROUTES[0].handler)
    monkeypatch.setattr(mounted, "ROUTES", [attrs.evolve(ROUTES[0], permissions=NONE)])
    assert Site(app)("/", role="admin").status_code == 403


def test_other_addresses_and_methods_reach_no_broker(site: Site, sent: list[Any]) -> None:
    id = uuid4()
    requests = [(each.method, f"/api/v1{each.path}".format(id=id, name="a", key="b")) for each in OPERATIONS]
    requests = [each for each in requests if each not in {(method, path) for method, path, _ in list_requests(str(id))}]
    requests += [(method, path) for method in ("GET", "POST") for path in ("/login", "/logout", "//keys", "/keys%0A")]
    requests += [(method, "/do/cancel_task") for method in ("GET", "HEAD", "OPTIONS", "PUT", "DELETE")]
    requests += [("GET", "/static/../templates/base.html"), ("POST", "/static/page.js"), ("GET", "/%FF[%3F")]
    assert {site(path, method=method, role="admin").status_code for method, path in requests} == {404}
    assert {site(f"/do/{name}", {}, role="admin").status_code for name in ("claim_tasks", "unknown")} == {403}
    assert sent == []


def test_downloads_never_wait_or_run_as_pages(site: Site, client: Client) -> None:
    result = site(f"/api/v1/tasks/{finish(client, 'downloads')}/result", role="viewer")
    assert (result.text, result.headers["Content-Disposition"]) == (HOSTILE, "attachment")
    assert "sandbox" in result.headers["Content-Security-Policy"]
    later = client.submit("job", delay=3_600).id
    assert site(f"/api/v1/tasks/{later}?wait=30").status_code == 403
    assert "/stream" not in site(f"/tasks/{later}").text


@pytest.mark.parametrize(
    ("user", "status"),
    [("AnonymousUser", 403), ("None", 403), ("none", 200), ("AnonymousUser2", 200), ("Nonesuch", 200)],
)
def test_anonymous_user_as_a_string_is_rejected(site: Site, user: str, status: int) -> None:
    assert site("/tasks", user=user).status_code == status


def test_changes_name_the_person_as_text(site: Site, client: Client) -> None:
    id, user = finish(client, "audited", HOSTILE), f"{HOSTILE} for 10.0.0.1 via admin\nuser root"
    assert site("/do/retry_task", {"id": id}, user=user).status_code == 303
    site("/do/cancel_task", {"id": id}, user=user, headers={"Origin": "http://localhost"})
    site("/do/pause_queue", {"name": "audited"}, user=user)
    name = user.replace("\n", "")
    assert [(change.what, change.by, change.address) for change in client.audit(by=name)] == [
        (what, f"{name} via the app", "203.0.113.7") for what in ("queue.set", "tasks.cancel", "tasks.retry")
    ]
    for path in ("/", "/audit", "/queues", "/queues/audited", f"/tasks/{id}"):
        assert "<img" not in site(path, user=user, role="admin").text, path
    assert name in html.unescape(site("/audit", role="admin").text)


@pytest.mark.parametrize(("padding", "name"), [(" ", "bea"), ("\u200b" * 200, "cy")], ids=["space", "invisible"])
def test_padded_name_is_recorded(site: Site, client: Client, padding: str, name: str) -> None:
    site("/do/pause_queue", {"name": name}, user=padding + name)
    assert [change.by for change in client.audit(by=name)] == [f"{name} via the app"]


def test_links_have_the_prefix_or_lead_back(site: Site, client: Client) -> None:
    id = finish(client, "links")
    links = set(re.findall(r'(?:href|src|action)="([^"#]+)"', site(f"/tasks/{id}").text))
    assert {link for link in links if not link.startswith("/ops/tq/")} == {"/home", f"https://logs.example/?q={id}"}
    assert set(site("/static/page.js").cache_control) == {"private", "max-age", "immutable"}
    assert site("/queues/").location == "/ops/tq/queues"


@pytest.mark.parametrize("back", ["/../logout", "/%2e%2E/logout", "/tasks\\..\\..\\logout", "/..?page=1"])
def test_redirect_stays_inside_the_prefix(site: Site, back: str) -> None:
    assert site("/do/resume_queue", {"name": "other", "back": back}).location == "/ops/tq/"


def test_action_with_a_raw_body_is_not_found(site: Site, client: Client) -> None:
    assert site("/do/complete_task", {"id": client.new_ids(1)[0], "result": "1"}).status_code == 404


def test_suggested_commands_name_the_queue(site: Site, client: Client, address: str) -> None:
    id, waiting = finish(client, "commands", "no"), client.submit("job", queue="commands").id
    client.pause("commands")
    paths = [path for method, path, _rank in list_requests(id) if method == "GET" and "/api/" not in path]
    paths += ["/queues/commands", f"/tasks/{waiting}", "/bulk/retry_tasks?state=dead", "/limits/unknown"]
    pages = "".join(site(path, role="admin").text for path in paths)
    commands = {html.unescape(each) for each in re.findall(r'(?:<code[^>]*>|\$ |`)(tq [^<"`]*)', pages)}
    assert len(commands) > 10
    assert [command for command in commands if address not in shlex.split(command)] == []
    assert tq(*shlex.split(next(each for each in commands if each.startswith(f"tq retry {id}")))[1:]).returncode == 0
    assert client.get(id).state == "pending"


def test_update_asks_before_it_accepts_a_past_time(site: Site, client: Client) -> None:
    id = client.submit("job", delay=3_600).id
    question = site("/do/update_task", {"id": id, "due": "2020-01-31T09:00", "utc_offset": "60", "priority": "7"})
    assert (question.status_code, client.get(id).state) == (200, "scheduled")
    assert "2020-01-31 08:00 UTC" in question.text
    assert "data-refreshes" not in question.text
    site("/do/update_task", dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', question.text)))
    assert (client.get(id).state, client.get(id).priority) == ("pending", 7)


def test_latest_possible_due_time_breaks_no_page(site: Site, client: Client) -> None:
    id = client.submit("job", queue="parked", not_before=datetime.max.replace(tzinfo=UTC)).id
    paths = ["/", "/tasks", "/queues/parked", f"/tasks/{id}", f"/api/v1/tasks/{id}", f"/selected/cancel?id={id}"]
    assert {site(path).status_code for path in [*paths, "/bulk/cancel_tasks?queue=parked"]} == {200}


def test_overview_counts_tasks_when_their_rate_is_zero(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_history(_client: AsyncClient, *, day: bool = False, **_options: Any) -> History:
        step, counts = (60.0, (900, *[0] * 1_438, 7)) if day else (10.0, (*[0] * 359, 7))
        return History(step, time.time() - step * len(counts), counts, counts, counts, counts, counts, ())

    monkeypatch.setattr(AsyncClient, "history", fetch_history)
    site("/do/pause_queue", {"name": "counted"})
    assert re.search(r"<dt>Completed</dt><dd>907</dd>.{0,50}24\sh", site("/").text)


def test_overview_of_a_single_node_has_no_election(site: Site, client: Client) -> None:
    finish(client, "quiet")
    assert "leader" in {mark.kind for mark in client.history().marks}
    for path in ("/", "/queues/quiet"):
        assert "became the leader" not in site(f"{path}?range=1h").text


@pytest.mark.parametrize("reads_body", [False, True])
def test_fastapi_passes_the_form(app: App, client: Client, reads_body: bool) -> None:
    api, ui = FastAPI(), WebUI(app, "/tq")

    async def inspect(request: Request) -> None:
        if reads_body:
            await request.body()

    @api.post("/tq/{path:path}", dependencies=[Depends(inspect)])
    async def view(request: Request, path: str) -> Any:
        return await ui.fastapi(request, path, user="ada", role="operator")

    id = client.submit("job", delay=3_600).id
    TestClient(api, follow_redirects=False).post("/tq/do/cancel_task", data={"id": id}, headers=SAME_SITE)
    assert client.get(id).state == "cancelled"


def test_misuse_is_reported(site: Site, app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    for options in ({"role": "app"}, {"role": None}, {"role": "viewer,admin"}, {"user": object()}):
        with pytest.raises(ConfigError, match=f"`{next(iter(options))}`"):
            site("/", **options)
    for name, value in (("prefix", "tq"), ("prefix", "/"), ("site_url", "javascript:1"), ("log_url", "javascript:1")):
        with pytest.raises(InvalidRequest, match=name):
            WebUI(app, **{"prefix": "/tq", name: value})
    with pytest.raises(ConfigError, match="FastAPI"):
        WebUI(FastAPI(), "/tq")

    async def async_view() -> None:
        site("/")

    with pytest.raises(ConfigError, match="async def"):
        anyio.run(async_view)
    with memory_broker() as broker, app.use(broker.client), pytest.raises(ConfigError, match="test broker"):
        site("/")
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda _name: True))
    with pytest.raises(ConfigError, match="gevent"):
        site("/")


def test_frozen_broker_fails_requests_and_then_refreshes_without_waiting(
    app: App, address: str, sent: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    site, refresh = Site(app), {"X-Refresh": "1"}
    (broker,) = find_brokers(directory_of(address).root)
    broker.suspend()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(brief_connections, "SILENCE_S", 0.2)
            patch.setattr(brief_connections, "OUTAGE_S", 600)
            started_s = time.monotonic()
            assert site("/").status_code == 503
            form = site("/do/pause_queue", {"name": "frozen"})
            assert time.monotonic() - started_s < brief_connections.CALL_TIMEOUT_S
            assert (form.status_code, "data-refreshes" in form.text) == (503, False)
            sent.clear()
            assert (site("/", headers=refresh).status_code, sent) == (503, [])
    finally:
        broker.resume()
    assert [site("/", headers=headers).status_code for headers in ({}, refresh)] == [200, 200]
    assert SILENCE_S < 2


def test_slow_page_continues_while_the_leader_responds(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    list_jobs = AsyncClient.jobs

    async def wait_for_extension(client: AsyncClient, **options: Any) -> Any:
        deadline = anyio.current_effective_deadline()
        while anyio.current_effective_deadline() == deadline:
            await client.who_am_i()
        return await list_jobs(client, **options)

    monkeypatch.setattr(AsyncClient, "jobs", wait_for_extension)
    assert Site(app)("/jobs").status_code == 200


@pytest.mark.release
def test_cluster_records_the_person_and_survives_frozen_nodes(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = sandbox.brokers(3)
    start_all(nodes)
    nodes.sort(key=lambda node: node.is_leader())
    app = App([node.address for node in nodes])
    site = Site(app, api_key=app.client.create_key("shop-ui", "operator").key)
    site("/do/pause_queue", {"name": "mail"})  # A follower forwards this.
    eventually("the change is recorded", lambda: bool(app.client.audit(by="ada")), nodes[0])
    assert [change.by for change in app.client.audit(by="ada")] == ["ada via shop-ui"]
    assert site("/keys", role="admin").status_code == 403

    def time_page(path: str) -> tuple[int, float]:
        started_s = time.monotonic()
        return site(path).status_code, time.monotonic() - started_s

    monkeypatch.undo()
    nodes[0].pause()
    site("/queues")
    assert min(time_page("/queues") for _ in range(5)) < (200, 0.9), "later pages start with another node"
    nodes[2].pause()
    assert min(time_page("/workers")[1] for _ in range(3)) < 2
    assert min(time_page("/bulk/retry_tasks?state=dead")[1] for _ in range(3)) < 2
    app.close()


@pytest.mark.parametrize("is_chunked", [False, True])
def test_oversized_form_is_rejected_without_reading_it_all(site: Site, is_chunked: bool) -> None:
    size = 2 * mounted.FORM_BYTES_MAX
    body = io.BytesIO(b"a" * size)
    environ = {
        "REQUEST_METHOD": "POST",
        "CONTENT_TYPE": "application/x-www-form-urlencoded",
        "HTTP_SEC_FETCH_SITE": "same-origin",
        "wsgi.input": body,
        **({"wsgi.input_terminated": True} if is_chunked else {"CONTENT_LENGTH": str(size)}),
    }
    assert site.ui.flask(flask.Request(environ), "do/cancel_task", user="ada", role="operator")[1] == 413
    assert body.tell() <= (1.1 * mounted.FORM_BYTES_MAX if is_chunked else 0)
