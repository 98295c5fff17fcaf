"""A worker warns once per task type when a handler overlaps or repeats despite its options."""

import asyncio
from contextlib import suppress

import pytest

from tq import App, Retry, Unique, step
from tq.broker.leader.overrun_watch import OverrunWatch
from tq.statemachine.attempts import overruns
from tq.statemachine.log_formats import FORMAT
from tq.testing import memory_broker
from tq.worker.attempts.warnings import OVERLAP_EVENT, OVERRUN_EVENT

ONCE = Retry(max_attempts=1)


async def block() -> None:
    """Outlast an interruption, like a blocking call."""
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(100)
    await asyncio.sleep(1.5)


def run_twice(app, submit, event) -> list[dict]:
    with memory_broker() as broker:
        worker = broker.run(app)
        for _ in range(2):
            submit()
            broker.run_until_done()
            broker.advance(5)
        return [fields for name, fields in worker.log_events if name == event]


@pytest.mark.parametrize("time_limit", ["timeout", "deadline"])
@pytest.mark.parametrize("key", ["order_key", "concurrency_key", "unique"])
def test_overrun_with_a_key_is_reported(time_limit, key):
    app = App()
    task = app.task(name="write", retry=ONCE)(block).options(**{time_limit: 3, key: "page"})
    (warning,) = run_twice(app, task.submit, OVERRUN_EVENT)
    assert (warning["type"], warning["holds"]) == ("write", [key])


@pytest.mark.parametrize("keeps_keys", [True, False])
def test_warning_matches_what_the_leader_does_with_the_key(monkeypatch, keeps_keys):
    if not keeps_keys:  # A leader of 0.15.0 behaves like this in log format 13.
        monkeypatch.setattr(overruns, "OVERRUNS_FORMAT", FORMAT + 1)
        monkeypatch.setattr(OverrunWatch, "on_heartbeat", lambda *_arguments: None)
    app, events = App(), []

    @app.task(name="write", retry=ONCE, timeout=3)
    async def write() -> None:
        events.append("start")
        await block()
        events.append("end")

    with memory_broker() as broker:
        worker = broker.run(app)
        write.options(order_key="page").submit_many([(), ()])
        broker.advance(20)
        warnings = [name for name, _fields in worker.log_events if name in (OVERLAP_EVENT, OVERRUN_EVENT)]
    assert (events[1], warnings) == (("end", [OVERRUN_EVENT]) if keeps_keys else ("start", [OVERLAP_EVENT]))


@pytest.mark.parametrize("options", [{"during": "pending"}, {"seconds": 4}])
def test_unique_key_that_does_not_depend_on_the_attempt_is_not_reported(options):
    app = App()
    task = app.task(name="write", retry=ONCE, timeout=3)(block).options(unique=Unique("page", **options))
    assert not run_twice(app, task.submit, OVERRUN_EVENT)


@pytest.mark.parametrize("owner", ["task", "step"])
@pytest.mark.parametrize(("value", "expected"), [({"concurrency": 1}, [["limit api"]]), ({"rate": "5/s"}, [])])
def test_overrun_is_reported_only_for_concurrency_limits(owner, value, expected):
    app = App()
    limits = [app.limit("api", **value)]
    call = step(block, limits=limits) if owner == "step" else block

    @app.durable_task(name="write", timeout=3, retry=ONCE, limits=limits if owner == "task" else [])
    async def write() -> None:
        await call()

    assert [warning["holds"] for warning in run_twice(app, write.submit, OVERRUN_EVENT)] == expected


@pytest.mark.parametrize(("overlap", "expected"), [("skip", [["schedule write"]]), ("allow", [])])
def test_overrun_is_reported_only_for_a_schedule_without_overlap(overlap, expected):
    app = App()
    app.cron("@every 1m", overlap=overlap)(app.task(name="write", retry=ONCE, timeout=3)(block))
    with memory_broker() as broker:
        worker = broker.run(app)
        broker.advance(90)
        assert broker.client.list(type="write", state="dead").tasks
        assert [fields["holds"] for name, fields in worker.log_events if name == OVERRUN_EVENT] == expected


@pytest.mark.parametrize(("settings", "expected"), [({"concurrency": 1}, [["queue default"]]), ({"rate": "9/s"}, [])])
def test_overrun_is_reported_for_the_concurrency_limit_of_its_queue(settings, expected):
    app = App()
    task = app.task(name="write", retry=ONCE, timeout=3)(block)
    with memory_broker() as broker:
        broker.client.set_queue("default", **settings)
        worker = broker.run(app)
        task.submit_many([(), ()])
        broker.advance(20)
        assert [fields["holds"] for name, fields in worker.log_events if name == OVERRUN_EVENT] == expected


def test_handler_that_stops_in_time_is_not_reported():
    app = App()

    @app.task(name="write", timeout=3, retry=ONCE)
    async def write() -> None:
        await asyncio.sleep(100)

    assert not run_twice(app, write.options(order_key="page").submit, OVERRUN_EVENT)
