"""A value that a worker cannot decode pauses the task. It is neither lost nor raised in the function."""

from collections.abc import Iterator
from typing import Any

import pytest

from tq import App, InvalidRequest, JsonCodec, Retry, first, group, sleep, step
from tq.testing import MemoryBroker, memory_broker


class Codec(JsonCodec):
    """A codec whose key service can be unavailable for everything but a task's arguments."""

    is_down = False

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        if self.is_down and not isinstance(hint, dict):
            raise RuntimeError("the key service is unavailable")
        return super().decode(data, content_type, hint)


codec = Codec()
app = App(codec=codec)
number = app.signal("number", int)
answer = app.promise("answer", int)
calls: list[str] = []


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    codec.is_down = False
    calls.clear()
    with memory_broker() as broker:
        broker.run(app)
        yield broker


@app.task
def child() -> int:
    return 7


@step
def work(kind: str) -> int:
    calls.append(kind)
    codec.is_down = kind == "new result"
    if kind == "stored error":
        raise KeyError(7)
    return 7


@app.durable_task(retry=Retry(max_attempts=1))
def read(kind: str) -> int | str:
    try:
        match kind:
            case "signal":
                return number.receive()
            case "first":
                return int(first(number, 100).value or 0)
            case "promise":
                return answer.task(key="k").result()
            case "child":
                return child.options(delay=20).task().result()
            case "group":
                return group([child.options(delay=20).task()]).result()[0]
        value = work(kind)
    except KeyError as error:
        value = error.args[0]
    except Exception as error:  # noqa: BLE001 - the function must not see the codec's error
        return type(error).__name__
    sleep(20)
    return value


@pytest.mark.parametrize(
    "kind", ["signal", "first", "promise", "child", "group", "new result", "stored result", "stored error"]
)
def test_task_outlasts_an_outage_of_its_codec(broker: MemoryBroker, kind: str) -> None:
    handle = read.submit(kind)
    broker.advance(10)
    codec.is_down = True
    number.send(handle, 7)
    answer.complete("k", 7)
    broker.advance(200)
    assert handle.status().divergence.cause.startswith("unreadable")
    codec.is_down = False
    assert handle.result(timeout=1000) == 7
    assert len(calls) <= 1


def test_outage_that_includes_the_arguments_uses_no_attempt(broker: MemoryBroker, monkeypatch: Any) -> None:
    def fail(*_args: Any) -> None:
        raise OSError

    handle = read.submit("signal")
    broker.advance(10)
    with monkeypatch.context() as patch:
        patch.setattr(codec, "decode", fail)
        number.send(handle, 7)
        broker.advance(200)
    assert handle.result(timeout=1000) == 7


def test_race_continues_after_its_signal_is_skipped(broker: MemoryBroker) -> None:
    handle = read.submit("first")
    app.client.signal(handle.id, "number", b'"secret"', content_type="application/json")
    broker.advance(20)
    why = handle.explain().why
    assert "`skip`" in why
    assert "secret" not in why
    broker.client.resolve(handle.id, "skip")
    assert handle.result(timeout=200) == 0


def test_skipped_result_raises_its_error(broker: MemoryBroker) -> None:
    answer.complete("k", 7)
    codec.is_down = True
    handle = read.submit("promise")
    broker.advance(5)
    broker.client.resolve(handle.id, "skip")
    broker.advance(5)
    assert handle.status().result == b'"RuntimeError"'


@app.durable_task
def ask_again() -> int:
    try:
        return answer.task(key="first").result()
    except InvalidRequest:
        work("ask again")
        return answer.task(key="second").result()


def test_result_of_the_wrong_type_raises_only_when_it_is_skipped(broker: MemoryBroker) -> None:
    sender = App(codec=codec)
    broker.use(sender)
    sender.promise(answer.name, str).complete("first", "seven")
    handle = ask_again.submit()
    broker.advance(890)
    assert (handle.status().reason, calls) == ("diverged", [])
    broker.client.resolve(handle.id, "skip")
    answer.complete("second", 7)
    assert (handle.result(timeout=60), calls) == (7, ["ask again"])


@app.durable_task
def plain() -> int:
    try:
        return number.receive()
    except InvalidRequest:
        return -1


@app.durable_task(runtime="asyncio")
async def expired() -> int:
    await sleep(10)
    return (await first(answer.task(key="k"), number)).index


class Reversed(JsonCodec):
    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return "application/reversed", super().encode(value, hint)[1][::-1]

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return super().decode(data[::-1], "application/json", hint)


@app.durable_task(codec=Reversed())
def with_own_codec() -> int:
    value = number.receive()
    sleep(20)
    return value


def test_signal_is_replayed_with_the_codec_of_its_app(broker: MemoryBroker) -> None:
    handle = number.send(with_own_codec.submit(), 12)
    assert handle.result(timeout=60) == 12


def test_plain_task_keeps_a_signal_too(broker: MemoryBroker) -> None:
    codec.is_down = True
    handle = plain.submit()
    number.send(handle, 7)
    broker.advance(100)
    codec.is_down = False
    assert handle.result(timeout=1000) == 7


def test_invalid_signal_that_loses_a_race_does_not_pause_the_task(broker: MemoryBroker) -> None:
    answer.complete("k", 7)
    handle = expired.submit()
    broker.advance(1)
    app.client.signal(handle.id, "number", b'"seven"', content_type="application/json")
    assert handle.result(timeout=60) == 0
