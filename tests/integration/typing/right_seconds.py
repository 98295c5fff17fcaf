# pyright: strict
"""A ``timedelta`` is valid wherever an option takes seconds, and the records' attributes are still floats."""

from datetime import timedelta
from typing import assert_type

import tq
from tq.testing import memory_broker

HOUR = timedelta(hours=1)
app = tq.App(timeout=HOUR, unreachable_timeout=HOUR)
approval = app.promise("approval", bool, expires_in=HOUR, result_ttl=HOUR)
changed = app.signal("changed", int)


@tq.step(timeout=HOUR)
def fetch() -> int:
    raise tq.Snooze(HOUR) if tq.current().wait_cancelled(HOUR) else tq.Retry.after(HOUR)


@app.cron("@daily", grace=HOUR, jitter=HOUR)
@app.durable_task(timeout=HOUR, deadline=HOUR, retry=tq.Retry(backoff_base=HOUR, cap=HOUR))
def remind() -> int:
    return changed.receive(timeout=HOUR)


def use_records() -> None:
    assert_type(tq.Retry(cap=HOUR).cap, float)
    assert_type(tq.Debounce("key", HOUR, at_most=HOUR).seconds, float)
    assert_type(tq.Unique("key", seconds=HOUR).seconds, float | None)
    assert_type(tq.TaskSpec("type", delay=HOUR, timeout=1, deadline=None).delay, float | None)
    assert_type(tq.CronSpec("name", "@daily", tq.TaskSpec("type"), grace=HOUR).grace, float)
    assert_type(tq.GroupSpec("id", open_for=HOUR).open_for, float | None)


async def use_methods(client: tq.Client, async_client: tq.AsyncClient) -> None:
    handle = remind.options(delay=HOUR, expires_in=2 * HOUR).submit()
    assert_type(await handle.aresult(HOUR), int)
    handle.cancel(wait=HOUR, grace=HOUR)
    tq.group([remind.task()]).submit().results(HOUR)
    tq.as_completed([handle], timeout=HOUR)
    client.submit("type", delay=HOUR, request_timeout=HOUR)
    client.set_queue("default", dead_keep=HOUR)
    await async_client.purge_where(older_than=HOUR, timeout=HOUR)
    with memory_broker(lease=HOUR) as broker:
        broker.advance(HOUR)
