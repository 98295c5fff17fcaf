"""No period has more starts than a rate with the default burst allows."""

import pytest

from tq import App
from tq.testing import memory_broker


def run_backlog(kind, rate, count):
    """Return the start times in milliseconds of a backlog that arrives while its limit is unused."""
    app = App()
    options = {"named": {"limits": [app.limit("crm", rate=rate)]}, "key": {"rate_key": "crm", "rate": rate}}
    call = app.task(name="call", **options.get(kind, {"rate_key": "crm"} if kind == "key of a queue" else {}))(
        lambda: None
    )
    with memory_broker() as broker:
        if "queue" in kind:
            broker.client.set_queue("default", **{"rate" if kind == "queue" else "key_rate": rate})
        broker.run(app, concurrency=32)
        handles = call.submit_many([()] * count)
        broker.run_until_done()
        return sorted(round(handle.status().started_at * 1000) for handle in handles)


@pytest.mark.parametrize("kind", ["named", "key", "queue", "key of a queue"])
@pytest.mark.parametrize(
    ("rate", "starts", "period_ms"),
    [("1/s", 1, 1_000), ("5/s", 5, 1_000), ("20/s", 20, 1_000), ("3/50ms", 3, 50), ("7/m", 7, 60_000)],
)
def test_a_period_has_at_most_the_rate_and_a_backlog_gets_most_of_it(kind, rate, starts, period_ms):
    times = run_backlog(kind, rate, 2 * starts + 1)
    assert min(later - first for first, later in zip(times, times[starts:], strict=False)) >= period_ms
    assert times[-1] - times[0] <= 2 * period_ms / 0.9 + 20


@pytest.mark.parametrize("kind", ["named", "key", "queue"])
def test_a_burst_that_is_set_comes_on_top_of_the_rate(kind):
    times = run_backlog(kind, "5/s burst 3", 8)
    assert 1_000 <= times[-1] - times[0] <= 1_020
