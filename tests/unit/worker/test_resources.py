"""Resources: where they are created, their order, and their errors."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any

import pytest
import structlog.testing

from tq.errors import ConfigError, ResourceFailed
from tq.worker.handlers import Handlers
from tq.worker.resources import ResourcePlan, create_async_resources, create_resources, plan_resources

# ---- where ---------------------------------------------------------------------------------------------


def handlers_that_ask(**requested: str) -> Handlers:
    """Return one handler per executor. With ``thread="db,cache"``, the thread handler requests those resources."""
    handlers = Handlers()
    for executor, names in requested.items():
        expected = {name: name for name in names.split(",") if name}
        if executor in ("async_", "asyncio"):

            async def coroutine(payload: bytes, ctx: Any, **injected: Any) -> None: ...

            handlers.register(executor, coroutine, executor=executor.strip("_"), resources=expected)  # type: ignore[arg-type]
        else:
            handlers.register(executor, lambda payload, ctx, **injected: None, executor=executor, resources=expected)  # type: ignore[arg-type]
    return handlers


async def pool() -> int:
    return 1


@asynccontextmanager
async def pool_context() -> AsyncIterator[int]:
    yield 1


PLANS: list[tuple[dict[str, str], dict[str, Any], ResourcePlan]] = [
    ({"thread": "db"}, {"db": dict}, ResourcePlan(process=("db",))),
    ({"async_": "db", "thread": "db", "asyncio": "db"}, {"db": dict}, ResourcePlan(process=("db",))),
    ({"process": "db", "thread": ""}, {"db": dict}, ResourcePlan(child=("db",))),
    ({"process": "db", "thread": "db"}, {"db": dict}, ResourcePlan(process=("db",), child=("db",))),
    ({"thread": ""}, {"db": dict, "cache": dict}, ResourcePlan(process=("db", "cache"))),
    ({"async_": "db"}, {"db": pool}, ResourcePlan(trio=("db",))),
    ({"asyncio": "db", "async_": ""}, {"db": pool_context}, ResourcePlan(asyncio=("db",))),
    ({"asyncio": ""}, {"db": pool}, ResourcePlan(asyncio=("db",))),
    ({"thread": ""}, {"db": pool}, ResourcePlan(trio=("db",))),
    (
        {"thread": "a", "asyncio": "b", "async_": "c", "process": "d"},
        {"d": list, "c": pool, "b": pool_context, "a": dict},
        ResourcePlan(("a",), ("d",), ("c",), ("b",)),
    ),
]


@pytest.mark.parametrize(("requested", "factories", "expected"), PLANS)
def test_resources_are_created_where_they_are_requested(
    requested: dict[str, str], factories: dict[str, Any], expected: ResourcePlan
) -> None:
    assert plan_resources(handlers_that_ask(**requested), factories) == expected


@pytest.mark.parametrize(
    ("requested", "factories", "match"),
    [
        ({"thread": "db"}, {}, "'thread' .*unknown resource 'db'.*: none"),
        ({"thread": "db"}, {"dc": dict, "da": dict}, ": da, dc"),
        ({"thread": "db"}, {"db": pool}, "`def` task 'thread' .*'db'.*`async def`"),
        ({"process": "db"}, {"db": pool_context}, "`def` task 'process' .*'db'.*`async def`"),
        ({"async_": "db", "asyncio": "db"}, {"db": pool}, "'db' .*trio and asyncio"),
        ({"async_": "", "asyncio": ""}, {"db": pool}, "'db' .*trio and asyncio"),
        ({"thread": ""}, {"db": "text"}, "'db' .*got 'text'"),
    ],
)
def test_unsatisfiable_request_is_rejected(requested: dict[str, str], factories: dict[str, Any], match: str) -> None:
    with pytest.raises(ConfigError, match=match):
        plan_resources(handlers_that_ask(**requested), factories)


# ---- creating and closing -----------------------------------------------------------------------------


class Log(list[str]):
    def plain(self) -> str:
        self.append("plain")
        return "p"

    def generator(self) -> Iterator[str]:
        self.append("generator")
        yield "g"
        self.append("generator closed")

    @contextmanager
    def context(self) -> Iterator[str]:
        self.append("context")
        try:
            yield "c"
        finally:
            self.append("context closed")

    def failing(self) -> str:
        raise OSError("connection refused")

    def fails_to_close(self) -> Iterator[str]:
        yield "f"
        raise OSError("still in use")

    async def aplain(self) -> str:
        self.append("plain")
        return "p"

    async def agenerator(self) -> AsyncIterator[str]:
        self.append("generator")
        yield "g"
        self.append("generator closed")

    @asynccontextmanager
    async def acontext(self) -> AsyncIterator[str]:
        self.append("context")
        try:
            yield "c"
        finally:
            self.append("context closed")

    async def afailing(self) -> str:
        raise OSError("connection refused")

    async def afails_to_close(self) -> AsyncIterator[str]:
        yield "f"
        raise OSError("still in use")


class Transaction:
    """An object like a database connection, whose ``with`` block starts a transaction."""

    def __enter__(self) -> str:
        raise AssertionError("entered")

    def __exit__(self, *_: object) -> None: ...

    async def __aenter__(self) -> str:
        raise AssertionError("entered")

    async def __aexit__(self, *_: object) -> None: ...


NAMES = ["plain", "generator", "context"]
CLOSED = [*NAMES, "context closed", "generator closed"]


def test_resources_are_created_in_order_and_closed_in_reverse() -> None:
    log = Log()
    with ExitStack() as stack:
        assert create_resources(NAMES, {name: getattr(log, name) for name in NAMES}, stack) == {
            "plain": "p",
            "generator": "g",
            "context": "c",
        }
        assert log == NAMES
    assert log == CLOSED


async def test_async_resources_are_created_in_order_and_closed_in_reverse() -> None:
    log = Log()
    async with AsyncExitStack() as stack:
        created = await create_async_resources(NAMES, {name: getattr(log, f"a{name}") for name in NAMES}, stack)
        assert created == {"plain": "p", "generator": "g", "context": "c"}
        assert log == NAMES
    assert log == CLOSED


async def test_returned_context_manager_is_not_entered() -> None:
    async def factory() -> Transaction:
        return Transaction()

    async with AsyncExitStack() as stack:
        assert isinstance(
            create_resources(["db"], {"db": Transaction}, stack.enter_context(ExitStack()))["db"], Transaction
        )
        assert isinstance((await create_async_resources(["db"], {"db": factory}, stack))["db"], Transaction)


async def test_creation_error_names_the_resource_and_closes_earlier_ones() -> None:
    log = Log()
    pattern = "'db': OSError: connection refused"
    with pytest.raises(ResourceFailed, match=pattern) as caught, ExitStack() as stack:
        create_resources(["first", "db"], {"first": log.generator, "db": log.failing}, stack)
    assert isinstance(caught.value.__cause__, OSError)
    with pytest.raises(ResourceFailed, match=pattern):
        async with AsyncExitStack() as astack:
            await create_async_resources(["first", "db"], {"first": log.agenerator, "db": log.afailing}, astack)
    assert log == ["generator", "generator closed"] * 2


async def test_close_error_is_logged_and_others_still_close() -> None:
    log = Log()
    with structlog.testing.capture_logs() as logs:
        with ExitStack() as stack:
            create_resources(["a", "b"], {"a": log.generator, "b": log.fails_to_close}, stack)
        async with AsyncExitStack() as astack:
            await create_async_resources(["a", "b"], {"a": log.agenerator, "b": log.afails_to_close}, astack)
    assert [(entry["event"], entry["resource"]) for entry in logs] == [("could not close a resource", "b")] * 2
    assert log == ["generator", "generator closed"] * 2


def test_system_exit_in_a_factory_is_an_ordinary_error() -> None:
    def exits() -> Iterator[int]:
        yield 1
        raise SystemExit(5)

    def fails() -> None:
        raise SystemExit("no DATABASE_URL")

    with structlog.testing.capture_logs() as logs, ExitStack() as stack:
        create_resources(["db"], {"db": exits}, stack)
    assert [entry["event"] for entry in logs] == ["could not close a resource"]
    with pytest.raises(ResourceFailed, match="SystemExit: no DATABASE_URL"):
        create_resources(["db"], {"db": fails}, ExitStack())
