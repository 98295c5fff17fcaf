"""Worker middleware: the order of layers, and the effect of their exceptions."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from tests.unit.worker.jobs import create_context
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.calls.resource_marker import resource
from tq.errors import ConfigError
from tq.model.enums import COMPLETE, FAIL, SNOOZE
from tq.protocol.outcomes import AttemptOutcome
from tq.verdicts import Fatal, Snooze, Stopped
from tq.worker.context import Context
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handler, Handlers
from tq.worker.middleware import Middleware, Outcome, apply_middleware, prepare_handlers, validate_middleware

Raises = dict[str, Exception]


class Layer(Middleware):
    """A middleware that logs each call, and raises the exception that ``raises`` has for that call."""

    def __init__(self, name: str, log: list[str], raises: Raises | None = None) -> None:
        self.name = name
        self.log = log
        self.raises = raises or {}

    def record_call(self, where: str, more: str = "") -> None:
        self.log.append(f"{self.name}.{where}{more}")
        if where in self.raises:
            raise self.raises[where]

    def before(self, ctx: Context) -> None:
        self.record_call("before")

    def after(self, ctx: Context, outcome: Outcome) -> None:
        self.record_call(
            "after", f" {outcome.result!r}" if outcome.error is None else f" {type(outcome.error).__name__}"
        )

    def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        self.record_call("in")
        result = call_next()
        self.record_call("out")
        return result

    async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        self.record_call("in")
        result = await call_next()
        self.record_call("out")
        return result


class Rig:
    """Runs one attempt with a ``def`` or an ``async def`` handler."""

    def __init__(self, is_async: bool) -> None:
        self.is_async = is_async
        self.log: list[str] = []
        self.raises: BaseException | None = None
        self.context = create_context()

    async def run(self, *layers: Middleware) -> AttemptOutcome:
        def handler(payload: bytes, ctx: Context) -> bytes:
            self.log.append("handler")
            if self.raises is not None:
                raise self.raises
            return payload

        async def coroutine(payload: bytes, ctx: Context) -> bytes:
            await trio.lowlevel.checkpoint()
            return handler(payload, ctx)

        function = apply_middleware(coroutine if self.is_async else handler, layers, is_async=self.is_async)
        if self.is_async:
            return await ainvoke(Handler("t", function, "async", ""), b"in", self.context, trio.Cancelled)
        return invoke(Handler("t", function, "thread", ""), b"in", self.context)


@pytest.fixture(params=[False, True], ids=["def", "async def"])
def rig(request: pytest.FixtureRequest) -> Rig:
    return Rig(request.param)


async def test_first_middleware_is_outermost(rig: Rig) -> None:
    outcome = await rig.run(Layer("a", rig.log), Layer("b", rig.log))
    assert outcome == (COMPLETE, ["", b"in"])
    assert rig.log == [
        "a.before",
        "a.in",
        "b.before",
        "b.in",
        "handler",
        "b.out",
        "b.after b'in'",
        "a.out",
        "a.after b'in'",
    ]


async def test_handler_error_reaches_every_layer(rig: Rig) -> None:
    rig.raises = ValueError("x")
    outcome = await rig.run(Layer("a", rig.log), Layer("b", rig.log))
    assert outcome[1][0][:2] == ["ValueError", "x"]
    assert rig.log[-2:] == ["b.after ValueError", "a.after ValueError"]


async def test_error_in_before_skips_the_handler(rig: Rig) -> None:
    outcome = await rig.run(Layer("a", rig.log), Layer("b", rig.log, {"before": ValueError("no luck")}))
    assert outcome[0] == FAIL
    assert outcome[1][0][:2] == ["tq.worker.middleware.MiddlewareFailed", "Layer.before() raised ValueError: no luck"]
    assert "in record_call" in outcome[1][0][2]
    assert rig.log == ["a.before", "a.in", "b.before", "a.after MiddlewareFailed"]


async def test_error_in_after_fails_the_attempt(rig: Rig) -> None:
    outcome = await rig.run(Layer("a", rig.log, {"after": ValueError("no luck")}))
    assert outcome[1][0][1] == "Layer.after() raised ValueError: no luck"


async def test_error_in_after_does_not_hide_the_handlers_error(rig: Rig) -> None:
    rig.raises = Fatal("x")
    outcome = await rig.run(Layer("a", rig.log, {"after": ValueError("no luck")}))
    assert outcome[1][0][:2] == ["tq.verdicts.Fatal", "x"]
    assert outcome[1][1] is True
    assert "Layer.after() raised ValueError: no luck" in outcome[1][0][2]


@pytest.mark.parametrize("where", ["before", "in", "out", "after"])
async def test_verdicts_apply_from_any_method(rig: Rig, where: str) -> None:
    assert await rig.run(Layer("a", rig.log), Layer("b", rig.log, {where: Snooze(2)})) == (SNOOZE, 2_000)


async def test_stopped_propagates_unchanged(rig: Rig) -> None:
    rig.context.cancel()
    rig.raises = Stopped()
    outcome = await rig.run(Layer("a", rig.log))
    if not rig.is_async:  # Coroutines are cancelled by their loop instead.
        assert outcome == STOPPED_OUTCOME
    assert rig.log[-1] == "a.after Stopped"


async def test_around_can_replace_results_and_catch_errors(rig: Rig) -> None:
    class Repairs(Middleware):
        def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
            try:
                return b"[" + call_next() + b"]"
            except ValueError:
                return b"mended"

        async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
            try:
                return b"[" + await call_next() + b"]"
            except ValueError:
                return b"mended"

    assert (await rig.run(Repairs()))[1][1] == b"[in]"
    rig.raises = ValueError()
    assert (await rig.run(Repairs()))[1][1] == b"mended"


async def test_cancellation_is_observed_but_not_caught() -> None:
    log: list[str] = []

    async def handler(payload: bytes, ctx: Context) -> None:
        await trio.sleep_forever()

    function = apply_middleware(handler, [Layer("a", log)], is_async=True)
    with trio.CancelScope() as scope:
        scope.cancel()
        await ainvoke(Handler("t", function, "async", ""), b"", create_context(), trio.Cancelled)
    assert scope.cancelled_caught
    assert log == ["a.before", "a.in", "a.after Cancelled"]


def test_handler_is_not_wrapped_without_overrides() -> None:
    def handler(payload: bytes, ctx: Context) -> None: ...

    assert apply_middleware(handler, [], is_async=False) is handler
    assert apply_middleware(handler, [Middleware()], is_async=False) is handler


def handlers_of(*executors: Any) -> Handlers:
    handlers = Handlers()
    for executor in executors:
        if executor in ("async", "asyncio"):

            async def coroutine(payload: bytes, ctx: Context) -> None: ...

            handlers.register(executor, coroutine, executor=executor)
        else:
            handlers.register(executor, lambda payload, ctx: None, executor=executor)
    return handlers


class Plain(Middleware):
    def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        return call_next()


class Async(Middleware):
    async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        return await call_next()


@pytest.mark.parametrize(
    ("layer", "executors", "match"),
    [
        (Plain(), ("thread", "asyncio"), r"Plain .*`async def` task 'asyncio'.*`around_async\(\)`"),
        (Async(), ("async", "process"), r"Async .*`def` task 'process'.*`around\(\)`"),
        ("text", ("thread",), "tq.Middleware.*got 'text'"),
        (Plain, ("thread",), "tq.Middleware.*got <class"),
    ],
)
def test_invalid_middleware_is_rejected(layer: Any, executors: Any, match: str) -> None:
    with pytest.raises(ConfigError, match=match):
        validate_middleware([layer], handlers_of(*executors))


def test_matching_middleware_is_accepted() -> None:
    validate_middleware([Plain()], handlers_of("thread", "process"))
    validate_middleware([Async()], handlers_of("async", "asyncio"))
    validate_middleware([Middleware(), Layer("a", [])], handlers_of("thread", "async"))


def test_handlers_are_prepared_only_in_their_own_process() -> None:
    def handler(payload: bytes, ctx: Context, pool: Any = resource("db")) -> bytes:
        return payload + pool

    log: list[str] = []
    handlers = Handlers()
    handlers.register("thread", handler)
    handlers.register("process", handler, executor="process")
    for child, local_type, other in ((False, "thread", "process"), (True, "process", "thread")):
        prepared = prepare_handlers(handlers, [Layer("a", log)], {"db": b" and db"}, child=child)
        runs = prepared.get(local_type)
        left = prepared.get(other)
        assert runs is not None
        assert left is not None
        assert invoke(runs, b"in", create_context()) == (COMPLETE, [runs.content_type, b"in and db"])
        assert log == ["a.before", "a.in", "a.out", "a.after b'in and db'"]
        assert left.function is handler
        log.clear()
