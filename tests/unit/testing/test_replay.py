"""Tests for replaying an exported step history against changed code."""

import asyncio
import json
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tq import App, Finished, InvalidRequest, current, group, resource, sleep, step
from tq.model.exported_history import ExportedHistory
from tq.testing import assert_replays, memory_broker
from tq.worker.dry_run import ReplayStatus, read_only, replay_history
from tq.worker.handlers import LoadedApp

RUNTIMES = pytest.mark.parametrize("runtime", ["thread", "trio", "asyncio"])
effects: list[str] = []


@step
def charge(amount: int) -> int:
    effects.append("charge")
    return amount


@step(name="charge")
async def acharge(amount: int) -> int:
    effects.append("charge")
    return amount


def build_app(runtime: str, amount: int = 5, before: Callable[[App], object] = lambda _app: None) -> App:
    """Return an app whose task charges, sleeps for a day, and charges again."""
    app = App(runtime="trio", resources={"fee": lambda: 1})

    def bill(customer: str, fee: int = resource("fee")) -> None:
        before(app)
        charge(amount + fee)
        sleep(86_400)
        charge(0)

    async def abill(customer: str, fee: int = resource("fee")) -> None:
        before(app)
        await acharge(amount + fee)
        await sleep(86_400)
        await acharge(0)

    options: dict[str, Any] = {"runtime": runtime} if runtime == "asyncio" else {}
    app.durable_task(name="bill", **options)(bill if runtime == "thread" else abill)
    return app


def export(runtime: str, seconds: float = 60) -> dict[str, Any]:
    app = build_app(runtime)
    with memory_broker() as broker:
        broker.run(app)
        id = broker.client.submit("bill", b'{"customer": "ana"}', content_type="application/json").id
        broker.advance(seconds)
        history: dict[str, Any] = broker.client.export_history(id)
    effects.clear()
    return history


@RUNTIMES
@pytest.mark.parametrize("seconds", [60, 100_000], ids=["suspended", "completed"])
def test_unchanged_code_replays_without_running_a_step(runtime: str, seconds: int, tmp_path: Path) -> None:
    path = tmp_path / "history.json"
    path.write_text(json.dumps(export(runtime, seconds)))
    assert_replays(build_app(runtime, before=lambda _app: current().stream("part")), path)
    assert effects == []


@RUNTIMES
def test_changed_argument_is_reported_with_the_held_call(runtime: str) -> None:
    history = export(runtime)
    with pytest.raises(AssertionError, match=r"held: charge\(8\)"):
        assert_replays(build_app(runtime, amount=7), history, call_timeout=0.02)
    assert effects == []


def build_branching_app(runtime: str, branch: Callable[[int], Any]) -> App:
    """Return an app whose task runs ``branch`` three times in a nursery or task group."""
    app = App(runtime=runtime)

    @app.durable_task(name="fan_out")
    async def fan_out() -> None:
        if runtime == "trio":
            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(branch, number)
        else:
            async with asyncio.TaskGroup() as tasks:
                for number in range(3):
                    tasks.create_task(branch(number))

    return app


async def charge_and_sleep(number: int) -> None:
    await acharge(number)
    await sleep(86_400)


def export_branches(app: App) -> dict[str, Any]:
    with memory_broker() as broker:
        broker.run(app)
        id = broker.client.submit("fan_out", b"{}", content_type="application/json").id
        broker.advance(60)
        return broker.client.export_history(id)


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_unchanged_code_replays_inside_a_task_group(runtime: str) -> None:
    app = build_branching_app(runtime, charge_and_sleep)
    assert_replays(app, export_branches(app))


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_error_inside_a_task_group_is_reported_with_its_cause(runtime: str) -> None:
    async def broken(number: int) -> None:
        try:
            await charge_and_sleep(number)
        finally:
            raise KeyError("seat")

    history = export_branches(build_branching_app(runtime, charge_and_sleep))
    with pytest.raises(AssertionError, match="KeyError: 'seat'"):
        assert_replays(build_branching_app(runtime, broken), history)


