"""Tests of the life of a long task: what outlasts continue-as-new, the history's size, and retiring a patch."""

import asyncio
import dataclasses
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from typing import Any

import anyio
import pytest
from structlog.testing import capture_logs

from tq import (
    App,
    HistorySize,
    InvalidState,
    Retry,
    WaitTimeout,
    current,
    deprecate_patch,
    first,
    group,
    history_size,
    limits,
    patched,
    sleep,
    step,
)
from tq.app.continue_as_new import find_ids
from tq.testing import MemoryBroker, memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

DAY = 24 * 3600
effects: list[Any] = []
logs: list[Any] = []
both_decorators = pytest.mark.parametrize("decorator", ["task", "durable_task"])


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    effects.clear()
    global logs
    with capture_logs() as logs, memory_broker(lease=3600) as broker:
        yield broker


@step
def work(value: Any) -> None:
    effects.append(value)


@step
async def slow_work(value: str) -> None:
    await asyncio.sleep(3)
    effects.append(value)


def logged_warnings() -> list[Any]:
    return [line for line in logs if line["log_level"] == "warning"]


# ---- References ----


def test_answer_is_kept_for_a_run_that_looks_much_later(broker: MemoryBroker) -> None:
    app = App()
    cancelled = app.promise("cancelled", bool)

    @app.durable_task
    def subscription(run: int) -> int:
        if run % 3 == 0:
            with suppress(WaitTimeout):
                cancelled.task(key="ana").result(timeout=1)
                return run
        sleep(2 * DAY)
        return subscription.continue_as_new(run + 1)

    broker.run(app)
    handle = subscription.submit(0)
    broker.advance(DAY)
    cancelled.complete("ana", True)
    assert handle.result(timeout=7 * DAY) == 3


@pytest.mark.parametrize("shape", ["group", "chord", "chain"])
def test_answers_in_a_workflow_are_kept_for_a_run_that_looks_much_later(broker: MemoryBroker, shape: str) -> None:
    app = App()
    approval = app.promise("approval", bool)

    @app.task
    def echo(value: Any) -> Any:
        return value

    @app.durable_task
    def review(run: int) -> list[bool]:
        if run == 0:
            both = group(approval.task(key=team) for team in ("legal", "sales"))
            {"group": both, "chord": both.then(echo), "chain": approval.task(key="legal").then(echo)}[shape].submit()
        if run == 4:
            return [approval.task(key="legal").result(timeout=1)]
        sleep(DAY)
        return review.continue_as_new(run + 1)

    broker.run(app)
    handle = review.submit(0)
    broker.advance(60)
    for team in ("legal", "sales"):
        approval.complete(team, True)
    assert handle.result(timeout=5 * DAY) == [True]


@both_decorators
def test_children_groups_and_promises_are_kept_while_their_ids_are_passed_on(
    broker: MemoryBroker, decorator: str
) -> None:
    app = App()
    approval = app.promise("approval", bool)

    @app.task
    def double(number: int) -> int:
        return 2 * number

    @getattr(app, decorator)
    def parent(run: int, ids: list[str]) -> list[Any]:
        if run == 0:
            handles = [double.submit(1), group([double.task(2), double.task(3)]).submit(), approval.task().submit()]
            ids = [handle.id for handle in handles]
        elif run != 2:  # One run has no step at all.
            sleep(1)
            double.submit_many([(number,) for number in range(10)])
            sleep(3 * DAY)
        if run == 5:
            return [double.handle(ids[0]).result(), app.client.group(ids[1]).state, app.handle(ids[2]).result()]
        return parent.continue_as_new(run + 1, ids)

    broker.run(app)
    handle = parent.submit(0, [])
    broker.advance(11 * DAY)
    assert len(broker.client.list(type=double.name).tasks) == 3 + 2 * 10, "only the last two runs keep their batches"
    (promise,) = broker.client.list(type="approval").tasks
    broker.client.complete(promise.id, b"true", content_type="application/json")
    assert handle.result(timeout=2 * DAY) == [2, "completed", True]


