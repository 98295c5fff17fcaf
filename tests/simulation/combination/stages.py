"""The brokers and workers on which a program runs: a test broker, or real processes."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from tests.simulation.combination.library import CHILD_QUEUE
from tests.simulation.combination.program import MAIN, Program
from tests.simulation.combination.setup import Setup
from tests.simulation.combination.triggers import Triggers
from tests.support.embedded_host import create_worker
from tq import Client
from tq.devserver.processes import Sandbox, pause_while_alive
from tq.model.cleanup_rows import read_children
from tq.model.step_record import is_start_record
from tq.model.value_record import find_write
from tq.protocol.messages import AppendSteps
from tq.testing import MemoryBroker, memory_broker
from tq.testing.worker import CrashInjector

ROOT = Path(__file__).parents[3]
LEASE_S = 8
SLOTS = 20


class TriggeredCrashes(CrashInjector):
    """Kills a worker before each write of the task that the triggers choose.

    After a crash, it lets writes through until one is progress. Stored values, start records and the records of awaited
    children do not reset the task's crash count, so the task would otherwise become dead.
    """

    def __init__(self, triggers: Triggers) -> None:
        super().__init__(0)
        self._triggers = triggers
        self._has_just_crashed = False

    def count_writes(self, messages) -> bool:
        before = self.count
        writes = [message for message in messages if self._concerns_task(message)]
        super().count_writes(writes)
        if self.count == before or (self._has_just_crashed and all(map(_lacks_progress, writes))):
            return False
        self._has_just_crashed = self._triggers.is_due("write") and not self._has_just_crashed
        return self._has_just_crashed

    def _concerns_task(self, message) -> bool:
        return any(item[0] == self.task_id for item in getattr(message, "items", ()))


def _lacks_progress(message) -> bool:
    return isinstance(message, AppendSteps) and all(
        find_write(row) or read_children(row) or is_start_record(row) for _id, _fence, _number, row, *_ in message.items
    )


class SimulatedStage:
    """A test broker for one run."""

    hang_s = 300

    def __init__(self, broker: MemoryBroker, setup: Setup, triggers: Triggers) -> None:
        self.client = broker.client
        self.advance = broker.advance
        self.injector = TriggeredCrashes(triggers) if setup.crashes else CrashInjector(0)
        self._broker = broker
        self._workers = {}
        self._api_key, self._task_client = None, broker.client
        if setup.has_short_retention:  # A child is purged before the lease of its crashed parent expires.
            self.client.set_queue(CHILD_QUEUE, finished_keep=1, dead_keep=1)
        if setup.has_restricted_key:
            self._api_key = self.client.create_key("worker", "worker", queues=[MAIN, CHILD_QUEUE]).key
            self._task_client = broker.new_client(api_key=self._api_key)

    @property
    def now(self) -> datetime:
        return self._broker.now

    def deploy(self, program: Program, cleanup: ExitStack) -> None:
        for worker in self._workers.values():
            worker.stop()
        self._workers = {}
        for app in program.apps:
            cleanup.enter_context(app.use(self._task_client))
            self._start_worker(app)

    def replace_crashed_workers(self) -> None:
        for app, worker in self._workers.items():
            if not worker.is_up:
                self._start_worker(app)

    def _start_worker(self, app) -> None:
        self._workers[app] = self._broker.worker(app, concurrency=SLOTS, api_key=self._api_key)
        self._workers[app].writes = self.injector


class RealStage:
    """A broker and a worker that the runs of one setup share, because a test broker has no child processes or host."""

    hang_s = 120

    def __init__(self, circumstances: tuple[str, ...], host: str, directory: Path, cleanup: ExitStack) -> None:
        sandbox = Sandbox()
        cleanup.callback(sandbox.close)
        broker = sandbox.broker()
        broker.start_ready()
        environ = {"COMBINATION_CIRCUMSTANCES": " ".join(circumstances), "COMBINATION_DIRECTORY": str(directory)}
        self._worker = create_worker(
            sandbox, host, broker.address, "tests.simulation.combination.worker_app", environ=environ
        )
        self._worker.start()
        self.client = cleanup.enter_context(Client(broker.address))
        self.injector = CrashInjector(0)

    @property
    def now(self) -> datetime:
        return datetime.now(UTC)

    def advance(self, seconds: float) -> None:
        """Wait for one polling interval, however long the driver could wait."""
        pause_while_alive(self._worker)
        assert self._worker.alive, self._worker.tail()

    def deploy(self, program: Program, cleanup: ExitStack) -> None:
        """Do nothing, because the worker has built the program itself."""

    def replace_crashed_workers(self) -> None:
        """Do nothing, because no circumstance kills this worker."""


class Stages:
    """Provides the stage for each run. It keeps the latest real stage, which takes seconds to start."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._real: dict[tuple[str, ...], RealStage] = {}
        self._cleanup = ExitStack()

    @contextmanager
    def open(self, circumstances: tuple[str, ...], setup: Setup, triggers: Triggers) -> Iterator:
        if setup.broker == "simulated":
            with memory_broker(lease=LEASE_S) as broker:
                yield SimulatedStage(broker, setup, triggers)
            return
        if circumstances not in self._real:
            self.close()
            self._real[circumstances] = RealStage(circumstances, setup.host, self.directory, self._cleanup)
        client = self._real[circumstances].client
        try:
            yield self._real[circumstances]
        finally:
            for task in client.list(state="live").tasks:
                client.cancel(task.id, wait=RealStage.hang_s)

    def close(self) -> None:
        self._real.clear()
        self._cleanup.close()
