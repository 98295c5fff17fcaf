"""The worker's record of one granted task, the interface of the executors that run it, and its way back from them."""

import enum
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from tq.durable.context import count_attempt, has_used_attempts
from tq.model.task_spec import Spec
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.worker.context import AttemptContext
from tq.worker.handlers import Handler

REPORTED_STEPS_MAX: Final = 20  # Per attempt.


class StopReason(enum.Enum):
    """The reason why a running handler was asked to stop. The values appear in the log."""

    CANCEL = "the task was cancelled"
    TIMEOUT = "the attempt exceeded its timeout"
    DEADLINE = "the task's deadline passed"
    LOST = "the attempt lost its lease"
    QUIT = "the worker is exiting"
    SUSPENDED = "the task was suspended, but its function kept running"


class RunningAttempt:
    """One attempt at a task, from its grant until the broker acknowledges its outcome.

    ``executor_handle`` belongs to the executor that runs the attempt.
    """

    __slots__ = (
        "batch",
        "child_steps",
        "context",
        "executor_handle",
        "fence",
        "handler",
        "id",
        "is_abandoned",
        "is_finished",
        "is_started_by_executor",
        "items",
        "payload",
        "read_lines",
        "sent_lines",
        "spec",
        "started_ms",
        "stop_reason",
        "successor",
        "timeout_ms",
    )

    def __init__(
        self, id: bytes, fence: int, payload: bytes, handler: Handler, context: AttemptContext, spec: Spec | None = None
    ) -> None:
        self.id = id
        self.fence = fence
        self.payload = payload
        self.handler = handler
        self.context = context
        self.spec = spec  # A batch has none of its own.
        self.stop_reason: StopReason | None = None  # Set when the worker asks the handler to stop.
        self.is_finished = False  # The handler has finished and its slot is free.
        self.is_abandoned = False  # The worker no longer holds the lease, so the outcome is discarded.
        # The thread, process, task or scope through which the executor stops the handler.
        self.executor_handle: Any = None
        self.timeout_ms: int | None = None
        self.started_ms = 0  # The monotonic time at which the attempt got its slot.
        # The prefetched attempt that takes over this attempt's slot when it finishes.
        self.successor: RunningAttempt | None = None
        # Whether a thread or loop began this attempt directly after another, without the worker's event loop.
        self.is_started_by_executor = False
        # Returns the last log lines, if the attempt runs in a child process.
        self.read_lines: Callable[[], list[str]] | None = None
        # `(name, start time)` of the running steps, if the attempt runs in a child process.
        self.child_steps: Sequence[tuple[str, int]] = ()
        self.sent_lines: list[str] | None = None  # The log lines that were last sent to the broker.
        self.items: Sequence[RunningAttempt] = ()  # The items of a batch (``batch.py``).
        self.batch: RunningAttempt | None = None  # The batch of an item, until it has finished.

    def running_steps(self) -> Sequence[tuple[str, int]]:
        """Return the name and monotonic start time of the oldest running steps. Safe to call from any thread."""
        # An attempt in a child process reports its steps in ``child_steps``. Any other attempt has them in its context.
        return self.child_steps or list_running_steps(self.context)

    def last_lines(self) -> list[str]:
        """Return the last lines that the attempt has logged so far.

        An attempt in a child process supplies them through the ``read_lines`` callback. Any other attempt captures them
        in its context.
        """
        if self.read_lines is not None:
            return self.read_lines()
        capture = self.context.log_capture
        return [] if capture is None else capture.lines()

    def __repr__(self) -> str:
        return f"<RunningAttempt {self.handler.type} {self.context.id}>"


def list_running_steps(context: AttemptContext) -> list[tuple[str, int]]:
    """Return the name and monotonic start time of the oldest steps that an attempt in this process is running."""
    running = [] if context.step_log is None else list(context.step_log.running.values())
    return [(name, started_ms) for _key, name, started_ms in running[:REPORTED_STEPS_MAX]]


