"""A saga that raises ``Fatal`` and is compensated completely is a business outcome, and not a problem."""

import json
import re
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import anyio
import pytest

from tests.unit.cli.fake import run
from tests.unit.web.ui.page_requests import open_page
from tests.unit.web.ui.task_page import RENDERER
from tq import App, Fatal, Retry, step
from tq.broker.stats import failures
from tq.broker.stats.prometheus import render_metrics
from tq.observability.metrics import Encoder
from tq.testing import memory_broker
from tq.web.ui.pages import ROUTES
from tq.web.ui.site import Site

pytestmark = pytest.mark.roles(app="operator", reason="reads the diagnostics")


class Declined(Fatal):
    pass


class Shop:
    def __init__(self, broker: Any, **options: Any) -> None:
        self.broker, app = broker, App()

        @app.task(name="release", retry=Retry(max_attempts=1))
        def release(case: str) -> None:
            if case == "stuck":
                raise ConnectionError

        @step(name="reserve", undo=release)
        def reserve(case: str) -> None: ...

        @step(name="charge")
        def charge(case: str) -> Any:
            match case:
                case "declined" | "stuck" | "nothing to undo":
                    raise Fatal("the card was declined")
                case "subclass":
                    raise Declined("the card was declined")
                case "given up":
                    raise KeyError(case)
                case "exhausted":
                    raise ConnectionError
            return object() if case == "bad result" else None

        @app.durable_task(name="sell", give_up_on=KeyError, retry=Retry(max_attempts=1), **options)
        def sell(case: str) -> None:
            if case != "nothing to undo":
                reserve(case)
            charge(case)

        self.sell = sell
        broker.run(app)

    def order(self, *cases: str) -> None:
        for case in cases:
            self.sell.submit(case)
        self.broker.advance(10)

    def count(self, event: str) -> int:
        return sum([count for _queue, name, count in self.broker.client.stats()["events"] if name == event])

    def scrape(self) -> float:
        """Return ``tq_problems{code="dead"}``."""
        node = self.broker._runtime.broker(self.broker._runtime.leader())
        body: list[bytes] = []

        def render() -> Iterator[None]:
            body.append((yield from render_metrics(Encoder(), node.statistics, node.status, node.leadership)))

        list(render())
        return float(re.findall(rb'tq_problems{code="dead"} (.*)', body[0])[0])

    def doctor(self) -> tuple[int, bool]:
        """Return the exit code, and whether the output mentions a failure."""
        result = run(nullcontext(self.broker.client), "doctor")
        return result.exit_code, "test_rollbacks.py" in result.stdout or "dead task" in result.stdout


@pytest.fixture
def shop() -> Iterator[Shop]:
    with memory_broker() as broker:
        yield Shop(broker)


@pytest.mark.parametrize("wait_for_cleanup", [True, False])
@pytest.mark.parametrize("case", ["declined", "subclass"])
def test_rollbacks_are_no_problem(case: str, wait_for_cleanup: bool) -> None:
    with memory_broker() as broker:
        shop = Shop(broker, wait_for_cleanup=wait_for_cleanup)
        shop.order("paid", *[case] * 12)
        (group,) = broker.client.failures()
        assert (group.dead, group.handled, group.rolled_back) == (12, 12, 12)
        assert (shop.count("dead"), shop.count("rolled_back")) == (0, 12)
        assert shop.doctor() == (0, False)


@pytest.mark.parametrize("case", ["stuck", "nothing to undo", "given up", "exhausted", "bad result"])
def test_other_failures_remain_problems(shop: Shop, case: str) -> None:
    shop.order("paid", case)
    assert not any(group.rolled_back or group.handled for group in shop.broker.client.failures())
    assert shop.count("dead") == 1
    assert shop.doctor()[1]


@pytest.mark.parametrize(
    ("cases", "dead", "rolled_back", "problems"),
    [(["declined"] * 2, 0, 2, 0), (["declined", "exhausted", "given up"], 2, 1, 2), (["exhausted"] * 2, 2, 0, 1)],
)
def test_queues_and_the_metric_agree_with_doctor(
    shop: Shop, cases: list[str], dead: int, rolled_back: int, problems: int
) -> None:
    shop.order("paid", *cases)
    (row,) = json.loads(run(nullcontext(shop.broker.client), "queues", "--output", "json").stdout)
    findings = json.loads(run(nullcontext(shop.broker.client), "doctor", "--output", "json").stdout)["findings"]
    assert (row["dead"], row["rolled_back"]) == (dead, rolled_back)
    assert shop.scrape() == sum(finding["about"] == "dead" for finding in findings) == problems


@pytest.mark.parametrize("url", ["/", "/queues", "/queues/default"])
def test_web_pages_do_not_count_rollbacks_as_dead(shop: Shop, url: str) -> None:
    shop.order("paid", "declined", "declined", "exhausted")
    clock = shop.broker._runtime.clock
    page = anyio.run(open_page, Site(ROUTES, RENDERER, clock), shop.broker.async_client, clock, url)
    counts = re.findall(rb'(?:data-l="dead"><a[^>]*>|<dt>Dead</dt><dd[^>]*>)(\d+)<', page.body)
    assert set(counts) == {b"1"}


def test_long_search_is_spread_over_several_scrapes(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failures, "PAGES_PER_SCRAPE", 2)
    monkeypatch.setattr("tq.statemachine.views.failures.TASKS_PER_YIELD", 1)
    shop.order("paid", *["declined"] * 5)
    assert [shop.scrape() for _ in range(4)] == [1, 1, 0, 0]  # At first, the queue's dead tasks are one problem.


def test_type_with_only_rollbacks_is_a_problem_until_one_task_completes(shop: Shop) -> None:
    shop.order("paid")
    shop.broker.advance(7200)
    shop.order(*["declined", "subclass"] * 4, "declined")
    assert shop.doctor() == (0, False)
    shop.order("subclass")
    assert shop.doctor() == (1, True)
    shop.order("paid")
    assert shop.doctor() == (0, False)


def test_compensation_that_rolls_back_is_a_problem() -> None:
    app = App()
    noop = app.task(name="noop")(lambda: None)

    def build_saga(name: str, undo: Any) -> Any:
        def saga() -> None:
            step(name="book", undo=undo)(lambda: None)()
            raise Fatal("no")

        return app.durable_task(name=name)(saga)

    sell = build_saga("sell", build_saga("refund", noop))
    with memory_broker() as broker:
        broker.run(app)
        sell.submit()
        broker.advance(10)
        assert [group.rolled_back for group in broker.client.failures()] == [0, 0]