@pytest.mark.parametrize("continues", [False, True])
@pytest.mark.parametrize("kind", ["chain", "batch of duplicates", "batch before the first step"])
def test_long_chains_and_batches_are_kept(broker: MemoryBroker, kind: str, continues: bool) -> None:
    app = App()

    @app.task(unique=(lambda number: f"key-{number}") if kind == "batch of duplicates" else None)
    def increment(number: int) -> int:
        return number + 1

    @(app.task if kind == "batch before the first step" else app.durable_task)
    def parent(ids: list[str]) -> list[int]:
        if not ids:
            if kind == "chain":
                chain = increment.task(0)
                for _ in range(9):
                    chain = chain.then(increment)
                handles = chain.submit().steps
            else:
                handles = increment.submit_many([(number,) for number in range(10)])
            ids = [handle.id for handle in handles]
            if continues:
                parent.continue_as_new(ids)
        sleep(3 * DAY)
        return [increment.handle(id).result() for id in ids]

    broker.run(app)
    if kind == "batch of duplicates":
        increment.options(delay=60).submit_many([(number,) for number in range(10)])
    assert parent.submit([]).result(timeout=4 * DAY) == list(range(1, 11))


def test_ids_are_found_in_any_part_of_the_arguments() -> None:
    @dataclasses.dataclass(slots=True)
    class State:
        children: Any

    ids = [uuid.UUID(int=number << 100) for number in range(1, 7)]
    state = State({str(ids[0]): [ids[1], ids[2].bytes], "url": f"https://example.com/{ids[3].hex}?x"})
    state.children["cycle"] = state
    arguments = (state, {str(ids[4]).upper()}, App().handle(ids[5]), "0" * 40, None, 1.5)
    assert find_ids(arguments) == {id.bytes for id in ids}


def test_replay_supersedes_only_the_parts_of_its_own_run(broker: MemoryBroker) -> None:
    app = App()

    @app.durable_task
    def export(page: int) -> None:
        current().stream(page)
        sleep(DAY)
        if page < 3:
            export.continue_as_new(page + 1)

    broker.run(app)
    handle, kept = export.submit(1), []
    handle.result()
    for event in handle.stream(after=0).events():
        kept = [*kept, event] if event.kind == "part" else [part for part in kept if part.step_id != event.step_id]
    assert [part.value for part in kept] == [1, 2, 3]


# ---- Branches ----


@both_decorators
@pytest.mark.parametrize("wait", ["sleep", "event", "swallowed"])
def test_branch_that_nothing_awaits_continues_the_task(broker: MemoryBroker, decorator: str, wait: str) -> None:
    app = App()
    plan_changed = app.signal("plan-changed", str)

    @getattr(app, decorator)(runtime="asyncio")
    async def subscription(plan: str) -> str:
        async def listen() -> None:
            subscription.continue_as_new(await plan_changed.areceive())

        async def supervise() -> None:
            await asyncio.gather(listen())

        if plan == "basic":
            if wait == "swallowed":
                await asyncio.gather(listen(), return_exceptions=True)
            else:
                _listener = asyncio.create_task(supervise())  # noqa: RUF006 - the variable keeps it alive
            await (asyncio.Event().wait() if wait == "event" else sleep(DAY))
        return plan

    broker.run(app)
    handle = subscription.submit("basic")
    plan_changed.send(handle, "premium")
    assert handle.result(timeout=60) == "premium"
    assert logged_warnings() == []


@pytest.mark.parametrize("sleeps", [False, True])
def test_thread_continues_the_task(broker: MemoryBroker, sleeps: bool) -> None:
    app = App()

    @app.durable_task
    def rotate(run: int) -> int:
        def restart() -> None:
            with suppress(BaseException):  # A future stores the exception in the same way.
                rotate.continue_as_new(2)

        if run == 1:
            thread = threading.Thread(target=copy_context().run, args=(restart,))
            thread.start()
            thread.join()
            if sleeps:
                sleep(DAY)
        return run

    broker.run(app)
    assert rotate.submit(1).result(timeout=60) == 2