class FinishCallback(Protocol):
    """Called on the loop's thread when a handler finishes. The outcome is STOPPED if it finished by being stopped."""

    def __call__(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None: ...


class AttemptObserver(Protocol):
    """Receives measurements of a worker's attempts on the loop's thread. The methods must not block or raise."""

    def on_granted(self, attempt: RunningAttempt, wait_ms: int) -> None:
        """Record how long the attempt's task had been ready when the broker granted it."""

    def on_finished(self, attempt: RunningAttempt, kind: int, duration_ms: int) -> None:
        """Record the kind of outcome that the attempt's handler produced, and how long it occupied its slot."""


TakeSuccessor = Callable[[RunningAttempt], RunningAttempt | None]
"""Gives a finishing attempt's slot to the next prefetched attempt, and returns that attempt or None.

An executor may call it on its own thread, before the ``FinishCallback``, to continue without the event loop. If the
successor uses the same executor, the executor starts it and sets ``is_started_by_executor``. Otherwise the loop starts
it.
"""


def no_successor(_attempt: RunningAttempt) -> None:
    """Return None, meaning that no task takes over the slot. This is the executors' default ``TakeSuccessor``."""


class Executor(Protocol):
    """Runs handlers of one kind. All methods are called on the loop's thread and must not block."""

    def start(self, attempt: RunningAttempt) -> None:
        """Start the attempt's handler. The executor reports the outcome later, through its ``FinishCallback``."""

    def stop(self, attempt: RunningAttempt) -> None:
        """Interrupt the handler by raising an exception in it. The handler may finish late or never."""
        ...

    def kill(self, attempt: RunningAttempt) -> None:
        """Terminate the handler by force, if this executor can."""
        ...


# ---- the last attempt --------------------------------------------------------------------------------


def will_retry(attempt: RunningAttempt, failure: FailureBody) -> bool:
    """Return whether the broker retries a task after this failure. It splits a batch that has failed as a whole."""
    return failure.is_shared or not (failure.is_permanent or failure.is_last or has_used_attempts(attempt.context))


def is_retry_in_time(attempt: RunningAttempt, failure: FailureBody | None) -> bool | None:
    """Return whether the retry after a failure or timeout precedes the deadline and the next run, or None if unsure."""
    backoff = attempt.context.side_state.backoff
    if backoff is None:
        return True
    delays = backoff.delays(count_attempt(attempt.context), None if failure is None else failure.retry_after_ms)
    left_ms = backoff.ms_until(backoff.deadline)
    if delays.shortest >= left_ms:
        return False
    if failure is None or failure.is_last is None:  # The broker applies the rule for scheduled runs.
        left_ms = min(left_ms, backoff.ms_until(backoff.next_run))
    return True if delays.longest < left_ms else None


def describe_death(attempt: RunningAttempt, failure: FailureBody | None = None) -> dict[str, str]:
    """Return the log fields for a failed or stopped attempt that makes its task dead, or no fields."""
    if failure is not None:  # The line about stopping a handler has already reported the consequence of that.
        is_dead = attempt.stop_reason is None and not will_retry(attempt, failure)
    elif attempt.stop_reason is StopReason.TIMEOUT:
        is_dead = len(attempt.items or ()) <= 1 and has_used_attempts(attempt.context)
    else:
        is_dead = attempt.stop_reason is StopReason.DEADLINE
    if not is_dead:
        return {}
    return {"state": "dead", "hint": f"the task is dead and will not be retried. See `tq explain {attempt.context.id}`"}


def is_death(fields: Mapping[str, object]) -> bool:
    """Return whether a log line has the fields of ``describe_death``."""
    return fields.get("state") == "dead"


# ---- finished attempts -------------------------------------------------------------------------------

Wake = Callable[[Callable[[], None]], None]
"""Schedules a function on the loop's thread. It is safe to call from any thread, and never raises."""


class CompletionQueue:
    """A queue of finished attempts. Call ``put`` on any thread, and ``done`` is called on the loop's thread."""

    def __init__(self, done: FinishCallback, wake: Wake) -> None:
        self.will_be_collected: Callable[[], bool] = lambda: False  # Whether the loop will soon call `deliver`.
        self._done = done
        self._wake = wake
        self._pending: deque[tuple[RunningAttempt, AttemptOutcome]] = deque()
        self._is_woken = False

    def put(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
        """Queue a finished attempt, and wake the event loop unless it will come and the slot is in use again."""
        self._pending.append((attempt, outcome))
        if self._is_woken:
            return
        if not (attempt.successor and attempt.successor.is_started_by_executor and self.will_be_collected()):
            self._is_woken = True
            self._wake(self.deliver)

    def snapshot(self) -> list[tuple[RunningAttempt, AttemptOutcome]]:
        """Return the completions that have not been delivered yet. Safe to call from any thread."""
        return list(self._pending)

    def deliver(self) -> None:
        self._is_woken = False  # Clear first, so that a completion added during delivery wakes the loop again.
        pending = self._pending
        while pending:
            self._done(*pending.popleft())
