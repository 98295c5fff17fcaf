"""Every public option that takes seconds also takes a ``timedelta``, with the same effect."""

import inspect
import socket
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, is_typeddict
from uuid import UUID

import attrs
import pytest
import trio

import tq
from tq import App, Client, InvalidRequest, Retry, Session, TaskSpec, TqError, testing
from tq.app.hooks import HookOptions
from tq.client import specs
from tq.client.operations.session import released
from tq.contrib.outbox import Relay
from tq.testing import assert_replays, memory_broker

ID = str(UUID(int=1))
SECONDS = 30.0
DURATION = timedelta(seconds=SECONDS)
RECORDS: dict[Any, tuple[Any, ...]] = {
    Retry: (),
    tq.Unique: ("key",),
    tq.Debounce: ("key", 1),
    TaskSpec: ("type",),
    tq.GroupSpec: (ID,),
    tq.CronSpec: ("name", "@daily", TaskSpec("type")),
}
"""The records that users create, with their required arguments."""
NOT_DURATIONS = {"done", "total", "units", "since", "until", "start", "end", "not_before", "by_ms", "factor"}
CREATED_BY_TQ = (TqError, tq.Context)


def durations_of(subject: Any) -> list[str]:
    return [name for name, hint in get_annotations(subject, format=Format.STRING).items() if "Seconds" in str(hint)]


def public_signatures() -> Iterator[Any]:
    """Yield the public functions, methods and option dicts."""
    for subject in (
        Relay,
        HookOptions,
        *(getattr(module, name) for module in (tq, testing) for name in module.__all__),
    ):
        if inspect.isfunction(subject) or is_typeddict(subject):
            yield subject
        elif inspect.isclass(subject):
            has_constructor = not (attrs.has(subject) or issubclass(subject, CREATED_BY_TQ))
            for name, method in inspect.getmembers(subject, inspect.isfunction):
                if not name.startswith("_") or (name == "__init__" and has_constructor):
                    yield method


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_no_public_duration_is_declared_as_only_a_float() -> None:
    only_floats = {
        f"{subject.__qualname__}({name})"
        for subject in public_signatures()
        for name, hint in get_annotations(subject, format=Format.STRING).items()
        if "float" in str(hint) and name not in {"return", *NOT_DURATIONS}
    }
    assert not only_floats


@pytest.mark.parametrize("cls", RECORDS)
def test_record_stores_seconds(cls: Any) -> None:
    names = {field.name for field in attrs.fields(cls) if "float" in field.type} - NOT_DURATIONS
    for name in names - ({"jitter"} if cls is Retry else set()):
        assert getattr(attrs.evolve(cls(*RECORDS[cls]), **{name: DURATION}), name) == SECONDS


@pytest.mark.parametrize("verdict", [tq.Snooze, tq.RetryAfter, Retry.after])
def test_verdict_stores_seconds(verdict: Any) -> None:
    assert verdict(timedelta(days=1, milliseconds=500)).seconds == 86_400.5


@pytest.mark.parametrize(
    "fields",
    [{"not_before": DURATION}, {"delay": -DURATION}, {"timeout": timedelta.max}, {"retry": Retry(factor=DURATION)}],  # type: ignore[arg-type]
)
def test_invalid_timedelta_is_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match=next(iter(fields))):
        specs.encode(TaskSpec("type", **fields), UUID(ID).bytes)


class World:
    """An app and a broker. The task ``idle`` is in a queue without a worker."""

    def __init__(self, broker: Any) -> None:
        self.broker, self.app = broker, App()
        broker.use(self.app)
        self.idle = self.app.task(name="idle", queue="idle", undo_after=1)(lambda: None)
        self.handle = self.idle.options(id=ID).submit()

    def in_task(self, function: Callable[[], Any], *, is_async: bool = False) -> Any:
        """Call a function in a durable task, and return the task's handle when it has finished."""

        def run() -> None:
            function()

        async def arun() -> None:
            await function()

        task = self.app.durable_task(name="run", retry=Retry(max_attempts=1))(arun if is_async else run)
        self.broker.run(self.app, queues=["default"])
        handle = task.submit()
        self.broker.client.wait(handle.id, 10 * SECONDS)
        if (error := handle.status().error) is not None:
            assert "Timeout" in error[0], error
        return handle


