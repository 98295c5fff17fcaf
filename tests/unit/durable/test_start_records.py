"""An operation that has failed or was interrupted keeps its ID, or its task pauses. Unchanged code never pauses."""

import asyncio
import itertools
from dataclasses import make_dataclass

import pytest

from tests.unit.durable.deployment import Deployment
from tq import App, ClientMiddleware, Retry, current, group, history_size, limits, patched, sleep, step
from tq.attempt.step_write import StepWrite
from tq.model import step_record
from tq.model.enums import PART_HISTORY
from tq.model.exported_history import ExportedHistory
from tq.testing import memory_broker
from tq.worker.dry_run import ReplayStatus, read_only, replay_history
from tq.worker.handlers import LoadedApp

SLOW_RETRY = Retry(backoff_base=60, cap=60)
OLD_ORDER, NEW_ORDER = (make_dataclass("Order", [("id", int), *more]) for more in ([], [("note", str, "")]))


@step
async def check(name: str, seconds: float = 0) -> None:
    await asyncio.sleep(seconds)


def release(form, change, step_ids, *, is_fixed):
    """Return an app whose payment hangs until its timeout unless ``is_fixed``."""
    app = App(runtime="asyncio")
    order_class = NEW_ORDER if change == "field" else OLD_ORDER

    @app.task(name="refund")
    def refund(order: order_class) -> None: ...

    options = {"undo": {"undo": refund}, "tries": {"retry": Retry(max_attempts=2)}, "key": {"key": "a"}}.get(form, {})

    @step(name="pay" if change in ("name", "patched") else "charge", timeout=4, **options)
    async def new_charge(order: order_class) -> None:
        step_ids.append(current().step_id)
        await asyncio.sleep(0 if is_fixed else 60)

    old_charge = step(name="charge", timeout=4, **options)(new_charge.function)

    async def pay():
        if form == "staggered":
            await asyncio.sleep(1)
        if change == "inserted step":
            await check("fraud")
        if change == "inserted sleep":
            await sleep(1)
        charge = old_charge if change == "patched" and not patched("provider") else new_charge
        async with asyncio.timeout(3 if form == "loop timeout" else None):
            await charge(order_class(8 if change == "arguments" else 7))

    @app.durable_task(name="sell", retry=SLOW_RETRY)
    async def sell() -> None:
        await check("stock")
        await (asyncio.gather(check("address"), pay()) if form in ("gather", "staggered") else pay())

    return app


def deploy_during_payment(broker, form, change, end):
    """Return the task's handle and the step IDs that its payment has used."""
    step_ids = []
    old = release(form, "", step_ids, is_fixed=False)
    worker = broker.run(old)
    handle = old.tasks["sell"].submit()
    broker.advance(2 if end == "crash" else 20)
    worker.kill()
    broker.run(release(form, change, step_ids, is_fixed=True))
    broker.advance(150)
    return handle, step_ids


@pytest.mark.parametrize("end", ["crash", "error"])
@pytest.mark.parametrize(
    ("form", "change", "pauses"),
    [
        *[(form, "arguments", True) for form in ("plain", "undo", "tries", "loop timeout", "gather", "staggered")],
        *[(form, "", False) for form in ("plain", "undo", "tries", "loop timeout", "gather", "staggered")],
        *[(form, "name", True) for form in ("plain", "staggered")],
        *[("plain", change, True) for change in ("inserted step", "inserted sleep")],
        *[("plain", change, False) for change in ("field", "patched")],
        ("key", "arguments", False),
    ],
)
def test_unfinished_step_keeps_its_id_or_pauses(form, change, pauses, end):
    with memory_broker() as broker:
        handle, step_ids = deploy_during_payment(broker, form, change, end)
        status = handle.status()
    assert len(set(step_ids)) == 1
    assert (status.divergence is not None, status.state == "completed") == (pauses, not pauses)


@pytest.mark.parametrize("form", ["plain", "undo", "tries"])
@pytest.mark.parametrize(
    ("change", "action", "id_count"),
    [
        ("arguments", "use-recorded", 1),
        ("arguments", "run-new", 2),
        ("arguments", "skip", 2),
        ("name", "use-recorded", 1),
        ("name", "skip", 2),
        ("inserted step", "run-new", 1),
    ],
)
def test_one_resolution_continues_a_corrected_step(form, change, action, id_count):
    with memory_broker() as broker:
        handle, step_ids = deploy_during_payment(broker, form, change, "error")
        broker.client.resolve(handle.id, action, allow_repeat=id_count > 1)
        handle.result(timeout=60)
        history = ExportedHistory.from_json(broker.client.export_history(handle.id))
    assert len(set(step_ids)) == id_count
    assert replay(release(form, change, [], is_fixed=True), history) is ReplayStatus.OK


def replay(app, history):
    loaded = LoadedApp(app.handlers, app.worker_middleware, app.resources, app)
    with read_only(loaded):
        return replay_history(loaded, history, patience_s=0.1).status


@pytest.mark.parametrize(("change", "status"), [("", ReplayStatus.OK), ("arguments", ReplayStatus.DIVERGES)])
def test_deploy_check_covers_a_running_step(change, status):
    with memory_broker() as broker:
        broker.run(old := release("plain", "", [], is_fixed=False))
        handle = old.tasks["sell"].submit()
        broker.advance(1)
        history = ExportedHistory.from_json(broker.client.export_history(handle.id))
        assert [(each.name, each.outcome) for each in broker.client.steps(handle.id).steps] == [
            ("check", "completed"),
            ("charge", None),
        ]
    assert replay(release("plain", change, [], is_fixed=True), history) is status


