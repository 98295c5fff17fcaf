"""An attempt's identity and state, and the channel through which its handler reaches the broker.

An attempt has three layers, and each imports only those before it:

1. ``AttemptState`` and ``Channel``, which do not depend on the step history.
2. ``StepLog`` (``tq.durable``) and its parts, which read that state and write through the channel.
3. ``DurableContext``, which owns the step log, and its public subclass ``Context``.

``Context`` extends ``AttemptState`` instead of holding one, so that each attempt needs only one object.
"""

from collections.abc import Callable, Collection
from typing import Any, Final, Protocol

from tq import limits
from tq.attempt.info import AttemptInfo
from tq.attempt.outcomes import ContinueRequest, PermanenceCheck
from tq.attempt.requests import Callback, Progress, Request, RowAdder
from tq.protocol.outcomes import AttemptOutcome
from tq.util.interrupt_safe import new_lock
lazy from tq.attempt.backoff import Backoff, Decision
lazy from tq.attempt.inputs import Inputs
lazy from tq.attempt.interruptible_wait import InterruptibleWait
lazy from tq.attempt.log_capture import LogCapture
lazy from tq.attempt.value_outbox import ValueOutbox

POLLING_MS_MIN: Final = 2_000
LAZY_INIT_LOCK: Final = new_lock()
"""Guards an attempt's early submissions and lazily created state. It is shared because few attempts need it."""

EarlySubmission = tuple[str, Any, list[Any]]
"""A submission made before the task's first step: its name, the app's ``Fingerprint`` of it, and its outcomes."""


class SideState:
    """The parts of an attempt's state that most attempts never need."""

    __slots__ = (
        "awaits_tasks",
        "backoff",
        "blocked_waits",
        "ends_at_final_errors",
        "has_child_progressed",
        "has_duplicated_itself",
        "has_virtual_clock",
        "is_abandoned",
        "is_progress_queued",
        "is_returned",
        "log_capture",
        "may_have_log",
        "observed_errors",
        "omits_marks",
        "polling_since_ms",
        "progress",
        "resources",
        "retry_decisions",
        "returned_nodes",
        "returned_plan",
        "step_interruptions",
        "value_names",
        "virtual_sleep",
    )

    def __init__(self) -> None:
        self.log_capture: LogCapture | None = None  # The captured log lines, or None if nothing was logged.
        self.may_have_log = True  # False if the broker has reported that earlier attempts stored no log.
        self.progress: Progress | None = None  # The latest progress report.
        self.is_progress_queued = False  # Whether sending ``progress`` to the broker is already scheduled.
        # Whether the broker has dropped one of this task's submissions as a duplicate of this task itself. The flag
        # ensures that the warning is logged only once.
        self.has_duplicated_itself = False
        # The errors that middleware has already reported, as `(index of the middleware, error type)`, so that they are
        # not reported twice.
        self.observed_errors: list[tuple[int, str]] = []
        self.backoff: Backoff | None = None  # Only a task with a deadline or a next run has this.
        self.retry_decisions: tuple[tuple[BaseException, Decision], ...] = ()  # The latest comes first.
        self.has_child_progressed = False  # Whether the attempt's child process has recorded progress in its steps.
        self.ends_at_final_errors = False  # Whether a step's final error ends the task's default attempts.
        self.omits_marks = False  # Before log format 15, a mark would make an older worker's repeat a conflict.
        self.has_virtual_clock = False  # Whether time passes only while the attempt blocks in `wait_cancelled`.
        # In a test broker, this replaces `wait_cancelled` in the durable waits of threads that a coroutine has started.
        self.virtual_sleep: Callable[[float], bool] | None = None
        self.resources: dict[str, Any] = {}  # Those that the task function has received.
        self.polling_since_ms: int | None = None  # Since when its reads during a drain have found unfinished tasks.
        self.awaits_tasks = False  # Whether that has continued for so long that the attempt seems to depend on them.
        self.is_abandoned = False  # Whether the worker has stopped waiting for the attempt's outcome.
        self.is_returned = False  # Whether a shutdown is returning the task to its queue, whatever its outcome.
        # The waits of handler threads for a broker response. A cancellation wakes them.
        self.blocked_waits: list[InterruptibleWait] = []
        # When a cancellation or a timeout last ended a step, by whether the task's own compensations must then wait.
        self.step_interruptions: dict[bool, int] = {}
        self.value_names: tuple[str, ...] = ()  # The names of the stored values that the attempt has set.
        self.returned_nodes: object = None  # The nodes by which the returned workflow's submission is recognized.
        self.returned_plan: bytes | None = None  # The ID of that workflow's plan, once all of it has been uploaded.


