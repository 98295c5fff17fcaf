"""``App`` connects on first use, shares its client between threads, and has one client per process."""

import os
import signal
import sys
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.unit.app.rig import Worker, broker, completed, failed
from tq import App, Fatal, Retry, Snooze, Submitted, resource
from tq.client.middleware import ClientMiddleware
from tq.errors import BrokerUnavailable, ConfigError, InvalidRequest, InvalidState
from tq.model.enums import FAIL, SNOOZE
from tq.worker.handlers import load


def one() -> int:
    return 1


def test_creating_an_app_opens_no_connection() -> None:
    app = App("127.0.0.1:1")
    app.task(one)
    app.close()
    app.close()
    assert repr(app) == "<App 127.0.0.1:1 with 1 tasks>"


def test_brokers_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with broker() as fake:
        monkeypatch.setenv("TQ_BROKERS", fake.address)
        with App() as app:
            assert app.task(one).submit().outcome == "created"
        with App([fake.address]) as app:
            assert app.client.list().tasks
    with App(unreachable_timeout=0.05, timeout=5) as app, pytest.raises(BrokerUnavailable):
        app.task(one).submit()


def test_access_settings_reach_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidRequest, match="malformed"):
        _ = App("127.0.0.1:1", api_key="k").client
    monkeypatch.setenv("TQ_API_KEY", "k")
    with pytest.raises(InvalidRequest, match="malformed"):
        _ = App("127.0.0.1:1").client


def test_threads_share_one_client(app: App) -> None:
    clients: list[Any] = []
    barrier = threading.Barrier(8)

    def inspect_context() -> None:
        barrier.wait(10)
        clients.append(app.client)

    threads = [threading.Thread(target=inspect_context) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    assert len({id(client) for client in clients}) == 1


def test_app_reconnects_after_close(app: App) -> None:
    task = app.task(one)
    task.submit()
    first = app.client
    app.close()
    task.submit()
    assert app.client is not first
    assert len(app.client.list().tasks) == 2


def test_last_with_block_closes_the_client() -> None:
    """Each thread of a web server may have its own block."""
    with broker() as fake:
        app = App(fake.address)
        with app:
            client = app.client
            with app:
                app.task(one).submit()
            assert client.list().tasks
        with pytest.raises(BrokerUnavailable, match="closed"):
            client.list()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_forked_child_gets_its_own_client(app: App) -> None:
    task = app.task(one)
    task.submit()
    child = os.fork()
    if child == 0:
        code = 1
        try:
            signal.alarm(20)
            code = 0 if task.submit().outcome == "created" else 2
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    task.submit()
    assert len(app.client.list().tasks) == 3


@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_forked_child_does_not_wait_for_the_parents_lock(app: App) -> None:
    """Another thread is creating the app's client during the fork."""
    task = app.task(one)
    task.submit()
    inside, over = threading.Event(), threading.Event()

    def hold() -> None:
        with app._lock:
            inside.set()
            over.wait(20)

    holder = threading.Thread(target=hold)
    holder.start()
    inside.wait(20)
    parents = app.client
    child = os.fork()
    if child == 0:
        code = 1
        try:
            signal.alarm(20)
            if task.submit().outcome != "created":
                code = 2
            else:
                try:
                    parents.submit("t")
                except InvalidState:
                    code = 0
        finally:
            os._exit(code)
    over.set()
    holder.join(20)
    assert os.waitpid(child, 0)[1] == 0
    assert len(app.client.list().tasks) == 2


def test_client_middleware_is_applied(app: App) -> None:
    seen: list[str] = []

    class Seen(ClientMiddleware):
        def after_submit(self, spec: Any, submitted: Any) -> None:
            seen.append(spec.type)

    with broker() as fake, App(fake.address, middleware=[Seen()]) as other:
        other.task(name="t")(one).submit()
    assert seen == ["t"]


def test_use_replaces_the_client(app: App) -> None:
    submitted = Submitted(bytes(range(16)), "created", "pending")

    class Elsewhere:
        def submit_spec(self, spec: Any) -> Any:
            return submitted

    task = app.task(name="t")(one)
    elsewhere = Elsewhere()
    with app.use(elsewhere) as used:
        assert used is elsewhere is app.client
        with app.use(Elsewhere()):
            assert app.client is not elsewhere
        assert task._make_handle(app.client.submit_spec(task.spec())).id == submitted.id
    assert task.submit().outcome == "created"


# ---- Declarations ------------------------------------------------------------------------------------


def test_executor_is_chosen_from_the_options(app: App) -> None:
    async def fetch() -> int:
        return 2

    app.task(name="thread")(one)
    app.task(name="process", executor="process")(one)
    app.task(name="trio", runtime="trio")(fetch)
    app.task(name="asyncio", runtime="asyncio")(fetch)
    assert {handler.type: handler.executor for handler in app.handlers} == {
        "thread": "thread",
        "process": "process",
        "trio": "async",
        "asyncio": "asyncio",
    }
    assert app.tasks["trio"].definition.is_async
    with pytest.raises(TypeError):
        app.tasks["x"] = app.tasks["trio"]  # type: ignore[index]


def generator() -> Any:
    yield 1


async def asynchronous() -> int:
    return 1


async def async_generator() -> AsyncIterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("function", "options", "text"),
    [
        (asynchronous, {"executor": "thread"}, "cannot have `executor=`"),
        (asynchronous, {"runtime": "curio"}, "runtime='curio'"),
        (one, {"runtime": "trio"}, "cannot have `runtime=`"),
        (one, {"executor": "fiber"}, "executor='fiber'"),
        (generator, {}, "it is a generator"),
        (async_generator, {}, "it is a generator"),
        (classmethod(one), {}, "is not a function"),
        (5, {"name": "x"}, "is not a function"),
        ("mail", {}, r"@app.task\(queue=...\)"),
        (one, {"retry_on": "ValueError"}, "'ValueError' in `retry_on=`"),
        (one, {"retry_on": 5}, "5 in `retry_on=`"),
    ],
)
def test_invalid_declaration_is_rejected(app: App, function: Any, options: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        app.task(**options)(function)
    assert not app.tasks
    assert not len(app.handlers)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"priority": 256}, "priority is 256: must be an integer from 0 to 255"),
        ({"priority": "high"}, "priority is 'high': must be an integer"),
        ({"queue": " "}, "queue is ' '"),
        ({"name": "a\nb"}, "control characters"),
        ({"timeout": 0}, "timeout is 0"),
        ({"timeout": "soon"}, "timeout is 'soon': must be a number of seconds"),
        ({"retry": Retry(max_attempts=0)}, "retry.max_attempts is 0"),
        ({"unique": ""}, "unique.key"),
        ({"tags": ["a", "a"]}, "duplicates"),
        ({"headers": {"a": 1}}, "headers is 1: must be a string"),
        ({"headers": {"a": "b" * 9_000}}, "headers has"),
    ],
)
def test_options_are_validated_at_declaration(app: App, options: dict[str, Any], text: str) -> None:
    """They are checked with the broker's rules, before the first submission."""
    with pytest.raises(InvalidRequest) as caught:
        app.task(**options)(one)
    assert text in caught.value.message
    assert caught.value.message.startswith(f"task {options.get('name', f'{__name__}.one')}: ")
    assert not app.tasks