@pytest.mark.parametrize("is_group", [False, True], ids=["task", "group"])
def test_task_is_replayed_with_the_results_of_its_parents(is_group: bool) -> None:
    app, fees = App(), [0]

    @app.task(name="price")
    def price(amount: int) -> int:
        return amount

    @app.durable_task(name="bill")
    def bill(amounts: int | list[int]) -> None:
        charge(fees[-1] + (sum(amounts) if isinstance(amounts, list) else amounts))
        sleep(86_400)

    with memory_broker() as broker:
        broker.run(app)
        parent: Any = group([price.task(2), price.task(3)]) if is_group else price.task(5)
        handle = parent.then(bill).submit()
        broker.advance(60)
        history = json.loads(json.dumps(broker.client.export_history(handle.id)))
    assert_replays(app, history)
    fees.append(1)
    with pytest.raises(AssertionError, match=r"held: charge\(6\)"):
        assert_replays(app, history, call_timeout=0.02)


def test_code_outside_steps_cannot_change_the_cluster() -> None:
    with pytest.raises(AssertionError, match="InvalidState"):
        assert_replays(build_app("thread", before=lambda app: app.client.pause("default")), export("thread"))


def test_hook_may_read_its_tasks_values_in_a_replay_with_a_client() -> None:
    app = App()
    cents = app.value("cents", int)

    @app.task
    def order() -> None:
        cents.set(5)

    @app.on_finished(order, queue="hooks")
    def bill(task: Finished[None]) -> None:
        charge(cents.get(task.id))
        sleep(86_400)

    with memory_broker() as broker:
        broker.run(app)
        id, client = order.submit().id, broker.client
        broker.advance(60)
        history = ExportedHistory.from_json(client.export_history(client.list(queue="hooks").tasks[0].id))
        # The replay runs in another thread, which cannot drive the simulation.
        info, values = client.get(id), client.task_values(id)
    reader = SimpleNamespace(get=lambda *_, **__: info, task_values=lambda *_, **__: values)
    loaded = LoadedApp(app.handlers, app.worker_middleware, app.resources, app)
    with read_only(loaded, reader):
        assert replay_history(loaded, history).status is ReplayStatus.OK


@pytest.mark.parametrize("ending", ["raise", "wrap", "bug"])
def test_a_retrying_task_may_raise_the_final_error_of_a_step(ending: str) -> None:
    app, is_changed = App(), False

    @step(name="call")
    def call() -> None:
        raise ConnectionError

    @app.durable_task(name="bill")
    def bill() -> None:
        try:
            call()
        except ConnectionError as error:
            charge(1)
            if is_changed and ending == "bug":
                raise NameError("typo") from None
            if ending == "wrap":
                raise OSError from error
            raise

    with memory_broker() as broker:
        broker.run(app)
        id = bill.submit().id
        broker.advance(0.2)
        history, is_changed = broker.client.export_history(id), True
    assert history["state"] == "scheduled"
    with pytest.raises(AssertionError, match="typo") if ending == "bug" else nullcontext():
        assert_replays(app, history)


def test_changed_parameters_and_unknown_types_are_reported() -> None:
    history, app = export("thread"), App()
    with pytest.raises(AssertionError, match="does not define"):
        assert_replays(app, history)

    @app.durable_task(name="bill")
    def bill(account: int) -> None: ...

    with pytest.raises(AssertionError, match="BadArguments"):
        assert_replays(app, history)


@pytest.mark.parametrize("document", [{}, {"format": 2}, {"format": 1, "id": 7}])
def test_invalid_history_is_rejected(document: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        assert_replays(App(), document)


@pytest.mark.parametrize("content", [b"", b'{"format": 1', b"{}\n{}", b"\xff\x00\xfe", b"[]", b"null"])
def test_file_that_is_not_a_history_is_rejected(content: bytes, tmp_path) -> None:
    (path := tmp_path / "history.json").write_bytes(content)
    with pytest.raises(InvalidRequest):
        assert_replays(App(), path)


@pytest.mark.parametrize("is_device", [False, True])
def test_oversized_file_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_device: bool) -> None:
    path = Path("/dev/zero") if is_device else tmp_path / "history.json"
    if is_device:
        monkeypatch.setattr("tq.testing.replay.FILE_BYTES_MAX", 2 << 20)
    else:
        with path.open("wb") as file:
            file.truncate(4 << 30)
    with pytest.raises(InvalidRequest, match="MiB"):
        assert_replays(App(), path)
