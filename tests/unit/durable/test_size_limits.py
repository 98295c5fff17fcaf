"""Durable tasks whose history or waits do not fit into one message. The tests lower those limits."""

import asyncio
import importlib
import pickle
import pkgutil

import pytest

from tq import App, Fatal, Retry, TaskFailed, current, first, history_size, limits, patched, sleep, step
from tq.attempt.outcomes import error_type_name, is_futile
from tq.durable.history import writer
from tq.durable.history.writer import BATCH_ROWS
from tq.testing import memory_broker
from tq.worker.attempts.routes import STEP_BATCH_TASKS

HOUR = 3600


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


@pytest.mark.parametrize("is_async", [False, True])
def test_replay_reads_every_page_of_the_history(broker, monkeypatch, is_async):
    monkeypatch.setattr(limits, "GRANT_STEP_LOG_BYTES_MAX", 1)
    monkeypatch.setattr(limits, "STEP_LOG_PAGE_BYTES", 1)
    monkeypatch.setattr(writer, "BATCH_BYTES", 1)
    app, calls, runs = App(runtime="asyncio"), [], []

    def work(number: int) -> int:
        calls.append(number)
        return number

    async def awork(number: int) -> int:
        return work(number)

    def job() -> list[int]:
        runs.append([step(work, name="work")(number) for number in range(5)])
        sleep(HOUR)
        return runs[-1]

    async def ajob() -> list[int]:
        runs.append(await asyncio.gather(*map(step(awork, name="work"), range(5))))
        await sleep(HOUR)
        return runs[-1]

    task = app.durable_task(name="job")(ajob if is_async else job)
    broker.run(app)
    assert task.submit().result(timeout=2 * HOUR) == calls == [0, 1, 2, 3, 4]
    assert len(runs) == 2


def test_full_history_fails_the_task_without_repeating_the_unstored_step(broker, monkeypatch):
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 3)
    app, calls = App(), []

    @step(name="work")
    async def work(number: int) -> None:
        calls.append(number)

    @app.durable_task(name="job")
    async def job() -> None:
        for number in range(5):
            await work(number)

    broker.run(app)
    with pytest.raises(TaskFailed, match="MemoryLost"):
        job.submit().result(timeout=HOUR)
    assert calls == [0, 1, 2]


@pytest.mark.parametrize("futile_retries", [0, limits.RESERVES_MAX - 1, limits.RESERVES_MAX])
@pytest.mark.parametrize(
    "small",
    [{"STEP_LOG_ROWS_MAX": 20, "RESERVE_ROWS": 8}, {"STEP_LOG_BYTES_MAX": 2_000, "RESERVE_BYTES": 800}],
    ids=["records", "bytes"],
)
def test_retry_lets_a_fixed_loop_leave_its_full_history(broker, monkeypatch, small, futile_retries):
    for name, value in small.items():
        monkeypatch.setattr(limits, name, value)
    app, is_fixed = App(), False
    usage = app.signal("usage", int)

    @app.durable_task(name="meter")
    def meter(units: int = 0) -> int:
        while units < 60:
            if is_fixed and history_size().percent_full > 50:
                meter.continue_as_new(units)
            units += first(usage, HOUR).value
        return units

    broker.use(app)
    handle = meter.submit()
    for _ in range(60):
        usage.send(handle, 1)
    broker.worker(app)
    for retries in range(futile_retries + 1):
        broker.advance(10)
        assert handle.status().error[0].endswith("MemoryLost")
        is_fixed = retries == futile_retries
        broker.client.retry(handle.id)
    if futile_retries < limits.RESERVES_MAX:
        assert handle.result(timeout=60) == 60
    else:
        with pytest.raises(TaskFailed, match="MemoryLost"):
            handle.result(timeout=60)


