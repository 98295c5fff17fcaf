"""One granted task in the worker's hands, from the grant until its outcome is answered."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any, Protocol

from tq.protocol.outcomes import AttemptOutcome
from tq.worker.context import Context
from tq.worker.handlers import Handler


class StopReason(enum.Enum):
    """Why a running handler was told to stop."""

    CANCEL = "the task was cancelled"
    TIMEOUT = "the attempt exceeded its timeout"
    DEADLINE = "the task's deadline passed"
    LOST = "the attempt lost its lease"
    QUIT = "the worker is exiting"
    SUSPENDED = "the task was suspended, but its function kept running"


class RunningAttempt:
    """``handle`` belongs to the executor that runs it."""

    __slots__ = (
        "context",
        "executor_handle",
        "fence",
        "handler",
        "id",
        "is_abandoned",
        "is_finished",
        "is_started_by_executor",
        "payload",
        "read_lines",
        "sent_lines",
        "started_ms",
        "stop_reason",
        "successor",
        "timeout_ms",
    )

    def __init__(self, id: bytes, fence: int, payload: bytes, handler: Handler, context: Context) -> None:
        self.id = id
        self.fence = fence
        self.payload = payload
        self.handler = handler
        self.context = context
        self.stop_reason: StopReason | None = None
        self.is_finished = False  # the handler is over, its slot is free
        self.is_abandoned = False  # its lease is no longer ours: what it says is dropped
        self.executor_handle: Any = None
        self.timeout_ms: int | None = None  # of this attempt
        self.started_ms = 0  # monotonic: when it got its slot
        self.successor: RunningAttempt | None = None  # has the slot now, by ``Follow``
        self.is_started_by_executor = False  # by the executor itself, behind another job
        self.read_lines: Callable[[], list[str]] | None = None  # set by an executor that runs it in another process
        self.sent_lines: list[str] | None = None  # by ``LastLines``

    def last_lines(self) -> list[str]:
        """Return the last lines that the attempt has logged so far."""
        if self.read_lines is not None:
            return self.read_lines()
        logged = self.context.logged
        return [] if logged is None else logged.lines()

    def __repr__(self) -> str:
        return f"<Job {self.handler.type} {self.context.id}>"


class FinishCallback(Protocol):
    """Called on the loop's thread when a handler is over. ``said`` has STOPPED if it ended because it was told to."""

    def __call__(self, job: RunningAttempt, said: AttemptOutcome) -> None: ...


TakeSuccessor = Callable[[RunningAttempt], RunningAttempt | None]
"""Give the slot of a job that ends to the next one at hand, if there is any. May be called on the thread that ran it,
before ``Done`` is, to go on without the loop; the next one begins there if it is of the same executor (``is_begun``),
else on the loop."""


def no_successor(_job: RunningAttempt) -> None:
    """``Follow`` where nothing is at hand."""


class Executor(Protocol):
    """Runs handlers of one kind; all its methods are called on the loop's thread and do not block."""

    def start(self, job: RunningAttempt) -> None: ...

    def stop(self, job: RunningAttempt) -> None:
        """Tell the handler to end: ask, then raise in it. Its end may come late, or never."""
        ...

    def kill(self, job: RunningAttempt) -> None:
        """End it by force, where that can be done."""
        ...