def assert_same_effect(use: Callable[[World, Any], object]) -> None:
    """Compare the result or error, the virtual time and the task's state. The simulation is deterministic."""

    def observe(duration: Any) -> object:
        with memory_broker(check=False) as broker:
            try:
                result = use(World(broker), duration)
            except TqError as error:
                result = type(error), str(error)
            is_comparable = type(result).__eq__ is not object.__eq__
            return repr(result) if is_comparable else None, broker.now, broker.client.get(ID)

    assert observe(DURATION) == observe(SECONDS)


def all_options(options: Any, duration: Any) -> dict[str, Any]:
    return {name: duration / 2 if name == "delay" else duration for name in durations_of(options)}


def methods_of(cls: Any) -> list[str]:
    members = inspect.getmembers(cls, inspect.isfunction)
    return [name for name, method in members if not name.startswith("_") and durations_of(method)]


def call_method(subject: Any, name: str, duration: Any, /, **known: Any) -> Any:
    """Call a method with all its durations. Other arguments come from ``known``, or are the task's ID if required."""
    method = getattr(subject, name)
    parameters = inspect.signature(method).parameters.values()
    required = [each.name for each in parameters if each.default is each.empty and each.kind is not each.VAR_KEYWORD]
    arguments = dict.fromkeys(required, ID) | dict.fromkeys(durations_of(method), duration)
    return method(**arguments | {each.name: known[each.name] for each in parameters if each.name in known})


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("name", methods_of(Client))
def test_client_method(name: str) -> None:
    def use(world: World, duration: Any) -> object:
        spec = tq.CronSpec(*RECORDS[tq.CronSpec]) if "cron" in name else TaskSpec("type")
        known = {"spec": spec, "specs": [spec], "ids": [ID], "keys": ["a"], "types": ["a"], "expression": "@daily"}
        known |= {"verb": "purge", "action": "retry", "topics": [("a", None)], "messages": [("a", "b", b"")]}
        known |= {"groups": [tq.GroupSpec(str(UUID(int=2)))], "incarnation": bytes(16), "rate": "1/s"}
        return call_method(world.broker.client, name, duration, changes=[("set", "a", b"", duration)], **known)

    assert_same_effect(use)


@pytest.mark.parametrize("name", methods_of(Session))
def test_session_method(name: str) -> None:
    def use(world: World, duration: Any) -> object:
        session = world.broker.client.register_worker(["idle"], ["idle"])
        [task] = session.claim()
        tasks = [(task, duration) if name == "snooze_many" else task]
        lists = {
            "errors": [(task, "a")],
            "results": [(task, b"")],
            "checkpoints": [(task, b"")],
            "items": [released(task)],
        }
        return call_method(session, name, duration, task=task, tasks=tasks, done=1, data=b"", crons=[], **lists)

    assert_same_effect(use)


SUBJECTS: dict[Any, Callable[[World], Any]] = {
    tq.TaskHandle: lambda world: world.handle,
    tq.GroupHandle: lambda world: tq.group([world.idle.task()]).submit(),
    tq.Workflow: lambda world: world.idle.task(),
    tq.Value: lambda world: world.app.value("value", int),
}


@pytest.mark.parametrize(
    ("cls", "name"), [(cls, name) for cls in SUBJECTS for name in methods_of(cls) if name != "result_from"]
)
def test_app_method(cls: Any, name: str) -> None:
    async def call(subject: Any, duration: Any) -> object:
        result = call_method(subject, name, duration)
        return await result if inspect.isawaitable(result) else None

    def use(world: World, duration: Any) -> object:
        subject = SUBJECTS[cls](world)
        return trio.run(call, subject, duration) if name.startswith("a") else call_method(subject, name, duration)

    assert_same_effect(use)


