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
from tq.protocol.addresses import Addresses, parse
from tq.protocol.outcomes import Said
from tq.statemachine.apply import Machine
from tq.testing.asyncio_loop import AsyncioLoop
from tq.testing.connection import Line
from tq.testing.history import History
from tq.testing.loop_handoff import BatonLoop, Held
from tq.testing.runtime import KEEP_ALIVE_MS, MONOTONIC_START_MS, World
from tq.testing.trio_loop import TrioLoop
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import Job
from tq.worker.context import working
from tq.worker.core import Settings, State, WorkerCore
from tq.worker.handlers import Handlers
from tq.worker.middleware import check, dressed, notifier
from tq.worker.resources import make, plan

DRAIN_S: Final = 30.0
LAST_WORDS_S: Final = 60.0
END_S: Final = 2.0  # for handlers that were told to stop
NOTES_KEPT: Final = 1_000
LOOPS: Final[dict[str, Callable[[World], BatonLoop]]] = {"async": TrioLoop, "asyncio": AsyncioLoop}
HEARTBEAT_RID: Final = 1


class Writes:
    """What some workers say that must not be lost: all that tasks remember, and how ``task`` ends. dies_at: the worker
    that is about to say this one dies; 0: none does."""

    def __init__(self, dies_at: int) -> None:
        self.count = 0
        self.task = b""
        self._dies_at = dies_at

    def kills(self, out: list[m.Message]) -> bool:
        before = self.count
        self.count += sum([isinstance(message, m.Remember) for message in out])
        reports = [item for message in out if isinstance(message, m.TaskResult) for item in message.items]
        self.count += sum([id == self.task and outcome in (COMPLETE, FAIL) for id, _fence, outcome, _body in reports])
        return before < self._dies_at <= self.count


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
        self, world: World, history: History, app: Any, *, queues: Iterable[str], concurrency: int, name: str
    ) -> None:
        self.name = name
        self.is_up = True
        self.notes: deque[tuple[str, dict[str, Any]]] = deque(maxlen=NOTES_KEPT)
        self._world = world
        self._history = history
        self._is_frozen = False
        self._dies_with: str | None = None
        self.writes: Writes | None = None
        self._stack = ExitStack()
        self._held: list[tuple[BatonLoop, Held]] = []
        bare, layers, factories = parts_of(app)
        handlers = self._dress(bare, layers, factories)
        self._types = handlers.types
        self._queues = list(queues)
        brokers = parse(world.addresses)
        settings = Settings(
            name=name, queues=self._queues, concurrency=concurrency, drain_ms=round(DRAIN_S * 1000),
            info={"host": "simulated", "pid": 1, "slots": concurrency}, has_others=len(brokers) > 1,
            crons=app.cron_plans() if hasattr(app, "cron_plans") else (),
            ahead=0,  # what a test sees as running does run
        )  # fmt: skip
        random = world.random.fork()
        self.core = WorkerCore(settings, handlers, world.clock, random)
        self.core.jobs.on_failure = notifier(layers)
        self._line = Line(
            world, name, f"tq-worker/{name}", Addresses(brokers), random.fork(),
            self.core.connected, self.core.received, self.core.disconnected,
        )  # fmt: skip
        self._beats = Line(
            world, name, f"tq-worker/{name}", Addresses(brokers), random.fork(),
            lambda _hello: self._beat_now(), self._beat_answered, self._beat_lost,
        )  # fmt: skip
        self._beat_ms: int | None = None  # when the next is due; None: no session
        self._beat_session: bytes | None = None  # of the one that is not answered
        test = threading.get_ident()
        self._stack.enter_context(working(lambda: bool(self.core.jobs.running) and threading.get_ident() != test))
        world.actors.append(self)

    def __repr__(self) -> str:
        how = "frozen" if self._is_frozen else self.core.state.value if self.is_up else "stopped"
        return f"<Worker {self.name} {how}, {len(self.core.jobs.running)} running>"

    # ---- for tests --------------------------------------------------------------------------------------------

    @property
    def running(self) -> list[str]:
        """The IDs of the tasks that this worker is running."""
        return [job.context.id for job in self.core.jobs.running.values()]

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
            self._dies_with = "handled"
            return
        is_within = any(job in self.core.jobs.running.values() for job in self._world.plain.stack)
        self._die()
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
        self._world.drive(lambda: self.core.state is State.OVER, DRAIN_S + LAST_WORDS_S)
        self._world.drive(lambda: not self.core.jobs.running, END_S)
        self._end()

    def close(self) -> None:
        """Kill the worker and release its resources when the simulation ends."""
        if self.is_up:
            self._die()
        for loop, held in self._held:
            loop.let_go(held)
        self._held.clear()
        self._stack.close()

    # ---- an actor of the world ----------------------------------------------------------------------------------

    @property
    def sleeping(self) -> int:
        return 0

    @property
    def sessions(self) -> dict[bytes, int]:
        if not self.is_up or self._is_frozen or self.core.session is None:
            return {}
        return {self.core.session: len(self.core.jobs.held)}

    @property
    def is_idle(self) -> bool:
        """Whether the worker is connected with nothing to run or report. Also true if it is frozen or down."""
        if not self.is_up or self._is_frozen:
            return True
        return self.core.session is not None and not self.core.jobs.running and not self.core.stats().unreported

    def could_take(self, machine: Machine) -> bool:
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
        due = [self._line.due_ms(), self._beats.due_ms(), self._beat_ms]
        if wake_ms is not None:
            due.append(wake_ms - MONOTONIC_START_MS)
        if self._world.is_alone and self._is_parked:
            # Nothing depends on its signs of life: a node alone does not let it age
            # (see World), and time may jump over them.
            soon_ms = self._world.now_ms + KEEP_ALIVE_MS
            due = [at_ms for at_ms in due if at_ms is not None and at_ms < soon_ms]
        return min((at_ms for at_ms in due if at_ms is not None), default=None)

    @property
    def _is_parked(self) -> bool:
        """It waits for work, and holds nothing."""
        return self._line.is_open and self.is_idle and self.core.state is State.RUNNING and not self.core.jobs.held

    def pump(self) -> bool:
        if not self.is_up or self._is_frozen:
            return False
        core, line = self.core, self._line
        moved = line.pump()
        if line.refusal is not None:
            raise line.refusal
        out = core.step()
        if self.writes is not None and self.writes.kills(out):
            for job in core.jobs.running.values():
                job.context.cancel()
                self._stop_job(job)
            self._die()
            return True
        if out:
            self._history.sent(out)
            line.send(out)
        self._carry_out()
        if core.wants_reconnect:
            line.addresses.prefer(core.leader, self._world.now_ms)
            line.hang_up()
        if core.failure is not None:
            self.is_up = False
            raise core.failure
        moved |= bool(out)
        return self._pump_beats() or moved

    def _carry_out(self) -> None:
        jobs = self.core.jobs
        while jobs.to_start:
            job = jobs.to_start.pop(0)
            self._history.ran(self.name, job)
            self._world.contexts.add(job.context)
            if job.handler.is_async:
                self._loop(job.handler.executor).start(job, self._ended)
            else:
                self._world.plain.start(job, self._ended, lambda: self._is_frozen and self.is_up)
        while jobs.to_stop:
            self._stop_job(jobs.to_stop.pop(0))
        jobs.to_kill.clear()  # what does not stop keeps its slot
        self.notes.extend(self.core.notes)
        self.core.notes.clear()

    def _stop_job(self, job: Job) -> None:
        if job.handler.is_async:
            self._loop(job.handler.executor).stop(job)
        else:
            self._world.plain.stop(job)

    def _ended(self, job: Job, said: Said) -> None:
        """A handler is over."""
        self._history.said(job, said)
        if self._dies_with == "handled":
            self._die()
        if self.is_up:
            self.core.finished(job, said)

    # ---- heartbeats ---------------------------------------------------------------------------------------------

    def _pump_beats(self) -> bool:
        core, session = self.core, self.core.session
        moved = self._beats.pump()
        if session is None or core.told is None or core.state is State.OVER:
            self._beat_ms = None
            return moved
        if self._beat_ms is None:
            self._beat_ms = self._world.now_ms
        if not self._beats.is_open or self._world.now_ms < self._beat_ms:
            return moved
        self._beat_ms = self._world.now_ms + core.told.heartbeat_ms
        if self._beat_session is None:
            self._beat_session = session
            tasks = [[job.id, job.fence] for job in core.jobs.held.values()]
            self._beats.send([m.Heartbeat(HEARTBEAT_RID, session, tasks[: limits.SESSION_TASKS_MAX], {})])
        return True

    def _beat_now(self) -> None:
        self._beat_session = None
        if self._beat_ms is not None:
            self._beat_ms = self._world.now_ms

    def _beat_lost(self) -> None:
        self._beat_session = None

    def _beat_answered(self, message: m.Message) -> None:
        session, self._beat_session = self._beat_session, None
        if session is None:
            return
        if isinstance(message, m.HeartbeatReply):
            self.core.heard(session, message)
        elif isinstance(message, m.ErrorReply):
            error = from_wire(message.error)
            if isinstance(error, SessionLost):
                self.core.session_lost(session)
                return
            if isinstance(error, NotLeader):
                self._beats.addresses.prefer(error.leader, self._world.now_ms)
            self._beats.hang_up()
        else:
            self._beat_session = session  # GOAWAY, or a push

    # ---- beginning and end --------------------------------------------------------------------------------------

    def _dress(self, handlers: Handlers, layers: list[Any], factories: dict[str, Callable[..., Any]]) -> Handlers:
        """What the worker's start does with them: middleware round the functions, resources made and handed in."""
        here = Handlers()
        for handler in handlers:
            here.add(attrs.evolve(handler, executor="thread") if handler.executor == "process" else handler)
        check(layers, here)
        places = plan(here, factories)
        values = make(places.process, factories, self._stack)
        for executor, names in (("async", places.trio), ("asyncio", places.asyncio)):
            if names:
                loop = self._loop(executor)
                held = loop.hold(names, factories)
                self._held.append((loop, held))
                values |= held.values
        return dressed(here, layers, values, child=False)

    def _loop(self, executor: str) -> BatonLoop:
        loop = self._world.loops.get(executor)
        if loop is None:
            loop = self._world.loops[executor] = LOOPS[executor](self._world)
        assert isinstance(loop, BatonLoop)
        return loop

    def _die(self) -> None:
        self._line.vanish()
        self._beats.vanish()
        for job in self.core.jobs.running.values():
            job.context.cancel(lost=True)
            if job.handler.is_async:
                self._stop_job(job)
        self.core.disconnected()
        asides = self.core.asides
        asides.wake = asides.look  # what threads of its handlers ask is lost, and they hear so
        asides.look()
        self._end()

    def _end(self) -> None:
        self.is_up = False
        self._line.hang_up()
        self._beats.hang_up()
        if self in self._world.actors:
            self._world.actors.remove(self)


def parts_of(app: Any) -> tuple[Handlers, list[Any], dict[str, Callable[..., Any]]]:
    """Handlers, middleware and resources of an ``App`` or a ``Handlers``. Raises ConfigError."""
    handlers = app if isinstance(app, Handlers) else getattr(app, "handlers", None)
    if not isinstance(handlers, Handlers):
        raise ConfigError(f"expected a `tq.App` or `tq.worker.handlers.Handlers` instance, got {app!r}")
    if not len(handlers):
        raise ConfigError(f"{app!r} has no tasks yet. Import the modules that define them before you start a worker.")
    return handlers, list(getattr(app, "worker_middleware", ())), dict(getattr(app, "resources", {}))
