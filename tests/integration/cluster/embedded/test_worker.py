"""An embedded worker in the test's own process. The tests share one broker."""

import asyncio
import logging
import os
import signal
import sqlite3
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trio
import uvloop

from tests.integration.cluster.embedded.queues import WAIT_S, until
from tests.support.outbox import begin_outbox
from tq import App, InvalidState, ResourceFailed, Retry, TaskFailed, WaitTimeout, as_completed, current, resource, step
from tq.contrib.outbox import create_tables

ONCE = Retry(max_attempts=1)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("embedded") / f"a long path, {'x' * 100}"
    with pytest.MonkeyPatch.context() as patch:  # A compensation waits for one lease.
        patch.setenv("TQ_LEASES__LEASE_MS", "6000")
        patch.setenv("TQ_LEASES__HEARTBEAT_MS", "500")
        with App(runtime="trio").embedded(path, concurrency=0):
            yield path


@pytest.fixture
def app():
    with App(runtime="asyncio") as app:
        yield app


@pytest.fixture
def gate():
    gate = threading.Event()
    yield gate
    gate.set()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_tasks_share_the_hosts_loop_and_cannot_end_it(app, directory, run):
    async def leave():
        sys.exit(3)

    @app.task(retry=ONCE)
    async def exits() -> None:
        await asyncio.gather(leave())

    @app.task
    async def is_on_host(loop=resource()) -> bool:
        return loop is asyncio.get_running_loop() and (await asyncio.to_thread(threading.current_thread)).daemon

    async def main():
        loop, own = asyncio.get_running_loop(), asyncio.create_task(asyncio.Event().wait())
        async with app.embedded(directory, resources={"loop": loop}):
            with pytest.raises(TaskFailed, match="SystemExit"):
                await (await exits.asubmit()).aresult(timeout=WAIT_S)
            assert await (await is_on_host.asubmit()).aresult(timeout=WAIT_S)
            assert not (await asyncio.to_thread(threading.current_thread)).daemon
        assert (own.done(), loop.get_task_factory(), loop.get_exception_handler()) == (False, None, None)

    run(main())


def test_cancelled_trio_host_stops_its_worker(app, directory):
    @app.task
    async def one() -> int:
        return 1

    async def main():
        with trio.CancelScope() as scope:
            async with app.embedded(directory):
                assert await (await one.asubmit()).aresult(timeout=WAIT_S) == 1
                scope.cancel()
                await trio.sleep_forever()

    trio.run(main)
    assert not app.client.workers()


def test_blocked_loop_is_reported_and_claims_nothing(app, directory):
    ran = threading.Event()

    @app.task
    async def needs_loop() -> None: ...

    @app.task
    def threaded() -> None:
        ran.set()

    async def main():
        async with app.embedded(directory) as embedded:
            until(embedded.health_problem)
            with ThreadPoolExecutor() as pool:
                handle = pool.submit(threaded.submit).result()
            assert not ran.wait(0.5)
            await handle.aresult(timeout=WAIT_S)

    asyncio.run(main())


def test_timed_out_thread_keeps_its_slot_and_is_reported(app, directory, gate):
    seen = []

    @app.task(timeout=1, order_key="key", retry=ONCE)
    def stuck() -> None:
        until(gate.is_set)
        seen.append(current().cancelled)

    with app.embedded(directory, concurrency=1) as embedded:
        with pytest.raises(TaskFailed):
            stuck.submit().result(timeout=WAIT_S)
        until(embedded.health_problem)
        gate.set()
        until(lambda: embedded.health_problem() is None)
    assert seen == [True]


@pytest.mark.parametrize("kind", ["def", "to_thread"])
def test_cancelled_step_is_compensated_after_it_has_finished(app, directory, gate, kind):
    events = []

    @app.task
    def refund() -> None:
        events.append("refunded")

    def charge() -> None:
        events.append("charging")
        current().wait_cancelled(WAIT_S)
        gate.wait(0.5)  # A compensation must not start in this time.
        events.append("charged")

    async def charge_in_thread() -> None:
        await asyncio.to_thread(charge)

    def sell() -> None:
        step(charge, name="charge", undo=refund)()
        step(lambda: events.append("shipped"), name="ship")()

    async def sell_on_loop() -> None:
        await step(charge_in_thread, name="charge", undo=refund)()

    saga = app.durable_task(sell if kind == "def" else sell_on_loop)

    async def main():
        async with app.embedded(directory):
            handle = await saga.asubmit()
            await asyncio.to_thread(until, lambda: events)
            await handle.acancel()
            await asyncio.to_thread(until, lambda: len(events) >= 3)

    asyncio.run(main())
    assert events == ["charging", "charged", "refunded"]


