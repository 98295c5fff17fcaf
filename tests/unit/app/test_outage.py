"""An outage stores and logs little, and an operator can end it."""

import html
import re

import anyio
import pytest

from tests.unit.web.ui.page_requests import open_page
from tests.unit.web.ui.task_page import RENDERER
from tq import App, Retry, Snooze, sleep, step
from tq.testing import memory_broker
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import Site

RETRY = Retry(backoff_base=1_000, jitter=0)
app = App()
provider = {}


def call() -> str:
    provider["calls"] += 1
    if not provider["is_up"]:
        raise ConnectionError(f"request {provider['calls']} was refused")
    return "paid"


pay = step(call)


@step
def reserve() -> None:
    provider["reservations"] += 1


@app.durable_task(name="durable", retry=RETRY)
def durable() -> str:
    reserve()
    return pay()


@app.durable_task(name="sleeper")
def sleeper() -> None:
    sleep(1_000)


@app.task(name="snoozer")
def snoozer() -> None:
    raise Snooze(1_000)


plain = app.task(name="plain", retry=RETRY)(call)


@pytest.mark.roles(app="operator", reason="retries tasks")
@pytest.mark.parametrize("task", [plain, durable], ids=lambda task: task.name)
def test_outage_ends_on_request(task):
    provider.update(calls=0, reservations=0, is_up=False)
    with memory_broker() as broker:
        worker = broker.worker(app)
        handle, others = task.submit(), [sleeper.submit(), snoozer.submit(), task.options(delay=1_000).submit()]
        for _ in range(5):
            broker.advance(5)
            provider["is_up"] = provider["calls"] == 5
            assert broker.client.retry_where(state="scheduled").done == 1
        assert handle.result(timeout=5) == "paid"
        assert [other.status().state for other in others] == ["waiting", "scheduled", "scheduled"]
        errors = [attempt.error for attempt in broker.client.get(handle.id).history if attempt.error]
    assert [bool(traceback) for _type, _message, traceback in errors] == [True, False, False, False, True]
    assert (provider["calls"], provider["reservations"]) == (6, task is durable)
    failures = [fields for event, fields in worker.log_events if event == "attempt failed"]
    assert ["exception" in fields for fields in failures] == [True, False, False, False, False]


@pytest.mark.roles(app="operator", reason="previews a retry")
def test_web_ui_offers_to_end_the_backoffs():
    provider.update(calls=0, is_up=False)
    with memory_broker() as broker:
        broker.run(app)
        plain.submit()
        plain.options(delay=1_000).submit()
        broker.advance(5)
        clock = broker._runtime.clock

        def read(url):
            page = anyio.run(open_page, Site(ROUTES, RENDERER, clock), broker.async_client, clock, url)
            return html.unescape(bytes(page.body).decode())

        for url in ("/failures", "/tasks?state=scheduled"):
            (link,) = re.findall(r'href="(/bulk/retry_tasks[^"]*)"', read(url))
            assert "Retry 1 task?" in read(link)