@pytest.mark.parametrize("is_durable", [True, False])
def test_argument_that_differs_in_each_attempt_pauses(is_durable):
    app, step_ids, ticks = App(runtime="asyncio"), set(), itertools.count()

    @step(name="charge")
    def charge(requested_at: int) -> None:
        step_ids.add(current().step_id)
        raise TimeoutError

    sell = (app.durable_task if is_durable else app.task)(name="sell")(lambda: charge(next(ticks)))
    with memory_broker() as broker:
        broker.run(app)
        handle = sell.submit()
        broker.advance(30)
        assert (len(step_ids), handle.status().divergence.may_repeat) == (1, ("charge",))


SUBMISSIONS = {
    "submit": lambda child, amount: child.submit(amount),
    "await": lambda child, amount: child.task(amount).result(),
    "batch": lambda child, amount: child.submit_many([(amount,)]),
    "group": lambda child, amount: group([child.task(amount)]).result(),
}


@pytest.mark.parametrize("form", SUBMISSIONS)
@pytest.mark.parametrize("new_amount", [5, 6])
def test_interrupted_submission_keeps_its_ids_or_pauses(form, new_amount):
    charged, crashes = [], []

    class Crash(ClientMiddleware):
        def after_submit(self, spec, submitted):
            if spec.type == "charge" and crashes:
                crashes.pop()()

    def version(amount):
        app = App(runtime="asyncio")
        child = app.task(name="charge", queue="charges")(lambda amount: charged.append(amount))
        return app, app.durable_task(name="sell")(lambda: SUBMISSIONS[form](child, amount) and None)

    (old, sell), (new, _) = version(5), version(new_amount)
    with memory_broker() as broker, old.use(broker.new_client(middleware=[Crash()])), new.use(broker.client):
        crashes.append(broker.worker(old, queues=["default"]).kill)
        handle = sell.submit()
        broker.advance(1)
        broker.worker(new)
        broker.advance(100)
        assert (charged, crashes, handle.status().divergence is None) == ([5], [], new_amount == 5)


def hedge(delay_s):
    async def run(fetch):
        tasks = {asyncio.create_task(fetch("primary", delay_s + 20))}
        if not (await asyncio.wait(tasks, timeout=delay_s))[0]:
            tasks.add(asyncio.create_task(fetch("backup", 60)))
        for loser in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[1]:
            loser.cancel()

    return run


async def one_at_a_time(fetch):
    lock = asyncio.Lock()

    async def fetch_pages(name):
        async with lock:
            await fetch(name, 8)
            await fetch(name + " page 2", 8)

    for error in filter(None, await asyncio.gather(*map(fetch_pages, "ab"), return_exceptions=True)):
        raise error


async def task_group(fetch):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fetch("a", 20))
        tasks.create_task(fetch("b", 60))


async def stagger(fetch):
    async def later():
        await asyncio.sleep(12)
        await fetch("b", 20)

    await asyncio.gather(fetch("a", 20), later())


@pytest.mark.parametrize("end", ["crash", "error", "none"])
@pytest.mark.parametrize("program", [hedge(1), hedge(12), one_at_a_time, task_group, stagger])
def test_unchanged_concurrent_code_does_not_pause(program, end):
    """The first run is slow, so its branches race. Later runs are fast, and may not need the losing branch."""
    app, step_ids, is_first_run = App(runtime="asyncio"), {}, [True]

    @step(name="fetch")
    async def fetch(name: str, seconds: float) -> None:
        assert step_ids.setdefault(name, current().step_id) == current().step_id
        if is_first_run:
            await asyncio.sleep(seconds)
            if end == "error":
                raise ConnectionError

    @app.durable_task(name="job", retry=Retry(backoff_base=600, cap=600))
    async def job() -> None:
        await program(fetch)
        await check("next")
        await sleep(3600)
        await check("last")

    with memory_broker() as broker:
        worker = broker.run(app)
        handle = job.submit()
        broker.advance(15 if end == "crash" else 100)
        worker.kill()
        is_first_run.clear()
        broker.run(app)
        handle.result(timeout=6000)
        attempts = broker.client.get(handle.id, parts=PART_HISTORY).history
        assert "paused" not in [attempt.outcome for attempt in attempts]


@pytest.mark.parametrize(("step_count", "state"), [(18, "completed"), (19, "dead")])
def test_start_records_use_no_capacity(monkeypatch, step_count, state):
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 20)
    app = App(runtime="asyncio")

    @app.durable_task(name="job")
    async def job() -> int:
        for number in range(step_count):
            await check(str(number))
        await sleep(60)
        return history_size().records

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(100)
        assert handle.status().state == state
        assert state == "dead" or handle.result() == 20


def test_start_record_shares_a_request_with_the_previous_result(monkeypatch):
    app, batches, seal = App(runtime="asyncio"), [], StepWrite.seal

    def spy(write):
        batches.append([step_record.decode(row).kind.name for row, *_ in write.rows])
        return seal(write)

    @app.durable_task(name="job")
    async def job() -> None:
        await check("a")
        await check("b")
        await asyncio.sleep(1)  # The result must not wait for the next step.
        await check("c")

    monkeypatch.setattr(StepWrite, "seal", spy)
    with memory_broker() as broker:
        broker.run(app)
        job.submit().result()
    assert batches[1:] == [["RESULT", "STARTING"], ["RESULT"], ["STARTING"], ["RESULT"]]


def test_failed_step_without_a_start_record_may_change():
    """Releases up to 0.14.0 let a retry call such a step with other arguments, so unchanged code must not pause."""
    ticks, task = itertools.count(), Deployment()

    @step(name="charge")
    async def charge(requested_at: int) -> None:
        if not requested_at:
            raise TimeoutError

    async def sell() -> None:
        await charge(next(ticks))

    task.fails(sell)
    task.rows = [row for row in task.rows if not step_record.is_start_record(row[1])]
    task.completes(sell)
