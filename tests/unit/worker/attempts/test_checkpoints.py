"""Waiting for a checkpoint on a thread, trio or asyncio, and interrupting that wait."""

import asyncio
import threading
from typing import Any

import pytest
import trio
import trio.testing

from tq import limits
from tq.attempt.interrupt import interrupt
from tq.attempt.requests import Callback, Progress, Request
from tq.errors import InvalidRequest, PayloadTooLarge, StaleFence, TqError
from tq.verdicts import Stopped
from tq.worker.context import Context


class FakeChannel:
    """A channel whose checkpoints the test acknowledges explicitly."""

    def __init__(self) -> None:
        self.saves: list[tuple[int, bytes | None, Callback]] = []
        self.words: list[Any] = []
        self.arrived = threading.Semaphore(0)

    def send(self, context: Context, request: Request, done: Any = None) -> None:
        if isinstance(request, Progress):
            self.words.append(context.latest_progress)
        else:
            self.saves.append((*request, done))
            self.arrived.release()

    def answer(self, error: TqError | None = None) -> None:
        assert self.arrived.acquire(timeout=20)
        self.saves[-1][2](error)


def a_context(channel: FakeChannel | None, checkpoint_data: bytes | None = None) -> Context:
    return Context(bytes(16), "t", "q", 1, 0, 5, None, {}, checkpoint_data, channel)


class Handler(threading.Thread):
    """A thread that saves a checkpoint and records any exception."""

    def __init__(self, context: Context, data: bytes | None = b"d", *, saves_again: bool = False) -> None:
        super().__init__(daemon=True)
        self.context = context
        self.data = data
        self.saves_again = saves_again
        self.ended: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            self.context.checkpoint(self.data)
        except (TqError, Stopped) as error:
            self.ended = error
            if self.saves_again:
                self.context.checkpoint(b"last")

    def over(self) -> BaseException | None:
        self.join(20)
        assert not self.is_alive()
        return self.ended


def test_thread_blocks_until_the_checkpoint_is_stored() -> None:
    channel = FakeChannel()
    context = a_context(channel, b"old")
    handler = Handler(context)
    assert channel.arrived.acquire(timeout=20)
    assert handler.is_alive()
    assert context.checkpoint_data == b"old"
    channel.saves[0][2](None)
    assert handler.over() is None
    assert context.checkpoint_data == b"d"
    assert context.side_state.blocked_waits == []


def test_rejection_is_raised_and_keeps_the_old_data() -> None:
    channel = FakeChannel()
    context = a_context(channel, b"old")
    handler = Handler(context)
    channel.answer(StaleFence("gone"))
    assert isinstance(handler.over(), StaleFence)
    assert context.checkpoint_data == b"old"


def test_checkpoint_numbers_increase() -> None:
    channel = FakeChannel()
    context = a_context(channel)
    for data in (b"a", b"b", None):
        handler = Handler(context, data)
        channel.answer()
        handler.over()
    numbers = [number for number, _data, _done in channel.saves]
    assert numbers == sorted(set(numbers))
    assert context.checkpoint_data is None


def test_waiting_thread_can_be_stopped() -> None:
    """Like the thread executor, cancel the context first, because a blocked thread would not receive the exception."""
    channel = FakeChannel()
    context = a_context(channel)
    handler = Handler(context)
    assert channel.arrived.acquire(timeout=20)
    context.cancel()
    assert handler.ident is not None
    interrupt(handler.ident)
    assert isinstance(handler.over(), Stopped)
    channel.saves[0][2](None)  # A late acknowledgement is harmless.


def test_woken_thread_keeps_waiting_unless_stopped() -> None:
    """The worker never interrupts a thread that the handler started."""
    channel = FakeChannel()
    context = a_context(channel)
    handler = Handler(context)
    assert channel.arrived.acquire(timeout=20)
    (wait,) = context.side_state.blocked_waits
    context.cancel()
    while wait._event.is_set() and handler.is_alive():
        pass  # Wait until the thread has noticed the wakeup.
    assert handler.is_alive()
    channel.saves[0][2](StaleFence("gone"))
    assert isinstance(handler.over(), StaleFence)


def test_stopped_handler_can_save_a_last_checkpoint() -> None:
    channel = FakeChannel()
    context = a_context(channel)
    handler = Handler(context, saves_again=True)
    assert channel.arrived.acquire(timeout=20)
    context.cancel()
    assert handler.ident is not None
    interrupt(handler.ident)
    channel.answer()
    assert isinstance(handler.over(), Stopped)
    assert context.checkpoint_data == b"last"


async def test_acheckpoint_on_trio() -> None:
    channel = FakeChannel()
    context = a_context(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(context.acheckpoint, b"d")
        await trio.testing.wait_all_tasks_blocked()
        channel.answer()
    assert context.checkpoint_data == b"d"
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(context.acheckpoint, b"e")
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
    channel.answer(StaleFence("nobody hears it"))
    await trio.testing.wait_all_tasks_blocked()
    assert context.checkpoint_data == b"d"


def test_acheckpoint_on_asyncio() -> None:
    channel = FakeChannel()
    context = a_context(channel)
    answers = threading.Thread(target=lambda: (channel.answer(), channel.answer(StaleFence("gone"))))

    async def handler() -> None:
        await context.acheckpoint(b"d")
        with pytest.raises(StaleFence):
            await context.acheckpoint(b"e")

    answers.start()
    asyncio.run(handler())
    answers.join()
    assert context.checkpoint_data == b"d"


async def test_blocking_checkpoint_is_rejected_on_an_event_loop() -> None:
    context = a_context(FakeChannel())
    with pytest.raises(InvalidRequest, match="acheckpoint"):
        context.checkpoint(b"d")

    async def on_asyncio() -> None:
        context.checkpoint(b"d")

    def run() -> None:
        with pytest.raises(InvalidRequest, match="acheckpoint"):
            asyncio.run(on_asyncio())

    await trio.to_thread.run_sync(run)


async def test_blocking_checkpoint_works_in_to_thread() -> None:
    channel = FakeChannel()
    context = a_context(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, context.checkpoint, b"d")
        await trio.to_thread.run_sync(channel.answer)
    assert context.checkpoint_data == b"d"


@pytest.mark.parametrize("channel", [None, FakeChannel()])
def test_invalid_data_is_rejected_immediately(channel: FakeChannel | None) -> None:
    context = a_context(channel)
    with pytest.raises(PayloadTooLarge, match="65,536"):
        context.checkpoint(bytes(limits.CHECKPOINT_BYTES_MAX + 1))
    with pytest.raises(InvalidRequest, match="bytes"):
        context.checkpoint("text")  # type: ignore[arg-type]
    assert context.checkpoint_data is None


def test_checkpoint_without_a_worker_stays_in_the_context() -> None:
    context = a_context(None)
    context.progress(1)
    context.checkpoint(bytearray(b"d"))
    assert context.checkpoint_data == b"d"
