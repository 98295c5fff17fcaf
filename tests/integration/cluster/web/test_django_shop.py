"""The example shop's web UI in a real browser, behind Django's login."""

import re
import shutil
import socket
import sys
from collections.abc import Iterator

import attrs
import pytest
from playwright.sync_api import Page, Route, expect

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually, find_free_ports
from tests.integration.cluster.web.browser import launch_browser
from tests.support.postgresql import postgresql
from tq import Client

WAIT_MS = 90_000
FULFIL_ID = "01a29d3e-7d6b-7d98-84a2-8a4896e2ea61"
SETUP = f"""
from django.contrib.auth.models import User
from django.core.management import call_command
from store.tasks import fulfil, send_receipt

call_command("migrate")
User.objects.create_superuser("ada", password="secret")
User.objects.create_user("customer", password="secret")
send_receipt.enqueue(1)  # This order does not exist yet.
fulfil.options(id="{FULFIL_ID}").submit(77)
"""


@attrs.frozen
class Shop:
    url: str
    page: Page

    def sign_in(self, name: str) -> None:
        self.page.fill("[name=username]", name)
        self.page.fill("[name=password]", "secret")
        with self.page.expect_navigation():
            self.page.get_by_role("button", name="Sign in").click()


@pytest.fixture(scope="module")
def shop(shared_sandbox: Sandbox, shared_broker: Broker) -> Iterator[Shop]:
    sandbox, (port,) = shared_sandbox, find_free_ports(1)
    shutil.copytree(ROOT / "docs/examples/django_shop", sandbox.folder, dirs_exist_ok=True)
    with (sandbox.folder / "settings.py").open("a") as settings:  # The default hasher takes a second.
        settings.write('PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]\n')
    with postgresql() as database, launch_browser() as browser:
        environ = {"PGHOST": database.folder, "PGUSER": "tq", "PGDATABASE": "postgres", "PYTEST_VERSION": ""}
        environ["TQ_BROKERS"] = shared_broker.address
        setup = sandbox.process("setup", [sys.executable, "manage.py", "shell", "-c", SETUP], environ=environ)
        setup.start()
        assert setup.wait(120) == 0, setup.tail()
        sandbox.process("worker", [sys.executable, "manage.py", "tq_worker"], environ=environ).start()
        gunicorn = [sys.executable, "-m", "gunicorn", "wsgi", "--no-control-socket", "--bind", f"127.0.0.1:{port}"]
        server = sandbox.process("web", gunicorn, environ=environ)
        server.start()

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        eventually("the site listens", is_listening, server, 120)
        page = browser.new_context().new_page()
        page.set_default_timeout(WAIT_MS)
        yield Shop(f"http://127.0.0.1:{port}", page)


@pytest.fixture
def page(shop: Shop) -> Iterator[Page]:
    """The shop's overview for a superuser. The test fails if a script reports an error."""
    page, errors = shop.page, []
    page.on("pageerror", lambda error: errors.append(error))
    page.context.clear_cookies()
    page.goto(f"{shop.url}/tq/")
    shop.sign_in("ada")
    yield page
    page.unroute_all()
    page.goto("about:blank")  # Stop the automatic refresh.
    assert errors == []


def test_customer_is_not_admitted(shop: Shop) -> None:
    shop.page.context.clear_cookies()
    shop.page.goto(f"{shop.url}/tq/tasks")
    shop.sign_in("customer")
    assert shop.page.url == f"{shop.url}/login?next=/tq/tasks"


def test_staff_retries_a_dead_task_and_returns_to_the_site(shop: Shop, page: Page) -> None:
    page.get_by_role("navigation").get_by_role("link", name="Tasks", exact=True).click()
    page.get_by_role("link", name="store.tasks.send_receipt").click()
    expect(page.locator(".why .state")).to_have_text("dead", timeout=WAIT_MS)
    assert page.request.post(f"{shop.url}/orders", form={"email": "ada@example.org"}).json() == {"order": 1}
    page.get_by_role("button", name="Retry", exact=True).click()
    expect(page.locator(".why .state")).to_have_text("completed", timeout=WAIT_MS)

    page.set_viewport_size({"width": 375, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 375
    page.get_by_role("link", name="Back to site").click()
    page.wait_for_url(f"{shop.url}/exports")


def test_staff_watches_a_log(shop: Shop, page: Page, client: Client) -> None:
    page.goto(f"{shop.url}/tq/tasks/{FULFIL_ID}")
    log = page.locator("pre.log")
    expect(log).to_have_text(re.compile(r"^[^\n]*order 77 is waiting for its payment$"), timeout=WAIT_MS)
    client.submit("store.tasks.confirm_payment", b'{"order": 77}', content_type="application/json")
    expect(log).to_have_text(re.compile(r"^[^\n]*its payment\n[^\n]*order 77 is paid$"), timeout=WAIT_MS)


def test_lost_session_leads_to_the_login_and_back(shop: Shop, page: Page) -> None:
    page.goto(f"{shop.url}/tq/workers")
    page.context.clear_cookies()
    page.wait_for_url(re.compile("/login"))
    shop.sign_in("ada")
    assert page.url == f"{shop.url}/tq/workers"


def test_tab_leaves_when_the_application_denies_it(page: Page) -> None:
    """FastAPI and Flask views often respond with 403 instead of a redirect."""
    page.route(page.url, lambda route: route.fulfill(status=403, body="<h1>Forbidden</h1>", content_type="text/html"))
    expect(page.locator("h1")).to_have_text("Forbidden", timeout=WAIT_MS)


@pytest.mark.parametrize("body", ["<body data-refreshes><main></main>", "Bad gateway"], ids=["tq", "proxy"])
def test_tab_backs_off_during_an_outage(page: Page, body: str) -> None:
    def fail(route: Route) -> None:
        route.fulfill(status=503, body=body, content_type="text/html")

    def refresh() -> int:
        return page.evaluate("refresh().then(() => pauseMs)")

    url, page = page.url, page.context.new_page()
    page.add_init_script("setTimeout = () => {}")  # Only the test refreshes this tab.
    page.goto(url)
    page.route(page.url, fail)
    assert [refresh() for _ in range(5)] == [4_000, 8_000, 16_000, 30_000, 30_000]
    page.unroute_all()
    assert any(refresh() == 2_000 for _ in range(10))
    page.close()