class Channel(Protocol):
    """Carries a handler's requests to the broker. The methods are thread-safe and do not block."""

    def send(self, context: AttemptState, request: Request, done: Callback | None = None) -> RowAdder | None:
        """Send a request, and call ``done`` with its result, possibly on another thread.

        A channel that does not send step records immediately returns a function that adds further records to them.
        """
        ...

    def suspend(self, context: AttemptState) -> None:
        """Tell the worker that a durable task has been suspended.

        The task's function should now end by itself. If it keeps running, the worker stops it.
        """
        ...

    def wall_ms(self) -> int:
        """Return the worker's Unix time."""
        ...

    def now_ms(self) -> int:
        """Return the monotonic time."""
        ...

    @property
    def suspend_after_ms(self) -> int:
        """How long a durable task may do nothing but wait before it is suspended."""
        ...

    def allow_idle_try(self, context: AttemptState, idle_ms: int) -> bool:
        """Return whether the try of a paused task may idle in its slot for this long, although tasks are queued."""
        ...

    def has_backlog(self) -> bool:
        """Return whether other tasks are known to be queued for this worker.

        A durable task that is only waiting may then be suspended early, to free its slot. This method is not called if
        ``suspend_after_ms`` is 0.
        """
        ...


class Charges(Protocol):
    """What the executors need of an attempt's charges for named limits. ``charges.charges_of`` returns the rest."""

    grant_field: list[Any] | None
    holds_slot: bool
    missing_keys: Collection[str]

    def finish(self, outcome: AttemptOutcome) -> AttemptOutcome: ...
    async def afinish(self, outcome: AttemptOutcome) -> AttemptOutcome: ...
    def settle_remaining(self) -> object: ...


