"""Streaming partial results, which never makes a handler wait."""

import threading
from collections.abc import Iterable

import pytest
import trio

from tests.unit.app.rig import Worker
from tq import App, Retry, TaskHandle, WaitTimeout, current, limits, step
from tq.app import streams
from tq.errors import BrokerUnavailable, PayloadTooLarge
from tq.testing import inline, memory_broker


def test_parts_beyond_the_buffer_limit_are_dropped(app: App, worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    started, may_continue, is_over = threading.Event(), threading.Event(), threading.Event()
    published: list[bytes] = []

    def publish(words: Iterable[tuple[str, str, bytes]]) -> int:
        started.set()
        assert may_continue.wait(30)
        published.extend(data for _queue, _id, data in words if "/" not in _id)
        if published[-1] == streams.END:
            is_over.set()
        raise BrokerUnavailable("nobody is there")

    monkeypatch.setattr(app.client, "publish", publish)
    monkeypatch.setattr(streams, "BUFFER_BYTES_MAX", 5 * limits.PUBSUB_MESSAGE_OVERHEAD_BYTES)

    @app.task
    def speak() -> None:
        current().stream(0)
        assert started.wait(30)
        for number in range(1, 100):
            current().stream(number)
        may_continue.set()

    speak.submit()
    worker.run()
    assert is_over.wait(30)
    assert [part.split(b"\n")[1] for part in published[:-1]] == [b"0", b"1", b"2", b"3", b"4"]


def test_invalid_part_is_rejected(app: App, worker: Worker) -> None:
    @app.task
    def speak() -> str:
        with pytest.raises(PayloadTooLarge, match="cannot stream a partial result"):
            current().stream(b"x" * (limits.PUBSUB_MESSAGE_BYTES_MAX + 1))
        return "said"

    handle = speak.submit()
    worker.run()
    assert handle.result(5) == "said"


def test_testing_client_delivers_parts_as_they_are_sent() -> None:
    app = App(runtime="trio")

    @app.task
    async def speak() -> str:
        current().stream({"word": 1})
        await trio.sleep(3_600)
        current().stream("two")
        return "whole"

    with memory_broker() as broker:
        broker.run(app)
        handle = speak.submit()
        stream = iter(handle.stream())
        assert next(stream) == {"word": 1}
        assert handle.status().state == "running"
        assert list(stream) == ["two"]
        assert handle.result() == "whole"


def test_testing_client_keeps_parts_of_finished_tasks() -> None:
    app = App()

    @app.task
    def speak(words: list[str]) -> int:
        for word in words:
            current().stream(word)
        return len(words)

    async def listen(handle: TaskHandle[int]) -> list[str]:
        return [part async for part in handle.stream()]

    with inline(app):
        assert list(speak.submit(["a", "b"]).stream()) == ["a", "b"]
        assert list(speak.submit([]).stream()) == []
        assert trio.run(listen, speak.submit(["c"])) == ["c"]


def test_retried_step_is_marked_and_listener_resumes_from_an_offset() -> None:
    app, tries = App(), iter(["first", "second"])

    @step(name="speak", retry=Retry(backoff_base=0))
    def speak() -> None:
        current().stream(word := next(tries))
        if word == "first":
            raise ConnectionError

    @app.durable_task
    def job() -> None:
        current().stream("start")
        speak()

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        events = list(handle.stream(after=0).events())
        assert [(event.kind, event.value, event.step_id is None) for event in events] == [
            ("part", "start", True),
            ("part", "first", False),
            ("restart", None, False),
            ("part", "second", False),
        ]
        assert list(handle.stream(after=events[1].offset).events()) == events[2:]
        assert list(handle.stream(after=events[0].offset)) == ["first", "second"]


def test_streaming_without_a_worker_times_out() -> None:
    app = App()

    @app.task
    def speak() -> None: ...

    with memory_broker() as broker:
        broker.use(app)
        with pytest.raises(WaitTimeout, match="Is there a worker"):
            list(speak.submit().stream())
