"""``now`` and ``anow``, and event loops that run for ten virtual years."""

import asyncio
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated

import anyio
import pytest
from pydantic import AfterValidator, BaseModel, Field

from tq import (
    App,
    ClientMiddleware,
    Fatal,
    Middleware,
    Retry,
    Snooze,
    TaskFailed,
    WaitTimeout,
    anow,
    current,
    first,
    group,
    now,
    sleep,
    step,
)
from tq.durable.replay import warnings
from tq.durable.replay.step_log import StepLog
from tq.testing import inline, memory_broker
from tq.util.warn_once import OnceLogger

START = datetime(2031, 5, 1, tzinfo=UTC)
YEAR = timedelta(days=365)


def test_replays_repeat_each_reading_of_the_clusters_clock() -> None:
    app, runs = App(), []

    @app.durable_task(name="job")
    def job() -> None:
        runs.append(times := [now()])
        sleep(3600)
        times += [step(name="read")(lambda: now().isoformat())(), now()]
        sleep(3600)

    with inline(app, start=START) as broker:
        handle = job.submit()
        handle.result()
        names = [each.name for each in broker.client.steps(handle.id).steps]
    later = START + timedelta(hours=1)
    assert runs == [[START], *[[START, later.isoformat(), later]] * 2]
    assert names == ["tq.now", "sleep", "read", "tq.now", "sleep"]


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_loop_runs_for_ten_years(runtime: str) -> None:
    app = App(runtime=runtime)

    @step(name="read")
    async def read() -> datetime:
        started = now()
        await anyio.sleep(0.001)
        return started

    @app.durable_task(name="loop")
    async def loop(years: list[int]) -> list[int]:
        years += [(await read() - START) // YEAR, (await anow() - START) // YEAR]
        if len(years) > 20:
            return years
        await sleep(YEAR)
        return loop.continue_as_new(years)

    with memory_broker(start=START) as broker:
        broker.run(app)
        assert loop.submit([]).result(timeout=11 * YEAR) == sorted([*range(11)] * 2)


def test_plain_task_reads_the_virtual_clock_without_a_history() -> None:
    app = App()

    @app.task(name="job")
    async def job() -> list[datetime]:
        return [now(), await anow()]

    with inline(app, start=START):
        assert job.submit().result() == [START, START]


def test_plain_task_with_steps_stores_no_reading() -> None:
    app, readings = App(), []

    @step(name="fetch")
    async def fetch() -> None: ...

    @app.task(name="job", retry=Retry(max_attempts=3, backoff_base=60))
    async def job() -> None:
        await fetch()
        readings.append(now())
        if current().attempt < 3:
            raise ConnectionError

    with inline(app) as broker:
        handle = job.submit()
        handle.result()
        assert [each.name for each in broker.client.steps(handle.id).steps] == ["fetch"]
    assert len(set(readings)) == 3


def test_middleware_around_a_durable_task_stores_no_reading() -> None:
    readings = []

    class Audit(Middleware):
        def before(self, ctx) -> None:
            readings.append(now())

        def after(self, ctx, outcome) -> None:
            readings.append(now())

    app = App(worker_middleware=[Audit()])

    @app.durable_task(name="job")
    def job() -> None:
        sleep(now() + timedelta(hours=1))

    with inline(app, start=START) as broker:
        handle = job.submit()
        handle.result()
        assert [each.name for each in broker.client.steps(handle.id).steps] == ["tq.now", "sleep"]
    assert (readings[0], readings[-1]) == (START, START + timedelta(hours=1))


def test_blocking_call_in_a_durable_coroutine_is_rejected() -> None:
    app = App()

    @app.durable_task(name="job", give_up_on=Exception)
    async def job() -> None:
        now()

    with inline(app), pytest.raises(TaskFailed, match="anow"):
        job.submit().result()


def test_system_clock_is_read_outside_a_task() -> None:
    before = time.time()
    assert before - 0.001 <= now().timestamp() <= time.time() + 0.001


def finish(app: App, *args: object):
    with memory_broker(start=START) as broker:
        broker.run(app)
        return app.tasks["job"].submit(*args).result(timeout=7200)


@pytest.mark.parametrize("pause_on", [(), ConnectionError], ids=["retry", "pause"])
@pytest.mark.parametrize("sets_value", [False, True])
@pytest.mark.parametrize("source", ["step", "child", "function"])
def test_reading_in_a_handler_does_not_affect_the_retry(source: str, sets_value: bool, pause_on) -> None:
    app, calls, ends = App(), [], []
    status = app.value("status", str)

    def charge() -> None:
        calls.append(None)
        if len(calls) < 3:
            raise ConnectionError

    child = app.task(name="child", retry=Retry(max_attempts=1))(charge)
    sources = {"step": step(charge, name="charge"), "child": lambda: child.task().result(), "function": charge}

    @app.durable_task(name="job", retry=Retry(backoff_base=60), pause_on=pause_on)
    def job() -> None:
        now()
        try:
            sources[source]()
            step(lambda: None, name="ship")()
        except Exception:
            now()
            raise
        finally:
            ends.append(now())
            if sets_value:
                status.set("ended")

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        for _ in range(2 if source == "child" else 0):  # Only an operator retries a task whose child has failed.
            broker.advance(60)
            broker.client.retry(handle.id)
        handle.result(timeout=7200)
    assert len(calls) == 3
    assert ends[0] < ends[-1] == max(ends)


@pytest.mark.parametrize("runtime", ["asyncio", "trio", "gather"])
@pytest.mark.parametrize("failures", [2, 99])
def test_readings_of_concurrent_handlers_do_not_affect_the_retry(runtime: str, failures: int) -> None:
    app, calls = App(runtime=runtime.replace("gather", "asyncio")), []

    @step(name="charge")
    async def charge(seconds: int) -> None:
        await anyio.sleep(seconds)
        calls.append(seconds)
        if seconds == 1 and calls.count(1) <= failures:
            raise ConnectionError

    async def branch(seconds: int) -> None:
        try:
            await charge(seconds)
        finally:
            await anow()

    @app.durable_task(name="job", retry=Retry(max_attempts=4))
    async def job() -> None:
        if runtime == "gather":
            for error in filter(None, await asyncio.gather(branch(1), branch(0), return_exceptions=True)):
                raise error
        else:
            async with anyio.create_task_group() as branches:
                branches.start_soon(branch, 1)
                branches.start_soon(branch, 2)

    if failures == 2:
        finish(app)
        assert (calls.count(1), len(calls)) == (3, 4)
    else:
        with pytest.raises(TaskFailed):
            finish(app)
        assert calls.count(1) == 4


@pytest.mark.parametrize("is_step", [True, False])
def test_reading_in_a_handler_is_kept_once_a_step_follows(is_step: bool) -> None:
    app, reports = App(), []

    def charge() -> None:
        raise ConnectionError

    @step(name="report")
    def report(at: datetime) -> None:
        reports.append(at)
        if len(reports) == 1:
            raise TimeoutError

    @app.durable_task(name="job")
    def job() -> None:
        try:
            (step(charge, name="charge") if is_step else charge)()
        except ConnectionError:
            report(now())
        sleep(60)

    finish(app)
    assert reports == [START, START]


@pytest.mark.parametrize("reader", ["main", "branch"])
@pytest.mark.parametrize("use", ["step", "running step", "submission", "child"])
@pytest.mark.parametrize("suspends", [False, True])
def test_time_that_another_branch_has_used_survives_retries(reader: str, use: str, suspends: bool) -> None:
    app, read, used, ends = App(), set(), [], []

    @step(name="charge")
    async def charge() -> None:
        await asyncio.sleep(1)
        raise ConnectionError

    async def refund(at: datetime) -> None:
        used.append(at)

    child = app.task(name="refund")(refund)
    uses = {"step": step(refund, name="refund"), "submission": child.asubmit, "child": child.task}

    @app.durable_task(name="job")
    async def job() -> None:
        times = asyncio.Queue()

        async def produce() -> None:
            try:
                await charge()
            except ConnectionError:
                read.add(at := await anow())
                times.put_nowait(at)

        async def consume() -> None:
            await uses.get(use, refund)(await times.get())

        consumer = step(consume, name="consume") if use == "running step" else consume
        main, other = (produce, consumer) if reader == "main" else (consumer, produce)
        branch = asyncio.create_task(other())
        await main()
        await branch
        if suspends:
            await sleep(60)
        ends.append(None)
        if len(ends) < 3:
            raise TimeoutError

    finish(app)
    assert [*read] == used == used[:1]


@pytest.mark.parametrize("ending", [TimeoutError, partial(Snooze, 60)], ids=["failure", "snooze"])
@pytest.mark.parametrize("sets_value", [False, True])
def test_reading_in_a_handler_that_recovers_is_kept(ending, sets_value: bool) -> None:
    app, calls, read = App(), [], []
    status = app.value("status", str)

    @step(name="charge")
    def charge() -> None:
        calls.append(None)
        raise ConnectionError

    @app.durable_task(name="job")
    def job() -> None:
        try:
            charge()
        except ConnectionError:
            read.append(now())
        if sets_value:
            status.set("declined")
        try:
            if len(read) < 3:
                raise ending()
        finally:
            now()

    finish(app)
    assert (len(calls), read) == (1, [START] * 3)


@pytest.mark.parametrize("ending", [TimeoutError, Retry.after, Snooze])
@pytest.mark.parametrize("has_cause", [False, True])
@pytest.mark.parametrize("is_step", [False, True])
def test_handler_that_raises_keeps_its_reading_unless_it_wraps_the_error(
    ending, has_cause: bool, is_step: bool
) -> None:
    app, calls, read = App(), [], []

    def charge() -> None:
        calls.append(None)
        raise ConnectionError

    @app.durable_task(name="job", retry=Retry(backoff_base=60))
    def job() -> None:
        try:
            (step(charge, name="charge") if is_step else charge)()
        except ConnectionError as error:
            read.append(now())
            if len(read) == 3:
                return
            if has_cause:
                raise ending(60) from error
            raise ending(60)  # noqa: B904

    finish(app)
    tries = 3 if has_cause and ending is not Snooze else 1
    assert (len(calls), len(set(read))) == (tries if is_step else 3, tries)


def test_step_whose_handler_recovered_is_not_retried_with_another_branch() -> None:
    app, calls = App(), []

    @step(name="charge")
    async def charge(seconds: int) -> None:
        await asyncio.sleep(seconds)
        calls.append(seconds)
        if calls.count(seconds) == 1:
            raise ConnectionError

    async def recover() -> None:
        try:
            await charge(1)
        except ConnectionError:
            await anow()

    @app.durable_task(name="job")
    async def job() -> None:
        await asyncio.gather(recover(), charge(2))

    finish(app)
    assert calls == [1, 2, 2]


def test_reading_after_a_handler_makes_the_error_final() -> None:
    app, calls, read = App(), [], []

    @step(name="charge")
    def charge() -> None:
        calls.append(None)
        raise ConnectionError

    @app.durable_task(name="job")
    def job() -> None:
        with suppress(ConnectionError):
            charge()
        read.append(now())
        if len(read) == 1:
            raise TimeoutError

    finish(app)
    assert (len(calls), read) == (1, [START, START])


@pytest.mark.parametrize("reads_in_thread", [False, True])
@pytest.mark.usefixtures("histories_of_0_15")
def test_time_that_another_thread_has_used_survives_a_retry(reads_in_thread: bool) -> None:
    app, used, ends = App(), [], []

    def produce() -> datetime:
        try:
            step(lambda: 1 / 0, name="charge")()
        except ZeroDivisionError:
            return now()

    @app.durable_task(name="job")
    def job() -> None:
        refund = step(lambda at: used.append(at), name="refund")
        with ThreadPoolExecutor(1) as pool:
            in_thread = partial(pool.submit, copy_context().run)
            if reads_in_thread:
                refund(str(in_thread(produce).result()))
            else:
                in_thread(refund, str(produce())).result()
        ends.append(None)
        if len(ends) == 1:
            raise TimeoutError

    finish(app)
    assert len(used) == 1


class Customer(BaseModel):
    name: Annotated[str, AfterValidator(lambda name: now() and name)]
    created: datetime = Field(default_factory=now)


class Named(BaseModel):
    name: Annotated[str, AfterValidator(lambda name: now() and name)]


def test_validators_of_a_list_argument_read_the_clock_as_often_as_in_stored_histories() -> None:
    app = App()

    @step(name="greet")
    def greet(people: list[Named]) -> None: ...

    @app.durable_task(name="job")
    def job() -> None:
        greet([Named.model_construct(name=name) for name in "abc"])

    with inline(app) as broker:
        handle = job.submit()
        assert [each.name for each in broker.client.steps(handle.id).steps] == [*["tq.now"] * 6, "greet"]


class Stamp(ClientMiddleware):
    def before_submit(self, spec):
        now()
        return spec

    def after_submit(self, spec, submitted) -> None:
        now()


@pytest.mark.parametrize("is_async", [False, True])
def test_callbacks_can_read_the_clock(is_async: bool) -> None:
    app, seen, ends = App(middleware=[Stamp()]), [], []
    signal, value = app.signal("customer", Customer), app.value("customer", Customer)
    limit = app.limit("provider", concurrency=1)

    def echo(customer: Customer) -> Customer:
        seen.append(customer)
        return Customer(name=customer.name)

    async def aecho(customer: Customer) -> Customer:
        return echo(customer)

    child = app.task(name="child", order_key=lambda customer: str(now()))(echo)
    load = step(name="load", undo=child, limits=[limit.per(lambda customer: str(now()))])(aecho if is_async else echo)

    def job(customer: Customer) -> None:
        customer = load(load(customer))
        child.options(undo=child).submit(customer).result()
        child.submit_many([(customer,)])
        group([child.task(child.task(customer).result())]).result()
        signal.send(current().id, customer)
        value.set(signal.receive())
        ends.append(now())
        sleep(60)
        sleep(60)

    async def ajob(customer: Customer) -> None:
        customer = await load(await load(customer))
        await (await child.options(undo=child).asubmit(customer)).aresult()
        await child.asubmit_many([(customer,)])
        await group([child.task(await child.task(customer))])
        await signal.asend(current().id, customer)
        value.set(await signal.areceive())
        ends.append(await anow())
        await sleep(60)
        await sleep(60)

    app.durable_task(name="job")(ajob if is_async else job)
    finish(app, Customer(name="Ada"))
    assert (len(seen), ends) == (6, ends[:1] * 3)


def test_reading_in_a_handler_survives_the_suspension_of_another_branch() -> None:
    app = App()
    signal = app.signal("reply", str)

    async def time_out() -> datetime:
        try:
            await signal.areceive(timeout=50)
        except WaitTimeout:
            return await anow()

    @app.durable_task(name="job")
    async def job() -> float:
        _, timed_out = await asyncio.gather(sleep(1000), time_out())
        return (timed_out - START).total_seconds()

    assert finish(app) == pytest.approx(50, abs=1)


@pytest.mark.parametrize("failure", [ValueError, Snooze])
def test_reading_in_a_handler_survives_an_unrelated_failure(failure) -> None:
    app, readings = App(), []

    @app.durable_task(name="job")
    def job(start: str) -> None:
        try:
            readings.append(datetime.fromisoformat(start))
        except ValueError:
            readings.append(now())
        if len(readings) == 1:
            raise failure(60)

    finish(app, "")
    assert readings == [START, START]


def require_future(time: datetime) -> datetime:
    if time < now():
        raise ValueError("expired")
    return time


class Offer(BaseModel):
    expires: Annotated[datetime, AfterValidator(require_future)]
    received: datetime = Field(default_factory=now)


@pytest.mark.parametrize("source", ["signal", "race", "step", "child", "untyped handle"])
def test_model_that_reads_the_clock_is_the_same_in_each_replay(source: str) -> None:
    app, offers, expires = App(), [], START + timedelta(seconds=30)
    signal = app.signal("offer", Offer, invalid="skip")

    def make_offer() -> Offer:
        return Offer(expires=expires)

    child = app.task(name="child")(make_offer)
    sources = {
        "signal": signal.receive,
        "race": lambda: first(signal, 600)[1],
        "step": step(make_offer, name="offer"),
        "child": lambda: child.task().result(),
        "untyped handle": lambda: app.handle(child.submit().id).result(),
    }

    @app.durable_task(name="job")
    def job() -> None:
        offers.append((sources[source](), now()))
        sleep(60)
        sleep(60)

    with memory_broker(start=START) as broker:
        broker.run(app)
        handle = job.submit()
        for each in (START - timedelta(days=1), expires):
            broker.client.signal(
                handle.id, "offer", f'{{"expires":"{each}"}}'.encode(), content_type="application/json"
            )
        handle.result(timeout=600)
    assert offers == offers[:1] * 3


class Decision(BaseModel):
    expires: Annotated[datetime, AfterValidator(require_future)]
    at: datetime = Field(default_factory=now)


@pytest.fixture
def ticking_clock(monkeypatch) -> None:
    """Make unrecorded readings differ from each other and from a record's time, which virtual time would hide."""
    ticks, read = itertools.count(1), StepLog.log_ms.fget
    monkeypatch.setattr(StepLog, "log_ms", property(lambda self: read(self) + next(ticks)))


@pytest.mark.usefixtures("ticking_clock")
@pytest.mark.parametrize(
    ("source", "is_async"),
    [*itertools.product(["untyped handle", "typed handle", "first"], [False, True]), ("signal", False)],
)
def test_default_time_of_an_outcome_is_the_same_in_each_replay(source: str, is_async: bool) -> None:
    app, times = App(), []
    promise, signal = app.promise("decision", Decision), app.signal("decided", Decision)
    record = step(lambda at: None, name="record")

    def handle_of(id: str):
        return promise.handle(key="k") if source == "typed handle" else app.handle(id)

    def job(id: str) -> None:
        wait = {"signal": signal.receive, "first": lambda: first(handle_of(id), 600)[1]}
        times.append(wait.get(source, handle_of(id).result)().at)
        record(times[-1])
        sleep(60)
        sleep(60)

    async def ajob(id: str) -> None:
        if source == "first":
            decision = (await first(handle_of(id), 600))[1]
        else:
            decision = await handle_of(id).aresult()
        times.append(decision.at)
        await sleep(60)
        await sleep(60)

    task = app.durable_task(name="job")(ajob if is_async else job)
    answer = f'{{"expires":"{START + timedelta(seconds=30)}"}}'.encode()
    with memory_broker(start=START) as broker:
        broker.run(app)
        id = promise.task(key="k").submit().id
        broker.client.complete(id, answer, content_type="application/json")
        handle = task.submit(id)
        broker.client.signal(handle.id, "decided", answer, content_type="application/json")
        handle.result(timeout=600)
    assert times == times[:1] * 3


def test_concurrent_results_each_get_the_time_of_their_own_record(monkeypatch) -> None:
    app, runs, batches = App(), [], itertools.count()
    promise, on_stored = app.promise("decision", Decision), StepLog._on_stored
    # The time of the latest batch is wrong for all earlier ones, which virtual time would hide.
    monkeypatch.setattr(StepLog, "_on_stored", lambda self, log_ms: on_stored(self, log_ms + next(batches)))

    @app.durable_task(name="job")
    async def job(ids: list[str]) -> None:
        runs.append([decision.at for decision in await asyncio.gather(*[app.handle(id).aresult() for id in ids])])
        await sleep(60)

    with memory_broker(start=START) as broker:
        broker.run(app)
        ids = [promise.task().submit().id for _ in range(4)]
        for id in ids:
            broker.client.complete(id, f'{{"expires":"{START + YEAR}"}}'.encode(), content_type="application/json")
        job.submit(ids).result(timeout=600)
    assert runs == runs[:1] * 2


@pytest.mark.parametrize("options", [{"retry": Retry(max_attempts=1)}, {"give_up_on": TimeoutError}])
def test_reading_is_not_reported_if_no_retry_follows(options, caplog, monkeypatch) -> None:
    monkeypatch.setattr(warnings, "_FINAL_AFTER_READING", OnceLogger())
    app = App()

    @app.durable_task(name="job", **options)
    def job() -> None:
        try:
            step(lambda: 1 / 0, name="divide")()
        except ZeroDivisionError as error:
            raise_after_reading("from None", error)

    with memory_broker(start=START) as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(200)
        assert (handle.status().state, [each for each in caplog.records if each.name == "tq.app"]) == ("dead", [])


def test_validator_rejects_a_result_that_is_read_too_late() -> None:
    app, decisions = App(), []
    promise = app.promise("decision", Decision)

    @app.durable_task(name="job")
    def job(id: str) -> None:
        sleep(60)
        decisions.append(app.handle(id).result())

    with memory_broker(start=START) as broker:
        broker.run(app)
        id = promise.task().submit().id
        answer = f'{{"expires":"{START + timedelta(seconds=30)}"}}'.encode()
        broker.client.complete(id, answer, content_type="application/json")
        handle = job.submit(id)
        broker.advance(70)
        assert (decisions, handle.status().reason) == ([], "diverged")


def raise_after_reading(ending: str, error: Exception) -> None:
    now()
    match ending:
        case "retry after":
            raise Retry.after(60)
        case "from None":
            raise TimeoutError from None
        case "snooze":
            raise Snooze(60) from error
        case "from error":
            raise Retry.after(60) from error
        case "same error":
            raise error
        case "fatal":
            raise Fatal("rejected")


@pytest.mark.parametrize("ending", ["retry after", "from None", "snooze", "from error", "same error", "fatal", "none"])
def test_reading_that_ends_a_steps_retries_is_reported_once(ending: str, caplog, monkeypatch) -> None:
    monkeypatch.setattr(warnings, "_FINAL_AFTER_READING", OnceLogger())
    app = App()

    @step(name="send")
    def send() -> None:
        raise ConnectionError

    @app.durable_task(name="job", retry=Retry(max_attempts=2))
    def job() -> None:
        try:
            send()
        except ConnectionError as error:
            raise_after_reading(ending, error)
        raise KeyError  # The handler has recovered.

    with memory_broker(start=START) as broker:
        broker.run(app)
        job.submit_many([(), ()])
        broker.advance(200)
    reported = [record.args[:2] for record in caplog.records if record.name == "tq.app"]
    assert reported == [("job", "send")] * (ending in ("retry after", "from None", "snooze"))