@pytest.mark.parametrize("is_detached", [True, False], ids=["detached", "task group"])
def test_signal_handler_finishes_or_is_reported(broker: MemoryBroker, is_detached: bool) -> None:
    app = App()
    transfer, rotate = app.signal("transfer", int), app.signal("rotate")

    async def listen(run: int) -> None:
        while True:
            cents = await transfer.areceive()
            await slow_work(f"debit {cents} in run {run}")
            await slow_work(f"credit {cents} in run {run}")

    @app.durable_task(runtime="asyncio")
    async def ledger(run: int) -> None:
        async with asyncio.TaskGroup() as branches:
            _listener = (asyncio if is_detached else branches).create_task(listen(run))
            await rotate.areceive()
            ledger.continue_as_new(run + 1)

    broker.run(app)
    handle = ledger.submit(1)
    for cents in (5, 7):
        transfer.send(handle, cents)
    broker.advance(1)
    rotate.send(handle, None)
    broker.advance(60)
    first_transfer = ["debit 5 in run 1", "credit 5 in run 1"] if is_detached else []
    assert effects == [*first_transfer, "debit 7 in run 2", "credit 7 in run 2"]
    assert [line["name"] for line in logged_warnings()] == ([] if is_detached else ["slow_work"])


@both_decorators
@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.parametrize(("rotate_after", "warned"), [(1, ["sleep"]), (DAY / 2, ["sleep"]), (2 * DAY, [])])
def test_signal_handler_that_is_cancelled_in_a_wait_is_reported(
    broker: MemoryBroker, decorator: str, runtime: str, rotate_after: float, warned: list[str]
) -> None:
    app = App()
    transfer, rotate = app.signal("transfer", int), app.signal("rotate")

    async def idle() -> None:
        await sleep(7 * DAY)

    async def settle() -> None:
        await sleep(DAY)

    async def listen(branches: Any) -> None:
        while True:
            await first(transfer, 7 * DAY)
            branches.start_soon(settle)

    @getattr(app, decorator)(runtime=runtime)
    async def ledger(run: int) -> int:
        if run == 1:
            async with anyio.create_task_group() as branches:
                branches.start_soon(idle)
                branches.start_soon(listen, branches)
                await rotate.areceive()
                ledger.continue_as_new(2)
        return run

    broker.run(app)
    handle = ledger.submit(1)
    transfer.send(handle, 5)
    broker.advance(rotate_after)
    rotate.send(handle, None)
    assert handle.result(timeout=60) == 2
    assert [line["name"] for line in logged_warnings()] == warned


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_signal_that_arrives_during_the_cleanup_reaches_the_next_run(broker: MemoryBroker, runtime: str) -> None:
    app = App()
    item_added = app.signal("item-added", str)

    @app.durable_task(runtime=runtime)
    async def cart(run: int, items: list[str]) -> list[str]:
        async def listen() -> None:
            while True:
                items.append(await item_added.areceive())

        async with anyio.create_task_group() as branches:
            branches.start_soon(listen)
            await sleep(1)
            if run == 1:
                try:
                    cart.continue_as_new(2, items)
                finally:
                    await sleep(10)
            branches.cancel_scope.cancel()
        return items

    broker.run(app)
    handle = cart.submit(1, [])
    item_added.send(handle, "book")
    broker.advance(1.5)
    item_added.send(handle, "lamp")
    assert handle.result(timeout=60) == ["book", "lamp"]
    assert logged_warnings() == []


def test_cleanup_can_still_wait_for_signals(broker: MemoryBroker) -> None:
    app = App()
    released = app.signal("released", int)

    @app.durable_task(runtime="asyncio")
    async def lease(run: int) -> None:
        if run == 1:
            listener = asyncio.create_task(released.areceive())
            try:
                lease.continue_as_new(2)
            finally:
                effects.extend(sorted([await released.areceive(), await listener]))

    broker.run(app)
    handle = lease.submit(1)
    for number in (1, 2):
        released.send(handle, number)
    handle.result(timeout=60)
    assert effects == [1, 2]
    assert [line["name"] for line in logged_warnings()] == ["released"]


def test_branch_that_never_waits_delays_the_next_run_only_briefly(broker: MemoryBroker) -> None:
    app = App()

    async def poll() -> None:
        while True:
            await slow_work("poll")

    @app.durable_task(runtime="asyncio")
    async def watch(run: int) -> int:
        if run == 1:
            _poller = asyncio.create_task(poll())  # noqa: RUF006 - the variable keeps it alive
            watch.continue_as_new(2)
        return run

    broker.run(app)
    assert watch.submit(1).result(timeout=60) == 2
    assert logged_warnings()


# ---- Deploys ----


class Deploys:
    """Replaces the code of the task ``loop``."""

    def __init__(self, broker: MemoryBroker, decorator: str = "durable_task") -> None:
        self._broker, self._decorator, self._worker = broker, decorator, None

    def deploy(self, function: Callable[..., Any]) -> None:
        app = App()
        self.task = getattr(app, self._decorator)(name="loop", retry=Retry(max_attempts=2))(function)
        if self._worker is not None:
            self._worker.stop()
        self._broker.use(app)
        self._worker = self._broker.worker(app)


