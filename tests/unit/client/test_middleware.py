"""What middleware can observe and change, in both clients."""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import anyio
import attrs
import pytest

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tq import Client, ClientMiddleware, Submitted, TaskSpec
from tq.client.async_client import AsyncClient
from tq.client.effects import Operation
from tq.client.middleware import MiddlewareChain
from tq.errors import Backpressure, BatchRefused, Conflict, InvalidRequest, TqError, to_wire
from tq.model.task_spec import parse
from tq.protocol import messages as m

ID = bytes(range(16))
Call = Callable[..., Any]
Use = Callable[[Iterable[ClientMiddleware]], Any]


class Both:
    """A uniform wrapper around either kind of client."""

    def __init__(self, address: str, backend: str | None) -> None:
        self._address = address
        self._backend = backend

    def call(self, middleware: Iterable[ClientMiddleware], verb: str, *args: Any, **kwargs: Any) -> Any:
        """Call one client method, and return its result."""
        return self.calls(middleware, lambda client: getattr(client, verb)(*args, **kwargs))[0]

    def calls(self, middleware: Iterable[ClientMiddleware], *calls: Callable[[Any], Any]) -> list[Any]:
        """Make several calls in order with one client, and return their results."""
        if self._backend is None:
            with Client(self._address, middleware=middleware) as client:
                return [call(client) for call in calls]

        async def main() -> list[Any]:
            async with AsyncClient(self._address, middleware=middleware) as client:
                return [await call(client) for call in calls]

        return anyio.run(main, backend=self._backend)