class AttemptState(AttemptInfo):
    """The state of one attempt, without its step history."""

    __slots__ = (
        "_concurrency_key",
        "_side_state",
        "_watched",
        "channel",
        "charges",
        "check_programs",
        "codec",
        "compensated_steps",
        "continue_request",
        "early_submissions",
        "function_branch",
        "function_thread",
        "give_up_on",
        "has_tags",
        "id_bytes",
        "inherited_tags",
        "inputs",
        "may_be_partial",
        "may_block",
        "timeout_ms",
        "value_outbox",
        "verdict",
    )

    def __init__(
        self,
        id_bytes: bytes,
        type: str,
        attempt: int,
        crashes: int,
        fence: int,
        order_key: str | None,
        checkpoint_data: bytes | None,
        channel: Channel | None,
        inputs: Inputs | None,
        give_up_on: PermanenceCheck | None,
    ) -> None:
        self.id_bytes = id_bytes
        self.type = type
        self.attempt = attempt
        self.crashes = crashes
        self.fence = fence
        self.order_key = order_key
        self.checkpoint_data = checkpoint_data
        self.channel = channel  # The route to the broker, or None outside a worker.
        self.inputs = inputs  # The results of the task's dependencies, or None if it receives none.
        self.give_up_on = give_up_on  # Decides whether an exception fails the task permanently.
        self.has_tags = False  # Whether a filter by tag or owner can select the task, so that its cleanup is spared.
        self.inherited_tags: tuple[str, ...] = ()  # Those that the task passes on (`tq/model/owners.py`).
        self.cancelled = False  # Whether the handler should stop.
        self.draining = False  # Whether the worker is shutting down.
        self.may_be_partial = False  # Whether a timeout or shutdown has interrupted it, so results must be discarded.
        self.lost = False  # Whether the attempt has lost its lease.
        self.charges: Charges | None = None  # None while neither the task nor a step has named limits.
        # The task's codec, which also serializes its steps. None until the task's function is called.
        self.codec: Any = None
        # The tasks that the function submitted before its first step. They are added to the step history if one is
        # created later, so that a replay does not submit them again.
        self.early_submissions: list[EarlySubmission] | None = None
        # Used by a task that compensates (undoes) a step. The list holds that step, or is empty if the step has no
        # result. None means that the step has not been looked up yet.
        self.compensated_steps: list[Any] | None = None
        self.function_branch: Any = None  # The trio or asyncio task, or the thread's ID, that runs the task's function.
        self.function_thread: int | None = None  # The ID of the thread that runs that function or its event loop.
        self.continue_request: ContinueRequest | None = None  # Set by the first call of `continue_as_new`.
        self.may_block = (
            False  # Whether code with this context may block on other tasks (`durable/operations/refused_waits.py`).
        )
        self.verdict: Exception | None = None  # Ends the attempt, whatever its handler returns or raises.
        # Raises `Stopped` if a signal has hit a program that the attempt has started (`embedded/programs.py`).
        self.check_programs: Callable[[], None] | None = None
        # The attempt's timeout, or None. Not set in a child process, where waits suspend immediately.
        self.timeout_ms: int | None = None
        self.value_outbox: ValueOutbox | None = None  # Created by the first stored value that needs sending.
        # The task's concurrency key and its limit. Like the timeout, it is not set in a child process.
        self._concurrency_key: tuple[str, int] | None = None
        self._watched: list[Any] | None = None  # The encoded `WatchedTask` in the grant of a completion hook.
        self._cancel_event = None  # Created by the first `wait_cancelled`.
        self._side_state: SideState | None = None  # Rarely needed state, which is created on first use.

    @property
    def side_state(self) -> SideState:
        """The attempt's progress, log lines and checkpoint waits. Created lazily, because most tasks have none."""
        if self._side_state is None:
            self._side_state = SideState()
        return self._side_state

    @property
    def latest_progress(self) -> Progress | None:
        """The task's latest progress report, or None if it has made none."""
        return None if self._side_state is None else self._side_state.progress

    @property
    def log_capture(self) -> LogCapture | None:
        """The attempt's latest log lines, or None if it has logged nothing."""
        return None if self._side_state is None else self._side_state.log_capture

    def forget_retry_decisions(self) -> None:
        """Release the errors that were decided, whose tracebacks would keep the function's locals alive."""
        if self._side_state is not None:
            self._side_state.retry_decisions = ()

    def add_early_submission(self, submission: EarlySubmission) -> None:
        """Record a submission that the task made before its first step.

        The task has no step history yet. If it later runs a step, the recorded submissions are added to the new
        history, so that a replay does not repeat them.
        """
        with LAZY_INIT_LOCK:
            if self.early_submissions is None:
                self.early_submissions = []
            # To bound memory, keep at most one more submission than a step history can hold. The extra one makes
            # storing the list fail, which is safer than storing an incomplete history.
            if len(self.early_submissions) <= limits.STEP_LOG_ROWS_MAX:
                self.early_submissions.append(submission)

    def take_early_submissions(self) -> list[EarlySubmission]:
        """Return and forget the submissions that the task made before its first step.

        The caller adds them to the task's new step history, so that a replay does not repeat them.
        """
        with LAZY_INIT_LOCK:
            submissions, self.early_submissions = self.early_submissions, None
            return submissions or []

    def use_cancel_event(self, event: Any) -> None:
        """Make ``wait_cancelled`` wait on ``event`` instead of its own.

        Tests pass an event whose timeouts follow their virtual clock.
        """
        self._cancel_event = event
        self.side_state.has_virtual_clock = True

    def note_task_read(self, now_ms: int, *, is_unfinished: bool) -> None:
        """Note that the attempt has read the state of other tasks, which its draining worker no longer claims."""
        state = self.side_state
        if not is_unfinished:
            state.polling_since_ms, state.awaits_tasks = None, False
        elif state.polling_since_ms is None:
            state.polling_since_ms = now_ms
        else:
            state.awaits_tasks = now_ms - state.polling_since_ms >= POLLING_MS_MIN

    def abandon(self) -> None:
        """Make the attempt's threads stop waiting for its steps and their records, because its outcome is not needed.

        An interrupt can leave a step or a write marked as in progress, and such a wait would never end.
        """
        self.side_state.is_abandoned = True
        self.cancel()

    def cancel(self, *, lost: bool = False) -> None:
        """Notify the running task function that it should stop. ``lost`` means that the attempt has lost its lease.

        Threads that are blocked in ``wait_cancelled``, or are waiting for a broker response, are woken.
        """
        if lost:
            self.lost = True
        self.cancelled = True
        event = self._cancel_event
        if event is not None:
            event.set()
        if self._side_state is not None:
            for wait in list(self._side_state.blocked_waits):
                wait.wake()
