"""A thread that detects blocked event loops, so that the worker can report them, restart or exit.

A handler that blocks its event loop stalls all other handlers on that loop. On the worker's own trio loop, it also
stalls claims, reports and the response to SIGTERM. Nothing on the loop can detect this, so the watchdog pings each
loop. The longer a ping stays unanswered, the stronger the reaction:

- After ``BLOCKED_WARNING_MS``, the log shows the responsible task and line, from the stack of the loop's thread.
- After ``BLOCKED_UNHEALTHY_MS``, the readiness check fails and heartbeats report the loop.

A loop answers only after it has run every task that was ready, so many short blocking calls can add up. Liveness and
restarts (``restarts.py``) therefore depend on ``stalled_ms``, which starts again when the loop reaches another task.

Time in which the watchdog itself could not run does not count, because a paused process is not a blocked loop. Neither
does time in which a loop advances through the worker's own code, which is slow while many threads compete for the GIL.
A loop that is stopped in a debugger becomes unhealthy, but causes no restart.

A signal handler only puts a command into a queue that is safe to use there.
"""

import threading
import traceback
from collections.abc import Callable
from inspect import CO_COROUTINE
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Final, NamedTuple

import attrs

from tq.attempt.logger import get_log
from tq.runtime.frames import argument_of, frames_from, module_of, thread_frame
from tq.runtime.lock_waits import instruction_of
from tq.runtime.task_variables import scheduled_variables
from tq.system import Clock
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.executors import invoke
from tq.worker.lifecycle.blocked_threads import application_stack
from tq.worker.lifecycle.reload import is_installed

POLL_S: Final = 0.25
POLL_MS_MAX: Final = 1_000  # At most this much of the time between two polls counts as blocked.
IDLE_PING_MS: Final = 2_000  # Without running coroutines, only a callback or a leftover task can block a loop.
BLOCKED_WARNING_MS: Final = 1_000
BLOCKED_UNHEALTHY_MS: Final = 5_000
BLOCKED_EXIT_MS: Final = 1_000  # Before a forced exit. A busy machine must not look like a blocked loop.
HINT: Final = (
    "replace blocking calls with awaited ones (trio.sleep, asyncio.sleep, handle.aresult), or define the handler with "
    "`def` so that it runs in a thread"
)
NO_HANDLER_HINT: Final = "the machine may be overloaded, or a library may be blocking the loop"
Post = Callable[[Callable[[], None]], object]
"""Schedules a function on the loop. It is safe to call from any thread."""


class Turn(NamedTuple):
    """Identifies the trio or asyncio task that a loop is running."""

    outermost_coroutine: FrameType | None
    context: AttemptContext | None


@attrs.define(eq=False)
class WatchedLoop:
    """An event loop that the watchdog pings."""

    name: str
    thread_id: int
    post: Post
    is_pinged: bool = False  # Whether a ping is unanswered.
    blocked_ms: int = 0  # For how long the latest ping has been unanswered. Only the watchdog thread changes it.
    position: tuple[FrameType, int] | None = None  # The frame and instruction at the last poll without an answer.
    turn: Turn | None = None  # What the loop was running at the last poll without an answer.
    earlier_turns_ms: int = 0  # The part of ``blocked_ms`` that passed before that turn.
    is_tolerated: bool = False  # Whether the restart policy lets the current task block the loop.

    @property
    def stalled_ms(self) -> int:
        """The time for which the loop has made no progress."""
        return self.blocked_ms - self.earlier_turns_ms

    def pong(self) -> None:
        """Answer the watchdog's ping. This runs on the watched loop, which proves that the loop is not blocked."""
        self.is_pinged = False

    def describe_blocking(self) -> str:
        return f"the {self.name} event loop has been blocked for {self.blocked_ms // 1000} s"


