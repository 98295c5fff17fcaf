"""A thread that detects blocked event loops, and forces an exit if the worker's loop is blocked when a drain ends.

A handler that blocks its event loop stalls all other handlers on that loop. On the worker's own trio loop, it also
stalls claims, reports and the response to SIGTERM. Nothing on the loop can detect this, so the watchdog pings each loop
while coroutines are running. If a ping is unanswered for ``BLOCKED_WARNING_MS``, the stack of the loop's thread shows
which task and line are responsible.

A signal handler only puts a command into a queue that is safe to use there.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final

import attrs

from tq.system import Clock
from tq.worker.context import Context
from tq.worker.executors import invoke
from tq.worker.lifecycle.reload import is_installed
from tq.worker.log import get_log

POLL_S: Final = 0.25
BLOCKED_WARNING_MS: Final = 1_000  # How long a ping may be unanswered before a warning.
BLOCKED_EXIT_MS: Final = 1_000  # The same before a forced exit. A busy machine must not look like a blocked loop.
HINT: Final = (
    "replace blocking calls with awaited ones (trio.sleep, asyncio.sleep, handle.aresult), or define the handler with "
    "`def` so that it runs in a thread"
)
Post = Callable[[Callable[[], None]], object]
"""Schedules a function on the loop. It is safe to call from any thread."""


@attrs.define(eq=False)
class WatchedLoop:
    """An event loop that the watchdog pings."""

    name: str
    thread_id: int
    post: Post
    pinged_ms: int | None = None  # When the unanswered ping was sent, or None.
    is_warned: bool = False

    def pong(self) -> None:
        """Answer the watchdog's ping. This runs on the watched loop, which proves that the loop is not blocked."""
        self.pinged_ms = None


class Watchdog(threading.Thread):
    """The watchdog thread. Fill ``loops``, with the worker's own loop first, and then call ``start``.

    The callbacks run on this thread. ``is_busy`` is called on most polls and returns whether coroutines are running.
    ``on_drain`` is called as soon as a drain starts. ``on_blocked_after_drain`` is called if the worker's loop is
    blocked after the drain period.
    """

    def __init__(
        self,
        clock: Clock,
        is_busy: Callable[[], bool],
        on_drain: Callable[[], None],
        on_blocked_after_drain: Callable[[], None],
    ) -> None:
        super().__init__(name="tq-watch", daemon=True)
        self.loops: list[WatchedLoop] = []
        self._clock = clock
        self._is_busy = is_busy  # Returns whether coroutines are running.
        self._on_drain = on_drain  # Called as soon as a graceful shutdown (drain) starts.
        # Called if the worker's loop is blocked when the drain's time is up.
        self._on_blocked_after_drain = on_blocked_after_drain
        # A drain's duration in ms starts it, and None stops the thread.
        self._commands: SimpleQueue[int | None] = SimpleQueue()
        self._drain_deadline_ms: int | None = None
        self._log = get_log()

    def drain(self, drain_ms: int) -> None:
        """Tell the watchdog that a graceful shutdown has begun and may take ``drain_ms``. Safe to call in a signal
        handler.
        """
        self._commands.put(drain_ms)

    def stop(self) -> None:
        """Ask the watchdog thread to end. None is the command for that."""
        self._commands.put(None)

    def run(self) -> None:
        """Check the event loops every ``POLL_S`` until stopped.

        A command is either None, which stops this thread, or the duration of a graceful shutdown that has begun.
        """
        while True:
            try:
                drain_ms = self._commands.get(timeout=POLL_S)
            except Empty:
                # True means that the shutdown's time is up and the worker's loop is still blocked. ``poll`` has already
                # reported that.
                if self.poll():
                    return
                continue
            if drain_ms is None:
                return
            # Only the first request for a shutdown sets the deadline.
            if self._drain_deadline_ms is None:
                self._drain_deadline_ms = self._clock.monotonic_ms() + drain_ms
                self._on_drain()

    def poll(self) -> bool:
        """Ping the event loops, and log a warning for each loop that has not answered its ping in time.

        If the time for a graceful shutdown is up and the worker's own loop is still blocked, call
        ``on_blocked_after_drain`` and return True. Otherwise return False.
        """
        now_ms = self._clock.monotonic_ms()
        is_drain_over = self._drain_deadline_ms is not None and now_ms >= self._drain_deadline_ms
        # Only a running coroutine can block a loop, so an idle worker needs no pings.
        if not is_drain_over and not self._is_busy() and all(loop.pinged_ms is None for loop in self.loops):
            return False
        for loop in self.loops:
            if loop.pinged_ms is None:
                if loop.is_warned:
                    loop.is_warned = False
                    self._log.info("event loop is no longer blocked", loop=loop.name)
                loop.pinged_ms = now_ms
                loop.post(loop.pong)
            elif now_ms - loop.pinged_ms >= BLOCKED_WARNING_MS and not loop.is_warned:
                loop.is_warned = True
                self._log.warning(
                    "handler is blocking the event loop", loop=loop.name, **describe_blocker(loop.thread_id)
                )
        pinged_ms = self.loops[0].pinged_ms
        if is_drain_over and pinged_ms is not None and now_ms - pinged_ms >= BLOCKED_EXIT_MS:
            self._on_blocked_after_drain()
            return True
        return False


def describe_blocker(thread_id: int) -> dict[str, str]:
    """Return log fields with the task that the thread is running and its position in the user's code."""
    fields = user_code_location(thread_id)
    frame = sys._current_frames().get(thread_id)
    # Search the thread's stack for ``ainvoke``, which runs every async handler and has its task's ``Context`` as a
    # local.
    while frame is not None:
        context = frame.f_locals.get("context") if frame.f_code is invoke.ainvoke.__code__ else None
        if isinstance(context, Context):
            fields |= {"type": context.type, "id": context.id}
            break
        frame = frame.f_back
    return {**fields, "hint": HINT}


def user_code_location(thread_id: int) -> dict[str, str]:
    """Return the log field ``at`` with the line of user code that the thread is executing, or no fields."""
    frame = sys._current_frames().get(thread_id)
    # Skip the frames that belong to the standard library, installed packages and tq.
    while frame is not None and is_installed(frame.f_code.co_filename):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__") == "__main__":  # Only the entry script is on the stack.
        return {}
    (line,) = traceback.StackSummary.extract([(frame, frame.f_lineno)])
    return {"at": f"{line.filename}:{line.lineno} in {line.name}: {line.line}"}
