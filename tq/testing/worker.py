"""A simulated worker, which uses the real worker core, middleware and resources. ``runtime.py`` runs its handlers.

Like a real worker, it has one connection for claims and outcomes and another for heartbeats. Handlers with
``executor="process"`` run in the test's process, like other ``def`` handlers.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from typing import Any, Final, Literal

import attrs

from tq import limits
from tq.errors import ConfigError, NotLeader, SessionLost, from_wire
from tq.model.enums import COMPLETE, FAIL
from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation, parse
from tq.protocol.outcomes import AttemptOutcome
from tq.statemachine.apply import StateMachine
from tq.testing.asyncio_loop import AsyncioLoop
from tq.testing.connection import ReconnectingConnection
from tq.testing.history import HistoryRecorder
from tq.testing.loop_handoff import HandoffLoop, LoopResources
from tq.testing.runtime import KEEP_ALIVE_MS, MONOTONIC_START_MS, SimRuntime
from tq.testing.trio_loop import TrioLoop
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.context import running_as_worker
from tq.worker.core import WorkerCore, WorkerSettings, WorkerState
from tq.worker.handlers import Handlers
from tq.worker.middleware import create_failure_notifier, prepare_handlers, validate_middleware
from tq.worker.resources import create_resources, plan_resources

DRAIN_S: Final = 30.0
CLOSE_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 2.0  # for handlers that were told to stop
LOG_EVENTS_MAX: Final = 1_000
LOOPS: Final[dict[str, Callable[[SimRuntime], HandoffLoop]]] = {"async": TrioLoop, "asyncio": AsyncioLoop}
HEARTBEAT_RID: Final = 1


class CrashInjector:
    """What some workers say that must not be lost: all that tasks remember, and how ``task`` ends. dies_at: the worker
    that is about to say this one dies; 0: none does."""

    def __init__(self, dies_at: int) -> None:
        self.count = 0
        self.task_id = b""
        self._crash_at = dies_at

    def count_writes(self, out: list[m.Message]) -> bool:
        before = self.count
        self.count += sum([isinstance(message, m.Remember) for message in out])
        reports = [item for message in out if isinstance(message, m.TaskResult) for item in message.items]
        self.count += sum(
            [id == self.task_id and outcome in (COMPLETE, FAIL) for id, _fence, outcome, _body in reports]
        )
        return before < self._crash_at <= self.count


class Worker:
    """A simulated worker that a test can kill, freeze or stop.

    The ``worker`` and ``run`` methods of a simulated broker or cluster create it. It runs until you stop it or the
    simulation ends.

    Attributes:
        name: The worker's name, which ``Cluster.partition`` also accepts.
        is_up: False after the worker has been killed or stopped.
        notes: The last 1,000 events that a real worker would have logged, as ``(event, fields)`` pairs, oldest first.
    """

    def __init__(
        self,
        world: SimRuntime,
        history: HistoryRecorder,
        app: Any,
        *,
        queues: Iterable[str],
        concurrency: int,
        name: str,
    ) -> None:
        self.name = name
        self.is_up = True
        self.notes: deque[tuple[str, dict[str, Any]]] = deque(maxlen=LOG_EVENTS_MAX)
        self._runtime = world
        self._history = history
        self._is_frozen = False
        self._kill_when: str | None = None
        self.writes: CrashInjector | None = None
        self._stack = ExitStack()
        self._loop_resources: list[tuple[HandoffLoop, LoopResources]] = []
        bare, layers, factories = unpack_app(app)
        handlers = self._prepare_handlers(bare, layers, factories)
        self._types = handlers.types
        self._queues = list(queues)
        brokers = parse(world.addresses)
        settings = WorkerSettings(
            name=name, queues=self._queues, concurrency=concurrency, drain_ms=round(DRAIN_S * 1000),
            info={"host": "simulated", "pid": 1, "slots": concurrency}, has_multiple_brokers=len(brokers) > 1,
            crons=app.cron_plans() if hasattr(app, "cron_plans") else (),
            prefetch_max=0,  # what a test sees as running does run
        )  # fmt: skip
        random = world.random.fork()
        self.core = WorkerCore(settings, handlers, world.clock, random)
        self.core.attempts.on_failure = create_failure_notifier(layers)
        self._connection = ReconnectingConnection(
            world, name, f"tq-worker/{name}", AddressRotation(brokers), random.fork(),
            self.core.on_connected, self.core.on_message, self.core.on_disconnected,
        )  # fmt: skip
        self._heartbeat_connection = ReconnectingConnection(
            world, name, f"tq-worker/{name}", AddressRotation(brokers), random.fork(),
            lambda _hello: self._on_heartbeat_connected(), self._on_heartbeat_reply, self._on_heartbeat_disconnected,
        )  # fmt: skip
        self._heartbeat_due_ms: int | None = None  # when the next is due; None: no session
        self._heartbeat_session: bytes | None = None  # of the one that is not answered
        test = threading.get_ident()
        self._stack.enter_context(
            running_as_worker(lambda: bool(self.core.attempts.running) and threading.get_ident() != test)
        )
        world.actors.append(self)

    def __repr__(self) -> str:
        how = "frozen" if self._is_frozen else self.core.state.value if self.is_up else "stopped"
        return f"<Worker {self.name} {how}, {len(self.core.attempts.running)} running>"

    # ---- for tests --------------------------------------------------------------------------------------------

    @property
    def running(self) -> list[str]:
        """The IDs of the tasks that this worker is running."""
        return [job.context.id for job in self.core.attempts.running.values()]

    @property
    def stats(self) -> dict[str, int]:
        """The worker's counters since it started, such as ``claimed``, ``completed``, ``failed`` and ``stopped``."""
        return attrs.asdict(self.core.stats())

    def kill(self, when: Literal["now", "handled"] = "now") -> None:
        """Kill the worker, like ``kill -9``.

        When its leases expire, its tasks count as crashed and become available to other workers.

        Args:
            when: ``"now"`` kills the worker immediately. If one of its own ``def`` tasks makes the call, that task
                stops there. ``"handled"`` kills the worker after its next task function returns or raises, but before
                the broker receives the outcome. The task then runs again, which tests whether it is idempotent.
        """
        if when == "handled":
            self._kill_when = "handled"
            return
        is_within = any(job in self.core.attempts.running.values() for job in self._runtime.sync_handlers.stack)
        self._crash()
        if is_within:
            raise Stopped

    def freeze(self) -> None:
        """Pause the worker until ``thaw``, like SIGSTOP. It sends and receives nothing, and starts no tasks."""
        self._is_frozen = True

    def thaw(self) -> None:
        """Resume a worker that was paused with ``freeze``, like SIGCONT."""
        self._is_frozen = False

    def stop(self) -> None:
        """Shut the worker down gracefully, like SIGTERM.

        The worker stops claiming tasks, gives the running ones up to 30 virtual seconds to finish, and closes its
        session.
        """
        if not self.is_up:
            return
        self.core.drain()
        self._runtime.drive(lambda: self.core.state is WorkerState.STOPPED, DRAIN_S + CLOSE_TIMEOUT_S)
        self._runtime.drive(lambda: not self.core.attempts.running, STOP_TIMEOUT_S)
        self._shut_down()

    def close(self) -> None:
        """Kill the worker and release its resources when the simulation ends."""
        if self.is_up:
            self._crash()
        for loop, held in self._loop_resources:
            loop.close_resources(held)
        self._loop_resources.clear()
        self._stack.close()

    # ---- an actor of the world ----------------------------------------------------------------------------------

    @property
    def sleeping(self) -> int:
        return 0

    @property
    def sessions(self) -> dict[bytes, int]:
        if not self.is_up or self._is_frozen or self.core.session is None:
            return {}
        return {self.core.session: len(self.core.attempts.leased)}

    @property
    def is_idle(self) -> bool:
        """Whether the worker is connected with nothing to run or report. Also true if it is frozen or down."""
        if not self.is_up or self._is_frozen:
            return True
        return self.core.session is not None and not self.core.attempts.running and not self.core.stats().unreported

    def could_take(self, machine: StateMachine) -> bool:
        """Return whether a task that this worker can run is ready."""
        return self.is_up and not self._is_frozen and machine.has_ready(self._queues, self._types)

    def has_leases(self, held: Mapping[bytes, int]) -> bool:
        """Return whether the leader has assigned tasks to this worker, even if the worker has not received them yet."""
        if not self.is_up or self._is_frozen or self.core.session is None:
            return False
        return bool(held.get(self.core.session))

    def due_ms(self) -> int | None:
        if not self.is_up or self._is_frozen:
            return None
        wake_ms = self.core.wake_ms()
        due = [self._connection.due_ms(), self._heartbeat_connection.due_ms(), self._heartbeat_due_ms]
        if wake_ms is not None:
            due.append(wake_ms - MONOTONIC_START_MS)
        if self._runtime.is_single_node and self._is_waiting_for_work:
            # Nothing depends on its signs of life: a node alone does not let it age
            # (see World), and time may jump over them.
            soon_ms = self._runtime.now_ms + KEEP_ALIVE_MS
            due = [at_ms for at_ms in due if at_ms is not None and at_ms < soon_ms]
        return min((at_ms for at_ms in due if at_ms is not None), default=None)

    @property
    def _is_waiting_for_work(self) -> bool:
        """It waits for work, and holds nothing."""
        return (
            self._connection.is_open
            and self.is_idle
            and self.core.state is WorkerState.RUNNING
            and not self.core.attempts.leased
        )

    def pump(self) -> bool:
        if not self.is_up or self._is_frozen:
            return False
        core, line = self.core, self._connection
        moved = line.pump()
        if line.rejection is not None:
            raise line.rejection
        out = core.step()
        if self.writes is not None and self.writes.count_writes(out):
            for job in core.attempts.running.values():
                job.context.cancel()
                self._stop_attempt(job)
            self._crash()
            return True
        if out:
            self._history.record_sent(out)
            line.send(out)
        self._dispatch_attempts()
        if core.should_reconnect:
            line.addresses.prefer(core.leader_hint, self._runtime.now_ms)
            line.disconnect()
        if core.failure is not None:
            self.is_up = False
            raise core.failure
        moved |= bool(out)
        return self._pump_heartbeats() or moved

    def _dispatch_attempts(self) -> None:
        jobs = self.core.attempts
        while jobs.to_start:
            job = jobs.to_start.pop(0)
            self._history.record_start(self.name, job)
            self._runtime.contexts.add(job.context)
            if job.handler.is_async:
                self._get_loop(job.handler.executor).start(job, self._on_finished)
            else:
                self._runtime.sync_handlers.start(job, self._on_finished, lambda: self._is_frozen and self.is_up)
        while jobs.to_stop:
            self._stop_attempt(jobs.to_stop.pop(0))
        jobs.to_kill.clear()  # what does not stop keeps its slot
        self.notes.extend(self.core.log_events)
        self.core.log_events.clear()

    def _stop_attempt(self, job: RunningAttempt) -> None:
        if job.handler.is_async:
            self._get_loop(job.handler.executor).stop(job)
        else:
            self._runtime.sync_handlers.stop(job)

    def _on_finished(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        """A handler is over."""
        self._history.record_outcome(job, said)
        if self._kill_when == "handled":
            self._crash()
        if self.is_up:
            self.core.on_finished(job, said)

    # ---- heartbeats ---------------------------------------------------------------------------------------------

    def _pump_heartbeats(self) -> bool:
        core, session = self.core, self.core.session
        moved = self._heartbeat_connection.pump()
        if session is None or core.registration is None or core.state is WorkerState.STOPPED:
            self._heartbeat_due_ms = None
            return moved
        if self._heartbeat_due_ms is None:
            self._heartbeat_due_ms = self._runtime.now_ms
        if not self._heartbeat_connection.is_open or self._runtime.now_ms < self._heartbeat_due_ms:
            return moved
        self._heartbeat_due_ms = self._runtime.now_ms + core.registration.heartbeat_ms
        if self._heartbeat_session is None:
            self._heartbeat_session = session
            tasks = [[job.id, job.fence] for job in core.attempts.leased.values()]
            self._heartbeat_connection.send(
                [m.Heartbeat(HEARTBEAT_RID, session, tasks[: limits.SESSION_TASKS_MAX], {})]
            )
        return True

    def _on_heartbeat_connected(self) -> None:
        self._heartbeat_session = None
        if self._heartbeat_due_ms is not None:
            self._heartbeat_due_ms = self._runtime.now_ms

    def _on_heartbeat_disconnected(self) -> None:
        self._heartbeat_session = None

    def _on_heartbeat_reply(self, message: m.Message) -> None:
        session, self._heartbeat_session = self._heartbeat_session, None
        if session is None:
            return
        if isinstance(message, m.HeartbeatReply):
            self.core.on_heartbeat_reply(session, message)
        elif isinstance(message, m.ErrorReply):
            error = from_wire(message.error)
            if isinstance(error, SessionLost):
                self.core.on_session_lost(session)
                return
            if isinstance(error, NotLeader):
                self._heartbeat_connection.addresses.prefer(error.leader, self._runtime.now_ms)
            self._heartbeat_connection.disconnect()
        else:
            self._heartbeat_session = session  # GOAWAY, or a push

    # ---- beginning and end --------------------------------------------------------------------------------------

    def _prepare_handlers(
        self, handlers: Handlers, layers: list[Any], factories: dict[str, Callable[..., Any]]
    ) -> Handlers:
        """What the worker's start does with them: middleware round the functions, resources made and handed in."""
        here = Handlers()
        for handler in handlers:
            here.add(attrs.evolve(handler, executor="thread") if handler.executor == "process" else handler)
        validate_middleware(layers, here)
        places = plan_resources(here, factories)
        values = create_resources(places.process, factories, self._stack)
        for executor, names in (("async", places.trio), ("asyncio", places.asyncio)):
            if names:
                loop = self._get_loop(executor)
                held = loop.create_resources(names, factories)
                self._loop_resources.append((loop, held))
                values |= held.values
        return prepare_handlers(here, layers, values, child=False)

    def _get_loop(self, executor: str) -> HandoffLoop:
        loop = self._runtime.loops.get(executor)
        if loop is None:
            loop = self._runtime.loops[executor] = LOOPS[executor](self._runtime)
        assert isinstance(loop, HandoffLoop)
        return loop

    def _crash(self) -> None:
        self._connection.abort()
        self._heartbeat_connection.abort()
        for job in self.core.attempts.running.values():
            job.context.cancel(lost=True)
            if job.handler.is_async:
                self._stop_attempt(job)
        self.core.on_disconnected()
        asides = self.core.side_channel
        asides.wake = asides.collect  # what threads of its handlers ask is lost, and they hear so
        asides.collect()
        self._shut_down()

    def _shut_down(self) -> None:
        self.is_up = False
        self._connection.disconnect()
        self._heartbeat_connection.disconnect()
        if self in self._runtime.actors:
            self._runtime.actors.remove(self)


def unpack_app(app: Any) -> tuple[Handlers, list[Any], dict[str, Callable[..., Any]]]:
    """Handlers, middleware and resources of an ``App`` or a ``Handlers``. Raises ConfigError."""
    handlers = app if isinstance(app, Handlers) else getattr(app, "handlers", None)
    if not isinstance(handlers, Handlers):
        raise ConfigError(f"expected a `tq.App` or `tq.worker.handlers.Handlers` instance, got {app!r}")
    if not len(handlers):
        raise ConfigError(f"{app!r} has no tasks yet. Import the modules that define them before you start a worker.")
    return handlers, list(getattr(app, "worker_middleware", ())), dict(getattr(app, "resources", {}))