@both_decorators
def test_continue_as_new_can_be_added_to_a_running_loop(broker: MemoryBroker, decorator: str) -> None:
    deploys = Deploys(broker, decorator)

    def before(start: int = 0) -> Any:
        for day in range(start, 12):
            work(day)
            sleep(DAY)

    def after(start: int = 0) -> int:
        for day in range(start, 12):
            if history_size().records > 9:
                deploys.task.continue_as_new(day)
            work(day)
            sleep(DAY)
        return start

    deploys.deploy(before)
    handle = deploys.task.submit()
    broker.advance(6.5 * DAY)
    deploys.deploy(after)
    assert handle.result(timeout=7 * DAY) == (10 if decorator == "durable_task" else 11)
    assert effects == list(range(12))


@both_decorators
def test_history_size_is_the_same_in_replays_and_retries(broker: MemoryBroker, decorator: str) -> None:
    deploys, runs = Deploys(broker, decorator), []

    def loop() -> None:
        runs.append(sizes := [])
        for _ in range(3):
            sizes += [history_size(), history_size()]
            work(sizes[-1].records)
            sleep(DAY)
        if current().attempt == 1:
            raise OSError("try again")

    deploys.deploy(loop)
    deploys.task.submit().result()
    assert all(sizes == runs[-1][: len(sizes)] for sizes in runs)
    assert runs[-1] == sorted(set(runs[-1]))
    assert effects == ([2, 6, 10] if decorator == "durable_task" else [1, 5, 9])


def test_history_size_is_rejected_in_a_step_and_empty_outside_a_worker(broker: MemoryBroker) -> None:
    def loop() -> None:
        with pytest.raises(InvalidState):
            step(history_size)()

    deploys = Deploys(broker)
    deploys.deploy(loop)
    deploys.task.submit().result()
    assert history_size() == HistorySize(0, 0, 0)


def test_worker_warns_before_the_history_is_full_and_a_full_task_can_continue(
    broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 20)
    deploys = Deploys(broker)

    def loop(id: str = "") -> int:
        if id:
            return effects[-1]
        for number in range(19):
            work(number)
        effects.append(history_size().percent_full)
        return deploys.task.continue_as_new(current().id)

    deploys.deploy(loop)
    assert deploys.task.submit().result() == 100
    assert [line["records"] for line in logged_warnings()] == [16, 18, 19]


def test_percent_full_follows_the_nearest_limit() -> None:
    sizes = [HistorySize(5_000, 1, 1), HistorySize(1, 32 << 20, 1), HistorySize(1, 1, 500)]
    assert [size.percent_full for size in sizes] == [50] * 3


def with_patch() -> None:
    if patched("audit"):
        work("audit")
    work("charge")
    sleep(DAY)


def with_deprecated_patch() -> None:
    deprecate_patch("audit")
    without_patch()


def without_patch() -> None:
    work("audit")
    work("charge")
    sleep(DAY)


@both_decorators
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (with_patch, with_deprecated_patch),
        (with_deprecated_patch, with_patch),
        (with_deprecated_patch, without_patch),
        (without_patch, with_deprecated_patch),
    ],
)
def test_each_stage_of_retiring_a_patch_replays_the_stages_next_to_it(
    broker: MemoryBroker, decorator: str, first: Callable[[], None], second: Callable[[], None]
) -> None:
    deploys = Deploys(broker, decorator)
    deploys.deploy(first)
    handle = deploys.task.submit()
    broker.advance(60)
    deploys.deploy(second)
    handle.result(timeout=DAY)
    assert effects == ["audit", "charge"]


def test_task_on_the_old_path_pauses_at_a_deprecated_patch_and_can_go_back(broker: MemoryBroker) -> None:
    def original() -> None:
        work("charge")
        sleep(DAY)

    deploys = Deploys(broker)
    deploys.deploy(original)
    handle = deploys.task.submit()
    broker.advance(60)
    deploys.deploy(with_deprecated_patch)
    broker.advance(DAY)
    assert handle.status().reason == "diverged"
    deploys.deploy(with_patch)
    handle.result(timeout=DAY)
    assert effects == ["charge"]