def use_hook(world: World, duration: Any) -> object:
    world.app.on_finished(world.idle, queue="default", name="hook", **all_options(HookOptions, duration))(
        lambda _outcome: None
    )
    world.broker.run(world.app)
    world.broker.advance(1)
    return world.broker.client.list(type="hook")


def use_cron(world: World, duration: Any) -> object:
    world.app.cron("@daily", **all_options(tq.CronOptions, duration))(world.idle)
    world.broker.run(world.app)
    world.broker.advance(1)
    return world.broker.client.get_cron("idle")


USES: dict[str, Callable[[World, Any], object]] = {
    "task": lambda w, d: w.app.task(name="a", **all_options(tq.TaskOptions, d))(lambda: None).spec(),
    "options": lambda w, d: w.idle.options(**all_options(tq.Options, d)).submit().status(),
    "submit_many": lambda w, d: w.broker.client.get(w.idle.options(delay=d).submit_many([()])[0].id),
    "promise": lambda w, d: w.app.promise("a", int, **all_options(tq.PromiseOptions, d)).task().submit().status(),
    "hook": use_hook,
    "cron": use_cron,
    "filter": lambda w, d: w.broker.client.list(older_than=d),
    "as_completed": lambda w, d: list(tq.as_completed([w.handle], timeout=d)),
    "events": lambda w, d: list(w.handle.events(timeout=d)),
    "durable result": lambda w, d: w.in_task(lambda: w.handle.result(d)),
    "durable child": lambda w, d: w.in_task(lambda: w.idle.task().aresult(d), is_async=True),
    "durable as_completed": lambda w, d: w.in_task(lambda: list(tq.as_completed([w.handle], timeout=d))),
    "receive": lambda w, d: w.in_task(partial(w.app.signal("a", int).receive, timeout=d)),
    "areceive": lambda w, d: w.in_task(partial(w.app.signal("a", int).areceive, timeout=d), is_async=True),
    "step": lambda w, d: w.in_task(tq.step(name="a", timeout=d)(trio.sleep_forever), is_async=True),
    "wait_cancelled": lambda w, d: w.in_task(lambda: tq.current().wait_cancelled(d)),
    "advance": lambda w, d: w.broker.advance(d),
    "run_until_idle": lambda w, d: w.broker.run_until_idle(timeout=d),
    "run_until_done": lambda w, d: w.broker.run_until_done(timeout=d),
    "assert_replays": lambda w, d: assert_replays(
        w.app, w.broker.client.export_history(w.in_task(tq.step(name="a")(lambda: 1)).id), call_timeout=d
    ),
}


@pytest.mark.parametrize("name", USES)
def test_other_option(name: str) -> None:
    assert_same_effect(USES[name])


@pytest.mark.parametrize("start", [memory_broker, testing.cluster])
def test_lease(start: Any) -> None:
    with start(lease=timedelta(minutes=2)) as broker:
        broker.client.submit("type")
        assert broker.client.register_worker(["type"]).claim()[0].lease == 120


@pytest.mark.parametrize("option", ["timeout", "unreachable_timeout"])
@pytest.mark.parametrize("connect", [Client, lambda *args, **options: App(*args, **options).client])
def test_connection_timeout(connect: Any, option: str) -> None:
    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        options = {"timeout": timedelta(days=1), option: timedelta(milliseconds=10)}
        with (
            connect(f"127.0.0.1:{unlistening.getsockname()[1]}", **options) as client,
            pytest.raises(tq.BrokerUnavailable),
        ):
            client.queues()


def test_relay_interval(tmp_path: Path) -> None:
    with memory_broker() as broker:
        Relay(f"sqlite:///{tmp_path}/outbox.db", broker.client, every=DURATION)
        with pytest.raises(TqError, match="every"):
            Relay(f"sqlite:///{tmp_path}/outbox.db", broker.client, every=-DURATION)