def test_cancellation_ends_a_threads_wait_in_tq(app, directory):
    began, ended = set(), set()

    @app.task(delay=3600)
    def later() -> None: ...

    waits = {
        "result": lambda: later.submit().result(),
        "client": lambda: app.client.wait(later.submit().id),
        "events": lambda: list(app.client.events()),
        "as_completed": lambda: list(as_completed([later.submit()])),
    }

    @app.task
    def wait(kind: str) -> None:
        try:
            began.add(kind)
            waits[kind]()
        finally:
            ended.add(kind)

    with app.embedded(directory):
        handles = [wait.submit(kind) for kind in waits]
        until(lambda: began == set(waits))
        for handle in handles:
            handle.cancel()
        until(lambda: ended == set(waits))


def test_sigterm_starts_the_drain_and_reaches_the_host(app, directory, gate):
    received, began = [], threading.Event()

    @app.task
    def drains() -> None:
        began.set()
        until(lambda: current().draining)

    def on_signal(number, _frame):
        received.append(number)

    previous = signal.signal(signal.SIGTERM, on_signal)
    try:
        with app.embedded(directory, drain=WAIT_S) as embedded:
            handle = drains.submit()
            assert began.wait(WAIT_S)
            signal.raise_signal(signal.SIGTERM)
            handle.result(timeout=WAIT_S)
            assert embedded.health_problem()
        assert (received, signal.getsignal(signal.SIGTERM)) == ([signal.SIGTERM], on_signal)
    finally:
        signal.signal(signal.SIGTERM, previous)


def test_unlimited_waits_end_after_sigterm(app, tmp_path):
    progress = app.value("progress", int)

    @app.task
    def render() -> str:
        return "rendered"

    waits = [
        lambda: handle.result(),
        lambda: asyncio.run(handle.aresult()),
        lambda: list(as_completed([handle])),
        lambda: list(handle.stream()),
        lambda: list(progress.watch(handle)),
    ]
    previous = signal.signal(signal.SIGTERM, lambda _number, _frame: None)
    try:
        with ThreadPoolExecutor(len(waits)) as requests, app.embedded(tmp_path, drain=0):
            signal.raise_signal(signal.SIGTERM)
            until(lambda: not app.client.workers())
            handle = render.submit()
            errors = [request.exception(WAIT_S) for request in [*map(requests.submit, waits)]]
            assert [type(error) for error in errors] == [WaitTimeout] * len(waits)
    finally:
        signal.signal(signal.SIGTERM, previous)
    with app.embedded(tmp_path):
        assert handle.result() == "rendered"


def test_error_has_the_lines_that_the_host_wrote(app, directory, caplog):
    @app.task(retry=ONCE)
    def fails() -> None:
        logging.getLogger("shop").warning("order %d", 4711)
        logging.getLogger("shop").debug("order %d", 4712)
        raise LookupError

    with app.embedded(directory):
        handle = fails.submit()
        error = str(app.client.wait(handle.id, WAIT_S).error)
    assert (error.count("order 4711"), error.count("order 4712")) == (1, 0)
    assert any(line.strip() == "raise LookupError" for line in caplog.text.splitlines())
    assert not caplog.handler.filters


def test_status_has_the_queues_address(app, directory):
    with app.embedded(directory, concurrency=0):
        assert app.client.cluster_status()["nodes"][0]["address"] == f"embedded:{directory}"


def test_task_that_is_declared_too_late_is_reported(app, directory, caplog):
    app.task(name="early-task")(lambda: 1)
    with app.embedded(directory):
        late = app.task(name="late-task")(lambda: 2)
        until(lambda: late.name in caplog.text)
        handle = late.submit()
        with ThreadPoolExecutor() as pool:
            pool.submit(handle.result, WAIT_S)
            until(lambda: any(record.name == "tq.client.waiting" for record in caplog.records))
            handle.cancel()
    assert "`tq worker" not in caplog.text
    assert "early-task" not in caplog.text


def test_outbox_is_relayed(app, directory, tmp_path):
    @app.task
    def two() -> int:
        return 2

    url = f"sqlite:///{tmp_path}/shop.db"
    create_tables(url)
    with app.embedded(directory, outbox=url), closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        with connection, begin_outbox(connection):
            handle = two.submit()
        until(lambda: app.client.list(type=two.name).tasks)
        assert handle.result(timeout=WAIT_S) == 2


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_block_can_follow_a_failed_start_but_cannot_nest_or_be_inherited(app, directory):
    app.resource("db")(lambda: 1 / 0)

    @app.task(name="read")
    def read(db: int = resource()) -> int:
        return db

    with pytest.raises(ResourceFailed), app.embedded(directory):
        pass
    with app.embedded(directory, resources={"db": 3}) as embedded:
        with pytest.raises(InvalidState), app.embedded(directory):
            pass
        if not (pid := os.fork()):
            os._exit(embedded.health_problem() is None)
        assert os.waitpid(pid, 0)[1] == 0
        handle = read.submit()
        handle.result(timeout=WAIT_S)
    assert handle.result() == 3  # The app keeps its address.
