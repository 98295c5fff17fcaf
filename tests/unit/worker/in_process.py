"""A complete worker and a broker in the test's process."""

import os
import signal
import threading
from collections.abc import Callable
from typing import Any

import trio

from tests.unit.client.fake_broker import FakeBroker
from tests.unit.client.machine_broker import MachineBroker
from tq.client.sync_client import Client
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.worker import worker
from tq.worker.executors.recycling import NO_RECYCLING, RecyclingLimits
from tq.worker.handlers import Handlers, LoadedApp
from tq.worker.lifecycle.signals import ExitTimer
from tq.worker.settings import WorkerSettings


class Broker:
    """A ``MachineBroker`` with heartbeats and without long polling. ``intercept`` can override any reply."""

    def __init__(self) -> None:
        self.machine = MachineBroker()
        self.heartbeats: list[m.Heartbeat] = []
        self.intercept: Callable[[Any], Any] = lambda request: None

    def __call__(self, request: Any) -> Any:
        reply = self.intercept(request)
        if reply is not None:
            return reply
        if isinstance(request, m.Heartbeat):
            self.heartbeats.append(request)
            return m.HeartbeatReply(request.rid, [], [], False)
        return self.machine(request)


class Worker:
    """Runs a worker on the main thread, which signals require, and the test's code on another thread."""

    def __init__(
        self,
        broker: FakeBroker,
        handlers: Handlers,
        *,
        slots: int = 4,
        drain_ms: int = 20_000,
        recycling: RecyclingLimits = NO_RECYCLING,
        hangs: Callable[[int], None] | None = None,
    ) -> None:
        """``hangs`` receives the exit code if the exit is forced."""
        self._failures: list[BaseException] = []
        self.worker = worker.Worker(
            WorkerSettings("w-1", ["default"], slots, drain_ms, {"pid": os.getpid()}),
            LoadedApp(handlers, handlers.worker_middleware, handlers.resources),
            "tests.unit.worker.process_handlers",
            ConnectionOptions(broker.address),
            recycling=recycling,
            exit_timer=lambda wait_s: ExitTimer(
                60 if hangs is None else 0.01, hangs or (lambda code: self._failures.append(AssertionError("no end")))
            ),
        )

    def run(self, in_background: Callable[[], None]) -> int:
        def work() -> None:
            try:
                in_background()
            except BaseException as error:  # noqa: BLE001  # re-raised below
                self._failures.append(error)
                os.kill(os.getpid(), signal.SIGTERM)
                os.kill(os.getpid(), signal.SIGTERM)

        thread = threading.Thread(target=work)
        thread.start()
        try:
            code = trio.run(self.worker.serve)
        finally:
            thread.join(30)
        if self._failures:
            raise self._failures[0]
        return code


def stop() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def submit(client: Client, type: str, payload: bytes = b"") -> Any:
    return client.submit(type, payload).id


def until_ended(client: Client, id: Any) -> Any:
    """Poll until the task has finished, because the fake broker answers waits immediately."""
    while True:
        info = client.get(id)
        if info.state in ("completed", "dead", "cancelled"):
            return info
        threading.Event().wait(0.002)