def test_duplicate_task_name_is_rejected(app: App) -> None:
    app.task(name="t")(one)
    with pytest.raises(ConfigError, match="'t' is already registered"):
        app.task(name="t")(one)


def test_unknown_option_is_rejected(app: App) -> None:
    with pytest.raises(TypeError, match=r"@app\.task\(\) has no option 'que'.*'queue'"):
        app.task(que="a")(one)  # type: ignore[call-overload]


def test_type_hints_are_checked_when_a_worker_loads_the_app(app: App) -> None:
    """Until then, the names that they refer to may still be defined."""

    @app.task
    def wrong(a: Missing) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    with pytest.raises(ConfigError, match="argument 'a': the type Missing cannot be found"):
        _ = app.handlers


def test_worker_finds_the_app_in_a_module(monkeypatch: pytest.MonkeyPatch, app: App) -> None:
    app.task(name="t")(one)
    assert app.resource("db")(one) is one
    module = type(sys)("tq_test_module")
    module.app = app  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "tq_test_module", module)
    loaded = load("tq_test_module")
    assert loaded.handlers.types == ["t"]
    assert loaded.resources == {"db": one}


# ---- Verdicts ----------------------------------------------------------------------------------------


def decide(what: str) -> int:
    match what:
        case "after":
            raise Retry.after(30)
        case "snooze":
            raise Snooze(60)
        case "fatal":
            raise Fatal("bad address")
        case _:
            raise ConnectionError(what)


def test_verdicts_become_outcomes(app: App, worker: Worker) -> None:
    task = app.task(name="t", retry_on=OSError)(decide)
    task.submit_many([("after",), ("snooze",), ("fatal",), ("refused",)])
    outcomes = {str(one): one for one in worker.run()}
    after, snooze, fatal, refused = outcomes.values()
    assert (after[0], after[1][1:]) == (FAIL, [False, 30_000])
    assert snooze == (SNOOZE, 60_000)
    assert failed(fatal) == ("tq.verdicts.Fatal", "bad address", True)
    assert failed(refused) == ("ConnectionError", "refused", False)


def test_static_method_can_be_a_task(app: App, worker: Worker) -> None:
    class Shop:
        @app.task
        @staticmethod
        def sell(what: str) -> str:
            return f"sold {what}"

    assert Shop.sell("tea") == "sold tea"
    handle = Shop.sell.submit("tea")
    assert Shop.sell.name.endswith("Shop.sell")
    worker.run()
    assert handle.result(5) == "sold tea"


def test_resource_is_not_an_argument(app: App) -> None:
    @app.task
    def send(to: str, db: Any = resource("pool")) -> str:
        return to

    assert app.handlers.get(send.name) is not None
    assert dict(app.handlers.get(send.name).resources) == {"db": "pool"}  # type: ignore[union-attr]


def test_payloads_from_other_clients(app: App, worker: Worker) -> None:
    app.task(name="t", retry_on=())(decide)
    app.task(name="u")(len)
    client = app.client
    client.submit("u", b'{"obj":"abc"}')
    client.submit("t", b'{"cc":1}')
    first, second = worker.run()
    assert completed(first) == ("application/json", b"3")
    assert failed(second)[0] == "tq.app.definition.BadArguments"
    assert failed(second)[2]


def test_async_client_does_not_bypass_a_replaced_client(app: App) -> None:
    with app.use(object()), pytest.raises(InvalidState):
        _ = app.async_client


def test_brokers_must_be_strings() -> None:
    for wrong in (7379, [7379]):
        with pytest.raises(InvalidRequest, match="or a list of"):
            App(wrong)  # type: ignore[arg-type]