class Watchdog(threading.Thread):
    """The watchdog thread. Fill ``loops``, with the worker's own loop first, and then call ``start``.

    Attributes:
        is_serving: Whether the worker has finished starting. Until then, creating a resource may block a loop.
    """

    def __init__(
        self,
        clock: Clock,
        is_busy: Callable[[], bool],
        on_status_change: Callable[[], None],
        on_blocked_after_drain: Callable[[], None],
    ) -> None:
        """Create the thread, on which all callbacks run.

        Args:
            is_busy: Called on every poll. Returns whether coroutines are running.
            on_status_change: Called when a drain starts, and when a loop becomes or stops being unhealthy.
            on_blocked_after_drain: Called if the worker's loop is blocked after the drain period.
        """
        super().__init__(name="tq-watch", daemon=True)
        self.loops: list[WatchedLoop] = []
        self.is_serving = False
        self._clock = clock
        self._is_busy = is_busy
        self._on_status_change = on_status_change
        self._on_blocked_after_drain = on_blocked_after_drain
        # A drain's duration in ms starts it, and None stops the thread.
        self._commands: SimpleQueue[int | None] = SimpleQueue()
        self._drain_deadline_ms: int | None = None
        self._polled_ms = self._pinged_ms = clock.monotonic_ms()
        self._log = get_log()

    @property
    def unhealthy_loop(self) -> WatchedLoop | None:
        """The first loop that has been blocked for ``BLOCKED_UNHEALTHY_MS``, or None. Any thread may read it."""
        return next((loop for loop in self.loops if loop.blocked_ms >= BLOCKED_UNHEALTHY_MS), None)

    def drain(self, drain_ms: int) -> None:
        """Note that a graceful shutdown has begun and may take ``drain_ms``. Safe to call in a signal handler."""
        self._commands.put(drain_ms)

    def stop(self) -> None:
        """Ask the watchdog thread to end."""
        self._commands.put(None)

    def run(self) -> None:
        """Check the event loops every ``POLL_S`` until stopped.

        A command is either None, which stops this thread, or the duration of a graceful shutdown that has begun.
        """
        while True:
            try:
                drain_ms = self._commands.get(timeout=POLL_S)
            except Empty:
                if self.poll():
                    return
                continue
            if drain_ms is None:
                return
            if self._drain_deadline_ms is None:
                self._drain_deadline_ms = self._clock.monotonic_ms() + drain_ms
                self._on_status_change()

    def poll(self) -> bool:
        """Ping the event loops, and react to each loop that has not answered its ping in time.

        If the time for a graceful shutdown is up and the worker's own loop is still blocked, call
        ``on_blocked_after_drain`` and return True. Otherwise return False.
        """
        now_ms = self._clock.monotonic_ms()
        elapsed_ms, self._polled_ms = min(now_ms - self._polled_ms, POLL_MS_MAX), now_ms
        is_drain_over = self._drain_deadline_ms is not None and now_ms >= self._drain_deadline_ms
        is_ping_due = self._is_busy() or is_drain_over or (self.is_serving and now_ms - self._pinged_ms >= IDLE_PING_MS)
        for loop in self.loops:
            if loop.is_pinged:
                self._on_unanswered(loop, elapsed_ms)
                continue
            self._on_answered(loop)
            if is_ping_due:
                loop.is_pinged, self._pinged_ms = True, now_ms
                loop.post(loop.pong)
        if is_drain_over and self.loops[0].blocked_ms >= BLOCKED_EXIT_MS:
            self._on_blocked_after_drain()
            return True
        return False

    def _on_unanswered(self, loop: WatchedLoop, elapsed_ms: int) -> None:
        before_ms = loop.blocked_ms
        if _is_starved(loop) or (before_ms >= BLOCKED_UNHEALTHY_MS and _is_in_debugger(loop.thread_id)):
            return
        if (turn := find_turn(loop.thread_id)) != loop.turn:
            loop.turn, loop.earlier_turns_ms = turn, before_ms
        loop.blocked_ms += elapsed_ms
        if before_ms < BLOCKED_WARNING_MS <= loop.blocked_ms:
            blocker = describe_blocker(loop.thread_id)
            event = "handler is blocking the event loop"
            if blocker.keys() == {"hint"}:  # The thread is running neither an attempt nor the application's code.
                event, blocker = "event loop is not responding", {"hint": NO_HANDLER_HINT}
            # The log may be what blocks the loop, for example if nothing reads standard error.
            run_with_time_limit(lambda: self._log.warning(event, loop=loop.name, **blocker))
        if before_ms < BLOCKED_UNHEALTHY_MS <= loop.blocked_ms:
            self._on_status_change()

    def _on_answered(self, loop: WatchedLoop) -> None:
        blocked_ms, loop.blocked_ms, loop.position = loop.blocked_ms, 0, None
        loop.turn, loop.earlier_turns_ms = None, 0
        if blocked_ms >= BLOCKED_WARNING_MS:
            run_with_time_limit(lambda: self._log.info("event loop is no longer blocked", loop=loop.name))
        if blocked_ms >= BLOCKED_UNHEALTHY_MS:
            self._on_status_change()