def test_cleanup_covers_the_records_in_the_reserve(broker, monkeypatch):
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 4)
    app, undone = App(), []

    @app.task(name="undo")
    def undo() -> None:
        undone.append(broker.client.list(type="child").tasks[0].state)

    @app.task(name="child", delay=HOUR)
    def child() -> None: ...

    @app.durable_task(name="saga")
    def saga() -> None:
        for number in range(6):
            step(abs)(number)
        step(name="book", undo=undo)(lambda: None)()
        child.task().result()

    broker.run(app)
    handle = saga.submit()
    broker.advance(10)
    broker.client.retry(handle.id)
    broker.advance(10)
    assert (handle.cancel(wait=60), undone) == ("cancelled", ["cancelled"])


def test_task_wakes_for_a_child_that_its_suspension_cannot_list(broker, monkeypatch):
    monkeypatch.setattr(limits, "AWAITED_MAX", 1)
    app = App(runtime="asyncio")

    @app.task(name="child")
    async def child(name: str) -> str:
        return name

    @app.durable_task(name="job")
    async def job() -> str:
        listed = asyncio.create_task(child.options(delay=HOUR).task("listed").aresult())
        await sleep(1)
        name = await child.options(delay=100).task("unlisted")
        listed.cancel()
        return name

    broker.run(app)
    assert job.submit().result(timeout=300) == "unlisted"


RECORD_KINDS = [
    "result",
    "tried result",
    "error",
    "undo",
    "value",
    "child",
    "awaited",
    "batch",
    "signal",
    "next run",
    "tried error",
    "patch",
    "name",
]


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "later"])
@pytest.mark.parametrize("bad", ["x" * 5000, object(), "\ud800"], ids=["oversized", "object", "surrogate"])
@pytest.mark.parametrize("kind", RECORD_KINDS)
def test_rejected_write_ends_the_task(broker, monkeypatch, kind, bad, is_first):
    monkeypatch.setattr(limits, "STEP_LOG_ROW_BYTES_MAX", 900)
    app, twice = App(), Retry(max_attempts=2)
    value, signal = app.value("value", str), app.signal("signal", str)
    echo = app.task(name="echo")(lambda text: text)

    def fail() -> None:
        raise ValueError(bad)

    writes = {
        "result": step(lambda: bad, name="work"),
        "tried result": step(lambda: bad, name="work", retry=twice),
        "error": step(fail, name="work"),
        "tried error": step(fail, name="work", retry=twice),
        "undo": lambda: step(lambda text: None, key=1, undo=echo)(bad),
        "value": lambda: value.set(bad),
        "child": lambda: echo.submit(bad),
        "awaited": lambda: echo.task(bad).result(),
        "batch": lambda: echo.submit_many([(bad,)] * 60),
        "signal": lambda: (signal.send(current().id, bad), signal.receive()),
        "next run": lambda: job.continue_as_new(bad),
        "patch": lambda: patched(bad),
        "name": lambda: step(lambda: None, name=bad)(),
    }

    @app.durable_task(name="job", retry=Retry(max_attempts=1))
    def job(state: str = "") -> None:
        if not is_first:
            step(lambda: None, name="prepare")()
        if not state:
            writes[kind]()
        sleep(60)

    broker.run(app)
    handle = job.submit()
    broker.advance(HOUR)
    assert handle.status().state in (("dead",) if "result" in kind else ("dead", "completed"))


def test_own_permanent_errors_are_futile_under_their_stored_names() -> None:
    """A worker of an earlier release recognizes these errors only by their former modules."""
    for name in ("tq.durable", "tq.calls", "tq.attempt"):
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            for cls in vars(importlib.import_module(module.name)).values():
                if isinstance(cls, type) and issubclass(cls, Fatal) and cls is not Fatal:
                    assert is_futile(error_type_name(cls))
                    assert pickle.loads(pickle.dumps(cls)) is cls


def test_largest_batch_of_records_fits_into_one_request() -> None:
    assert BATCH_ROWS * STEP_BATCH_TASKS <= limits.BATCH_TASKS_MAX
