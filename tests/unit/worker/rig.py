"""A ``WorkerCore`` with a virtual clock, for tests that play the broker and the executors."""

from collections.abc import Sequence
from typing import Any, TypeVar

from tq import limits
from tq.errors import TqError, to_wire
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.context import Context
from tq.worker.core import WorkerCore
from tq.worker.handlers import Handlers
from tq.worker.lifecycle.health import WorkerHealth
from tq.worker.lifecycle.watchdog import Watchdog, WatchedLoop
from tq.worker.settings import WorkerSettings

LEASE_MS = 30_000
T = TypeVar("T", bound=m.Message)


def _sync_handler(payload: bytes, ctx: Context) -> bytes:
    raise AssertionError("the core runs nothing")


async def _async_handler(payload: bytes, ctx: Context) -> bytes:
    raise AssertionError("the core runs nothing")


def create_handlers() -> Handlers:
    """Return handlers of the types ``t`` (thread), ``p`` (process) and ``c`` (coroutine)."""
    handlers = Handlers()
    handlers.register("t", _sync_handler)
    handlers.register("p", _sync_handler, executor="process")
    handlers.register("c", _async_handler)
    return handlers


def task_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


class CoreRig:
    def __init__(
        self,
        concurrency: int = 4,
        drain_ms: int = 60_000,
        has_others: bool = False,
        handlers: Handlers | None = None,
        queues: Sequence[str] = ("default",),
        **more: Any,
    ) -> None:
        self.clock = VirtualClock()
        settings = WorkerSettings("w", list(queues), concurrency, drain_ms, {"pid": 1}, has_others, **more)
        self.core = WorkerCore(settings, handlers or create_handlers(), self.clock, SeededRandom(7))
        self.log_events: list[tuple[str, dict[str, Any]]] = []
        self.started: list[RunningAttempt] = []
        self.stopped: list[RunningAttempt] = []
        self.killed: list[RunningAttempt] = []

    # ---- the broker --------------------------------------------------------------------------------

    def connect(self, ahead_ms: int = 0) -> None:
        """Complete a handshake. ``ahead_ms`` is how far the cluster's clock is ahead of the worker's."""
        time_ms = self.clock.wall_ms() + ahead_ms
        hello = m.HelloReply(0, 1, [], {}, 1_000, b"C" * 16, "n1", "n1:1", "tq/test", time_ms)
        self.core.on_connected(hello)

    def open(self) -> m.ClaimTask:
        """Connect and register, and return the first claim."""
        self.connect()
        self.register()
        return self.expect_message(m.ClaimTask)

    def register(self) -> m.RegisterWorker:
        request = self.expect_message(m.RegisterWorker)
        self.core.on_message(m.RegisterReply(request.rid, 1, LEASE_MS, 15_000, 30_000))
        return request

    def reply_with_grants(self, claim: m.ClaimTask, *grants: list[Any]) -> list[RunningAttempt]:
        """Reply to a claim, and return the attempts that start."""
        before = len(self.started)
        self.core.on_message(m.ClaimReply(claim.rid, 5, list(grants)))
        self.last_output = self.step()
        return self.started[before:]

    def acknowledge(self, report: m.TaskResult, *items: Any) -> list[m.Message]:
        """Acknowledge outcomes, by default as applied, and return the messages that follow."""
        self.core.on_message(m.ResultReply(report.rid, 9, list(items) or [0] * len(report.items)))
        return self.step()

    def reject(self, rid: int | None, error: TqError) -> list[m.Message]:
        self.core.on_message(m.ErrorReply(rid, to_wire(error)))
        return self.step()

    # ---- the shell ---------------------------------------------------------------------------------

    def step(self) -> list[m.Message]:
        core = self.core
        messages = core.step()
        for collected, pending in (
            (self.started, core.attempts.to_start),
            (self.stopped, core.attempts.to_stop),
            (self.killed, core.attempts.to_kill),
            (self.log_events, core.log_events),
        ):
            collected.extend(pending)  # type: ignore[arg-type]
            pending.clear()
        return messages

    def advance(self, ms: int) -> list[m.Message]:
        """Advance time, stepping the core whenever it asks to be woken. Return the messages that it sends."""
        end_ms = self.clock.monotonic_ms() + ms
        messages = []
        for _ in range(10_000):
            wake_ms = self.core.wake_ms()
            if wake_ms is None or wake_ms > end_ms:
                self.clock.advance_ms(end_ms - self.clock.monotonic_ms())
                return messages + self.step()
            self.clock.advance_ms(max(0, wake_ms - self.clock.monotonic_ms()))
            messages += self.step()
        raise AssertionError("the core wants to be woken without end")

    def expect_message(self, kind: type[T]) -> T:
        """Step the core, and return its only message, which must be of this kind."""
        (message,) = self.step()
        assert isinstance(message, kind), message
        return message

    def events(self) -> list[str]:
        return [event for event, _values in self.log_events]


def create_health(rig: CoreRig) -> WorkerHealth:
    """Return the rig's health, with a watchdog whose loop never answers a ping."""
    watchdog = Watchdog(rig.clock, lambda: True, lambda: None, lambda: None)
    watchdog.loops.append(WatchedLoop("trio", 0, lambda _pong: None))
    return WorkerHealth(rig.core, watchdog)


def create_grant(
    number: int,
    type: str = "t",
    payload: bytes = b"",
    *,
    fence: int | None = None,
    timeout_ms: int | None = None,
    deadline_ms: int | None = None,
    attempt: int = 1,
    crashes: int = 0,
    headers: dict[str, str] | None = None,
    priority: int = limits.PRIORITY_DEFAULT,
) -> list[Any]:
    options = tuple(headers.items()) if headers else ()
    spec = encode(Spec(task_id(number), type, payload, priority=priority, headers=options))
    return [spec, attempt, crashes, number if fence is None else fence, LEASE_MS, timeout_ms, deadline_ms]


def only_message[T: m.Message](messages: list[m.Message], kind: type[T]) -> T:
    """Return the only message of this kind."""
    (match,) = [message for message in messages if isinstance(message, kind)]
    return match
