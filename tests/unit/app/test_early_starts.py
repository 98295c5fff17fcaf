"""The warning about a retry that makes scheduled tasks due early."""

import pytest

from tests.unit.app.shop import Shop
from tq import group
from tq.client.operations import retry_warnings
from tq.util.warn_once import OnceLogger

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")

WEEK = 7 * 86_400
SHAPES = {
    "call": lambda call: call("a"),
    "chain": lambda call: call("a").then(call("b", is_scheduled=False)),
    "group": lambda call: group([call("a"), call("b")]),
}
RETRIES = {
    "filter": lambda shop, handle, **options: shop.client.retry_where(state="cancelled", **options),
    "IDs": lambda shop, handle, **options: shop.client.retry_many([shop.find(name).id for name in "ab"], **options),
    "one ID": lambda shop, handle, **options: shop.client.retry(shop.find("a").id, **options),
    "handle": lambda shop, handle, **options: handle.retry(**options),
    "saved handle": lambda shop, handle, **options: shop.app.workflow(handle.id).retry(**options),
}


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.setattr(retry_warnings, "_EARLY_STARTS", OnceLogger("tq.client"))
    with Shop().running() as shop:
        yield shop


def submit_and_cancel(shop, shape, option):
    start = {option: shop.at(WEEK) if option == "not_before" else WEEK}
    handle = SHAPES[shape](lambda name, is_scheduled=True: shop.call(name, **start if is_scheduled else {})).submit()
    handle.cancel(wait=10)
    return handle


def count_warnings(caplog) -> int:
    return sum(record.name == "tq.client" for record in caplog.records)


@pytest.mark.parametrize(
    ("shape", "option", "retry", "is_early", "warnings"),
    [
        ("call", "not_before", "filter", True, 1),
        ("call", "delay", "filter", True, 1),
        ("group", "not_before", "IDs", True, 1),
        ("group", "delay", "handle", True, 1),
        ("group", "delay", "saved handle", True, 1),
        ("chain", "delay", "handle", True, 1),
        ("chain", "delay", "saved handle", True, 1),
        ("group", "not_before", "handle", False, 0),
        ("chain", "not_before", "handle", False, 0),
        ("chain", "not_before", "saved handle", False, 0),
        ("call", "not_before", "one ID", True, 0),
        ("chain", "delay", "one ID", True, 0),
        ("call", "delay", "handle", True, 0),
        ("call", "delay", "saved handle", True, 0),
    ],
)
def test_early_start_is_reported_unless_one_task_was_retried(shop, caplog, shape, option, retry, is_early, warnings):
    RETRIES[retry](shop, submit_and_cancel(shop, shape, option))
    shop.advance(1)
    assert ("a" in shop.started_s, count_warnings(caplog)) == (is_early, warnings)


@pytest.mark.parametrize("retry", ["filter", "IDs", "handle", "saved handle"])
def test_retry_with_a_sufficient_delay_is_not_reported(shop, caplog, retry):
    RETRIES[retry](shop, submit_and_cancel(shop, "group", "delay"), delay=WEEK)
    assert not count_warnings(caplog)


@pytest.mark.parametrize("has_started", [False, True])
def test_task_that_is_due_or_has_started_is_not_reported(shop, caplog, has_started):
    handle = shop.call("a", delay=60).submit()
    if has_started:
        handle.steps[0].update(delay=0)
        shop.advance(1)
    handle.cancel(wait=10)
    shop.advance(0 if has_started else 60)
    assert shop.client.retry_where(state="cancelled").done == 1
    assert not count_warnings(caplog)


def test_warning_is_not_repeated(shop, caplog):
    for _ in range(2):
        submit_and_cancel(shop, "call", "delay")
        assert shop.client.retry_where(state="cancelled").done == 1
    assert count_warnings(caplog) == 1