def find_turn(thread_id: int) -> Turn:
    coroutines = [frame for frame in frames_from(thread_frame(thread_id)) if frame.f_code.co_flags & CO_COROUTINE]
    return Turn(coroutines[-1] if coroutines else None, find_blocker(thread_id))


def _is_starved(loop: WatchedLoop) -> bool:
    """Record the loop's position, and return whether it has moved since the last poll and runs no application code."""
    frame = thread_frame(loop.thread_id)
    if frame is None:
        return False
    previous, loop.position = loop.position, (frame, instruction_of(frame))
    if previous is None or previous == loop.position:
        return False
    return not application_stack(loop.thread_id, frame) and find_blocker(loop.thread_id) is None


def _is_in_debugger(thread_id: int) -> bool:
    """Return whether the thread has stopped in pdb, or in another debugger that is built on ``bdb``."""
    return any(module_of(frame) == "bdb" for frame in frames_from(thread_frame(thread_id)))


def describe_blocker(thread_id: int) -> dict[str, str]:
    """Return log fields with the task that the thread is running and its position in the user's code."""
    context = find_blocker(thread_id)
    task = {} if context is None else {"type": context.type, "id": context.id}
    return {**user_code_location(thread_id), **task, "hint": HINT}


def find_blocker(thread_id: int) -> AttemptContext | None:
    """Return the context of the attempt whose code an event loop's thread is executing, or None if there is none."""
    for frame in frames_from(thread_frame(thread_id)):
        if isinstance(
            context := argument_of(frame, invoke.ainvoke, "context"), AttemptContext
        ):  # It runs every async handler.
            return context
        # A trio or asyncio task that the handler has started has no such frame, but has its context variables.
        if (variables := scheduled_variables(frame)) is not None:
            return variables.get(CURRENT)
    return None


def user_code_location(thread_id: int) -> dict[str, str]:
    """Return the log field ``at`` with the line of user code that the thread is executing, or no fields."""
    frame = thread_frame(thread_id)
    while frame is not None and is_installed(frame.f_code.co_filename):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__") == "__main__":  # Only the entry script is on the stack.
        return {}
    (line,) = traceback.StackSummary.extract([(frame, frame.f_lineno)])
    return {"at": f"{line.filename}:{line.lineno} in {line.name}: {line.line}"}


# ---- actions that may block forever ------------------------------------------------------------------

ACTION_TIMEOUT_S: Final = 2.0


def run_with_time_limit(action: Callable[[], object], timeout_s: float = ACTION_TIMEOUT_S) -> None:
    """Run an action, and return after at most ``timeout_s``.

    The action runs on its own thread, so that a lock that is never released or a full pipe cannot block the caller.
    """
    thread = threading.Thread(target=action, name="tq-time-limited", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Handlers have used up all threads.
        action()
    else:
        thread.join(timeout_s)
