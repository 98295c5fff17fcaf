"""A handler can be interrupted at any instruction of tq, ``logging`` or ``threading`` without affecting other tasks.

``TQ_POSITIONS=100000`` tries every instruction. By default, a seeded sample is used.
"""

import io
import logging
import random
import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

import pytest
import trio

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tests.unit.client.positions import PACKAGE_DIR, SAMPLE_SIZE, inject_at
from tests.unit.worker.jobs import create_attempt, request_stop
from tq import App, step
from tq.model.enums import COMPLETE
from tq.observability import log_setup
from tq.protocol import messages as m
from tq.serialization.codecs import JsonCodec
from tq.system import RealClock
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.side_channel import SideChannel
from tq.worker.context import Context
from tq.worker.executors import threads
from tq.worker.executors.invoke import invoke
from tq.worker.handlers import Handlers
from tq.worker.lifecycle.call_soon import CallSoon
from tq.worker.logs import capture

pytestmark = pytest.mark.slow

TRACED = (PACKAGE_DIR, logging.__file__, threading.__file__)
WAIT_S = 30


class Rig:
    """The parts of a worker that its handlers reach: an event loop, a side channel, a log and an app.

    The victims have their own executor. A new thread can get the ID of an exited one, and with it the right to enter
    that thread's reentrant locks, so the bystanders run in a thread that is never replaced.
    """

    def __init__(self, address: str, received: SimpleQueue[m.Message]) -> None:
        self.app = App(address)
        self.task = self.app.task(name="other")(lambda: None)
        self.received = received
        self.output = io.BytesIO()
        self.log = logging.getLogger("interrupted_shop")
        self.log.propagate = False  # It must not reach pytest's handlers.
        self.log.handlers = [logging.StreamHandler(log_setup.LineWriter(self.output, "text"))]
        self.printed = log_setup.JsonStream(io.TextIOWrapper(self.output), "stdout")
        self.soon = CallSoon()
        self.channel = SideChannel(RealClock())
        self.channel.wake = lambda: self.soon(self.answer_requests)
        self.outcomes: SimpleQueue[Any] = SimpleQueue()
        self.victims = threads.ThreadExecutor(self.on_finished, self.soon)
        self.bystanders = threads.ThreadExecutor(self.on_finished, self.soon)
        self.number = 0

    def answer_requests(self) -> None:
        self.channel.collect()
        for request in self.channel.take_messages(iter(range(1, 100)).__next__, bytes(16), 0, []):
            if isinstance(request, m.Checkpoint):
                self.channel.on_reply(m.CheckpointReply(request.rid, 1, [0] * len(request.items)))
            elif isinstance(request, m.AppendSteps):
                self.channel.on_reply(m.AppendStepsReply(request.rid, 1, 1, [0] * len(request.items)))

    def on_finished(self, attempt: RunningAttempt, outcome: Any) -> None:
        self.answer_requests()  # A worker does this whenever an attempt finishes.
        self.outcomes.put(outcome)

    def run(self, executor: threads.ThreadExecutor, body: Callable[[Rig, Context], object]) -> Any:
        handlers = Handlers()
        handlers.register("t", lambda payload, ctx: body(self, ctx) and None)
        self.number += 1
        attempt = self.attempt = create_attempt(handlers, "t", number=self.number)
        attempt.context.channel, attempt.context.codec = self.channel, JsonCodec()
        attempt.context.stream_publisher = self.app.stream_publisher
        self.soon(lambda: executor.start(attempt))
        return self.outcomes.get(timeout=WAIT_S)

    def interrupt(self) -> None:
        """Do to the current thread what the worker does at a timeout, and at the end of the grace period."""
        attempt = self.attempt
        attempt.executor_handle._is_interrupted = attempt.context.cancelled = True
        self.soon(lambda: (request_stop(attempt), self.victims.kill(attempt)))
        raise Stopped


@pytest.fixture
def rig() -> Iterator[Rig]:
    received: SimpleQueue[m.Message] = SimpleQueue()

    def answer(request: Any) -> Any:
        if isinstance(request, m.SubmitTask):
            return reply_created(request)
        received.put(request)
        return m.PublishReply(request.rid, 0)

    async def serve() -> None:
        rig.soon.start()
        started.put(stopped := trio.Event())
        await stopped.wait()

    started: SimpleQueue[trio.Event] = SimpleQueue()
    with FakeBroker(answer) as broker, capture.capturing(capture.Output()):
        rig = Rig(broker.address, received)
        threading.Thread(target=trio.run, args=(serve,), daemon=True).start()
        stopped = started.get(timeout=WAIT_S)
        yield rig
        rig.soon(stopped.set)
        rig.victims.close()
        rig.bystanders.close()
        rig.app.close()


def logs(rig: Rig, ctx: Context) -> None:
    rig.output.seek(0)
    rig.output.truncate()
    rig.log.warning("logged %s", ctx.fence)
    logging.getLogger("shop.orders")
    print("printed", file=rig.printed)
    assert f"logged {ctx.fence}".encode() in rig.output.getvalue()
    assert b"printed" in rig.output.getvalue()


def reports(rig: Rig, ctx: Context) -> None:
    ctx.progress(1, 2)
    ctx.checkpoint(b"here")
    ctx.wait_cancelled(0.0001)


@step
def double(number: int) -> int:
    return 2 * number


@step(timeout=WAIT_S)
def triple(number: int) -> int:
    return 3 * number


def runs_steps(rig: Rig, ctx: Context) -> None:
    assert triple(double(1)) == 6


def submits(rig: Rig, ctx: Context) -> None:
    with rig.app:
        rig.task.submit()


def streams(rig: Rig, ctx: Context) -> None:
    ctx.stream("part")
    while not ctx.cancelled and ctx.id not in repr(rig.received.get(timeout=WAIT_S)):
        pass


@pytest.mark.parametrize("body", [logs, reports, runs_steps, submits, streams])
def test_later_task_is_unaffected(body: Any, rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    position = count = 0

    def traced_invoke(*arguments: Any) -> Any:
        nonlocal count
        outcomes = []
        count = inject_at(position, rig.interrupt, lambda: outcomes.append(invoke(*arguments)), TRACED)
        return outcomes[0]

    def run_victim() -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(threads, "invoke", traced_invoke)
            return rig.run(rig.victims, body)

    rig.app.__enter__()
    for _ in range(3):  # Python 3.12 and later do not trace every instruction on the first run.
        assert run_victim()[0] == COMPLETE
    assert count > 100
    for position in sorted(random.Random(1).sample(range(1, count + 1), min(count, SAMPLE_SIZE))):
        run_victim()
        outcome = rig.run(rig.bystanders, body)
        assert outcome[0] == COMPLETE, f"after an interrupt at instruction {position}: {outcome}"
