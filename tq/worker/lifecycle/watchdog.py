"""Sees from a thread of its own whether the event loops turn, and ends the process when
a drain is over that its loop cannot end.

Theory. A handler that blocks its event loop stops all others of that loop, and on the worker's own (trio) also claims,
reports and the answer to SIGTERM. Nothing that runs on the loop can tell. So while coroutines run, each loop is asked
for a sign; if none comes for HELD_MS, the stack of its thread says whose handler it is, and where it stands. A signal
only leaves an order here, in a queue that may be used within signal handlers.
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
from tq.worker.executors import invoke as frames
from tq.worker.lifecycle.reload import is_installed
from tq.worker.log import get_log

POLL_S: Final = 0.25
BLOCKED_WARNING_MS: Final = 1_000  # without a sign, before it is said
BLOCKED_EXIT_MS: Final = 1_000  # the same at the end of a drain: a busy machine must not look like a held loop
HINT: Final = (
    "replace blocking calls with awaited ones (trio.sleep, asyncio.sleep, handle.aresult), or define the handler with "
    "`def` so that it runs in a thread"
)
Post = Callable[[Callable[[], None]], object]
"""Run a function on the loop soon; from any thread."""


@attrs.define(eq=False)
class WatchedLoop:
    """thread: which runs it."""

    name: str
    thread_id: int
    post: Post
    pinged_ms: int | None = None  # for a sign that did not come yet
    is_warned: bool = False

    def pong(self) -> None:
        self.pinged_ms = None


class Watchdog(threading.Thread):
    """Put into ``loops`` what it shall see, then ``start``; ``drain`` when a signal came; ``stop``.

    is_busy: coroutines run, so that the loops are worth a look. on_drain: called here, at once. on_end: the drain is
    over, and the loop of the worker, which is the first, does not turn.
    """

    def __init__(
        self,
        clock: Clock,
        is_busy: Callable[[], bool],
        on_drain: Callable[[], None],
        on_end: Callable[[], None],
    ) -> None:
        super().__init__(name="tq-watch", daemon=True)
        self.loops: list[WatchedLoop] = []
        self._clock = clock
        self._is_busy = is_busy
        self._on_drain = on_drain
        self._on_blocked_after_drain = on_end
        self._commands: SimpleQueue[int | None] = SimpleQueue()
        self._drain_deadline_ms: int | None = None
        self._log = get_log()

    def drain(self, drain_ms: int) -> None:
        """Safe in a signal handler."""
        self._commands.put(drain_ms)

    def stop(self) -> None:
        self._commands.put(None)

    def run(self) -> None:
        while True:
            try:
                order = self._commands.get(timeout=POLL_S)
            except Empty:
                if self.poll():
                    return
                continue
            if order is None:
                return
            if self._drain_deadline_ms is None:
                self._drain_deadline_ms = self._clock.monotonic_ms() + order
                self._on_drain()

    def poll(self) -> bool:
        """Whether that was the end."""
        now_ms = self._clock.monotonic_ms()
        is_over = self._drain_deadline_ms is not None and now_ms >= self._drain_deadline_ms
        if not is_over and not self._is_busy() and all(loop.pinged_ms is None for loop in self.loops):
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
        asked_ms = self.loops[0].pinged_ms
        if is_over and asked_ms is not None and now_ms - asked_ms >= BLOCKED_EXIT_MS:
            self._on_blocked_after_drain()
            return True
        return False


def describe_blocker(thread: int) -> dict[str, str]:
    """Which task it runs, and where in the user's code it stands; as values for the log."""
    said = user_code_location(thread)
    at = sys._current_frames().get(thread)
    while at is not None:
        context = at.f_locals.get("context") if at.f_code is frames.ainvoke.__code__ else None
        if isinstance(context, Context):
            said |= {"type": context.type, "id": context.id}
            break
        at = at.f_back
    return {**said, "hint": HINT}


def user_code_location(thread: int) -> dict[str, str]:
    """The line of the user's code that it is at, if it is; as a value for the log."""
    at = sys._current_frames().get(thread)
    while at is not None and is_installed(at.f_code.co_filename):
        at = at.f_back
    if at is None or at.f_globals.get("__name__") == "__main__":  # the program's first line
        return {}
    (line,) = traceback.StackSummary.extract([(at, at.f_lineno)])
    return {"at": f"{line.filename}:{line.lineno} in {line.name}: {line.line}"}