@pytest.fixture(params=[None, "trio", "asyncio"], ids=["blocking", "trio", "asyncio"])
def both(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """Provide a fake broker with the given responses, and a client for it."""

    @contextmanager
    def make_client(answer: Callable[[Any], Any] = reply_created) -> Iterator[tuple[FakeBroker, Both]]:
        with FakeBroker(answer) as broker:
            yield broker, Both(broker.address, request.param)

    return make_client


class Header(ClientMiddleware):
    def __init__(self, name: str, value: str) -> None:
        self._name, self._value = name, value

    def before_submit(self, spec: TaskSpec) -> TaskSpec:
        return attrs.evolve(spec, headers={**(spec.headers or {}), self._name: self._value})


class Notes(ClientMiddleware):
    """Middleware that logs its hook calls to a list, which several instances can share."""

    def __init__(self, name: str, log: list[Any]) -> None:
        self._name = name
        self._calls = log

    def before_submit(self, spec: TaskSpec) -> TaskSpec:
        self._calls.append((self._name, "before", spec.type))
        return spec

    def after_submit(self, spec: TaskSpec, submitted: Submitted) -> None:
        self._calls.append((self._name, "after", spec.type, submitted.outcome))


class Times(ClientMiddleware):
    def __init__(self) -> None:
        self.seen: list[Any] = []

    def around[T](self, verb: str, steps: Operation[T]) -> Operation[T]:
        self.seen.append(verb)
        try:
            result = yield from steps
        except TqError as error:
            self.seen.append(error.code)
            raise
        self.seen.append("done")
        return result


class Rejecting(ClientMiddleware):
    def before_submit(self, spec: TaskSpec) -> TaskSpec:
        if spec.type == "bad":
            raise PermissionError("not this one")
        return spec


def test_before_submit_modifies_specs(both: Any) -> None:
    with both() as (broker, client):
        middleware = [Header("trace", "1"), Header("user", "ann"), Header("user", "bob")]
        client.call(middleware, "submit", "echo", headers={"own": "x"})
        client.call(middleware, "submit_many", [TaskSpec("echo")] * 2)
        sent = [dict(parse(raw).headers) for request in broker.requests for raw in request.specs]
        assert sent == [{"own": "x", "trace": "1", "user": "bob"}] + [{"trace": "1", "user": "bob"}] * 2


def test_first_middleware_is_outermost(both: Any) -> None:
    log: list[Any] = []
    with both() as (_broker, client):
        client.call([Notes("a", log), Notes("b", log)], "submit", "echo")
    assert log == [
        ("a", "before", "echo"),
        ("b", "before", "echo"),
        ("b", "after", "echo", "created"),
        ("a", "after", "echo", "created"),
    ]


def test_after_submit_sees_every_outcome(both: Any) -> None:
    refused = [2, 3, ID, to_wire(Conflict("taken"))]

    def answer(request: Any) -> Any:
        return m.SubmitReply(request.rid, 1, [refused] + [0] * (len(request.specs) - 1))

    log: list[Any] = []
    with both(answer) as (_broker, client):
        with pytest.raises(Conflict):
            client.call([Notes("a", log)], "submit", "one")
        client.call([Notes("a", log)], "submit_many", [TaskSpec("two"), TaskSpec("three")])
        with pytest.raises(BatchRefused):
            client.call([Notes("a", log)], "submit_many", [TaskSpec("four")], atomic=True)
    after = [note[2:] for note in log if note[1] == "after"]
    assert after == [("one", "conflict"), ("two", "conflict"), ("three", "created"), ("four", "conflict")]


def test_hook_exception_reaches_the_caller_and_nothing_is_sent(both: Any) -> None:
    with both() as (broker, client):
        with pytest.raises(PermissionError, match="not this one"):
            client.call([Rejecting()], "submit", "bad")
        with pytest.raises(PermissionError):
            client.call([Rejecting()], "submit_many", [TaskSpec("good"), TaskSpec("bad")])
        assert broker.requests == []
        assert client.call([Rejecting()], "submit", "good").outcome == "created"


def test_around_sees_each_request_and_its_error(both: Any) -> None:
    def answer(request: Any) -> Any:
        return (
            reply_created(request)
            if isinstance(request, m.SubmitTask)
            else m.ErrorReply(request.rid, to_wire(Backpressure("no")))
        )

    times = Times()
    with both(answer) as (_broker, client):
        client.call([times], "submit", "echo")
        with pytest.raises(Backpressure):
            client.call([times], "wait", ID)
        with pytest.raises(Backpressure):
            client.call([times], "register_worker", ["echo"])
    assert times.seen == ["submit", "done", "wait", "BACKPRESSURE", "register_worker", "BACKPRESSURE"]


def test_first_around_hook_is_outermost(both: Any) -> None:
    log: list[str] = []

    class Named(ClientMiddleware):
        def __init__(self, name: str) -> None:
            self._name = name

        def around[T](self, verb: str, steps: Operation[T]) -> Operation[T]:
            log.append(f"{self._name} begins")
            result = yield from steps
            log.append(f"{self._name} ends")
            return result

    with both() as (_broker, client):
        client.call([Named("a"), Named("b")], "submit", "echo")
    assert log == ["a begins", "b begins", "b ends", "a ends"]


def test_aborted_operation_gives_up_its_calls(both: Any) -> None:
    """A batch of several requests is aborted. None of them is resent when the connection is lost afterwards."""
    batches: list[Any] = []
    all_started = threading.Event()

    def answer(request: Any) -> Any:
        if len(request.specs) == 1:
            return reply_created(request)
        batches.append(request)
        if len(batches) == 3:
            all_started.set()
        return None

    class BreaksOff(ClientMiddleware):
        def around[T](self, verb: str, steps: Operation[T]) -> Operation[T]:
            if verb == "submit":
                if all_started.is_set():
                    broker.drop()
                return (yield from steps)
            for _ in range(3):
                yield next(steps)  # This starts one request.
            assert all_started.wait(20)
            return None  # type: ignore[return-value]

    with both(answer) as (broker, client):
        client.calls(
            [BreaksOff()],
            lambda client: client.submit("echo"),
            lambda client: client.submit_many([TaskSpec("echo")] * 4_500),
            lambda client: client.submit("echo"),
        )
        assert broker.connections == 2
        assert [len(request.specs) for request in broker.requests] == [1, 1_000, 1_000, 1_000, 1]


def test_around_can_return_a_cached_result(both: Any) -> None:
    class Answered(ClientMiddleware):
        def around[T](self, verb: str, steps: Operation[T]) -> Operation[T]:
            steps.close()
            return "from a cache"  # type: ignore[return-value]
            yield

    with both() as (broker, client):
        assert client.call([Answered()], "get", ID) == "from a cache"
        assert broker.requests == []


def test_cancelled_call_closes_its_around_hooks() -> None:
    log: list[str] = []

    class Ends(ClientMiddleware):
        def around[T](self, verb: str, steps: Operation[T]) -> Operation[T]:
            try:
                return (yield from steps)
            finally:
                log.append("ended")

    async def main() -> None:
        async with AsyncClient(broker.address, middleware=[Ends()]) as client:
            with anyio.move_on_after(0.05) as scope:
                await client.get(ID)
            assert scope.cancelled_caught
            assert log == ["ended"]

    with FakeBroker(lambda _request: None) as broker:
        for backend in ("trio", "asyncio"):
            log.clear()
            anyio.run(main, backend=backend)


def test_invalid_middleware_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="ClientMiddleware"):
        Client(middleware=[object()])  # type: ignore[list-item]

    class Forgetful(ClientMiddleware):
        def before_submit(self, spec: TaskSpec) -> TaskSpec:
            return None  # type: ignore[return-value]

    with Client("127.0.0.1:1", middleware=[Forgetful()]) as client, pytest.raises(InvalidRequest, match="Forgetful"):
        client.submit("echo")


def test_only_overridden_hooks_are_called() -> None:
    assert not MiddlewareChain([]).has_submit_hooks
    assert not MiddlewareChain([ClientMiddleware()]).has_submit_hooks
    assert not MiddlewareChain([Times()]).has_submit_hooks
    assert MiddlewareChain([Header("a", "b")]).has_submit_hooks
    assert not MiddlewareChain([Header("a", "b")]).has_request_hooks
    assert MiddlewareChain([Times()]).has_request_hooks
