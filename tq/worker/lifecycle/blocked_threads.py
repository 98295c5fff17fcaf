"""Finds the threads that may be waiting for a lock or pool that an interrupt has broken.

The detector does nothing until a thread of this process has been interrupted. From then on, a thread is *blocked* if it
waits for a lock, semaphore or queue and has not run since the last poll. These waits are ordinary, and count only
after ``HELD_MS_MAX``:

- Another thread is running the function that is waiting, so it probably holds the lock.
- Another thread is using the log handler whose lock is awaited, for example to send mail.
- A handler waits for a queue or semaphore after a new thread has appeared, which is probably its own producer or pool.

In threads that a task starts, only waits for a lock in ``with``, in a queue or in ``logging`` are detected.

Python's locks have no owner, so a blocked thread may still be healthy. ``restart_policy.py`` decides what follows.
"""

import threading
import traceback
from collections.abc import Collection, Iterable, Mapping
from types import CodeType, FrameType
from typing import Final

import attrs
import trio

from tq import portability
from tq.runtime.frames import thread_frames
from tq.runtime.lock_waits import (
    LockWait,
    find_lock_wait,
    holds_log_handler,
    instruction_of,
    is_application_frame,
    waits_for_thread,
)
from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors.threads import HandlerThread

STACKS_MAX: Final = 20
FRAMES_MAX: Final = 30  # The innermost frames of each stack.
HELD_MS_MAX: Final = 600_000
WAITS_MAX: Final = 100  # Only the oldest waits are compared with the other threads.
OWN_THREAD_PREFIX: Final = "tq-"

Stack = dict[tuple[CodeType, int], FrameType]
"""A thread's frames by their function and current line, innermost first."""


@attrs.define(eq=False)
class Position:
    """The instruction at which a thread has been since ``since_ms``."""

    frame: FrameType
    offset: int
    since_ms: int
    is_classified: bool = False
    wait: LockWait | None = None
    is_idle: bool = False  # Whether only another thread can wake it.
    switch_count: int | None = None  # How often the kernel had descheduled the thread, which shows whether it has run.
    blocked_since_ms: int | None = None


@attrs.frozen
class BlockedThread:
    """A blocked thread.

    Attributes:
        attempts: The attempt that the thread runs, or else the attempts that may be waiting for the thread.
        is_deadlocked: Whether no thread is left that could end the wait.
        can_time_out: Whether the wait can end with an error, which entering a ``with`` block cannot.
    """

    id: int
    attempts: list[RunningAttempt]
    blocked_ms: int
    is_deadlocked: bool
    can_time_out: bool


class BlockedThreadDetector:
    """Call ``poll`` periodically, always from the same thread. Any thread may read its result, ``blocked``."""

    def __init__(self, clock: Clock, *, has_async_code: bool = False) -> None:
        """With ``has_async_code``, an event loop may have a background task that fills a queue."""
        self.blocked: list[BlockedThread] = []
        self._clock = clock
        self._has_async_code = has_async_code
        self._positions: dict[int, Position] = {}
        self._helpers: dict[threading.Thread, int] = {}  # When each of the application's threads was first seen.
        self.poll([], 0)

    def poll(self, running: Collection[RunningAttempt], interrupt_count: int) -> None:
        """Update ``blocked``. ``interrupt_count`` is the number of interrupts so far."""
        now_ms = self._clock.monotonic_ms()
        self._helpers = {
            thread: self._helpers.get(thread, now_ms)
            for thread in threading.enumerate()
            if thread is not threading.main_thread() and not thread.name.startswith(OWN_THREAD_PREFIX)
        }
        if not interrupt_count:
            return
        attempts = {
            thread.ident: attempt
            for attempt in running
            if isinstance(thread := attempt.executor_handle, HandlerThread) and thread.ident is not None
        }
        self._update_positions(now_ms)
        waits_ms = self._find_blocked(attempts, now_ms)
        if interrupt_count == 1:  # The only interrupt has not been delivered if its own thread is still waiting.
            waits_ms = {
                id: ms for id, ms in waits_ms.items() if not (id in attempts and attempts[id].context.cancelled)
            }
        threads = [thread.ident for thread in self._helpers]
        threads += [id for id, attempt in attempts.items() if not attempt.is_abandoned]
        has_active_thread = any(
            id in threads and id not in waits_ms and not position.is_idle for id, position in self._positions.items()
        )
        self.blocked = [
            BlockedThread(
                id,
                [attempts[id]] if id in attempts else self._find_dependents(id, running),
                wait_ms,
                not has_active_thread and not (self._has_async_code and self._positions[id].wait is LockWait.RESOURCE),
                self._positions[id].wait is LockWait.RESOURCE,
            )
            for id, wait_ms in waits_ms.items()
        ]

    def _find_dependents(self, thread_id: int, running: Collection[RunningAttempt]) -> list[RunningAttempt]:
        """Return the attempts that may be waiting for a thread that runs no handler, such as a pool's."""

        def may_wait(attempt: RunningAttempt) -> bool:
            if not isinstance(thread := attempt.executor_handle, HandlerThread):
                return attempt.handler.is_async
            position = self._positions.get(thread.ident or 0)
            return position is not None and position.is_idle

        since_ms = self._positions[thread_id].since_ms
        return [attempt for attempt in running if attempt.started_ms <= since_ms and may_wait(attempt)]

    def _update_positions(self, now_ms: int) -> None:
        """Record where each thread is, and what it waits for if it has not moved since the last poll."""
        native_ids = {thread.ident: thread.native_id for thread in threading.enumerate()}
        earlier, self._positions = self._positions, {}
        for id, frame in thread_frames().items():
            if id == threading.get_ident():
                continue
            position = earlier.get(id)
            if position is None or position.frame is not frame or position.offset != instruction_of(frame):
                position = Position(frame, instruction_of(frame), now_ms)
            elif not position.is_classified:
                position.is_classified, position.wait = True, find_lock_wait(frame)
                position.is_idle = waits_for_thread(frame)
                if position.wait is not None:
                    position.switch_count = _count_switches(native_ids.get(id))
            elif position.wait is not None and position.switch_count != _count_switches(native_ids.get(id)):
                position = Position(frame, instruction_of(frame), now_ms)  # It is in a loop that keeps taking the lock.
            self._positions[id] = position

    def _find_blocked(self, attempts: Mapping[int, RunningAttempt], now_ms: int) -> dict[int, int]:
        """Return for how long each blocked thread has waited. ``attempts`` has the attempt of each handler's thread."""
        positions = self._positions
        waiting = [
            id for id, at in positions.items() if at.wait is LockWait.MUTEX or (at.wait is not None and id in attempts)
        ]
        waiting = sorted(waiting, key=lambda id: positions[id].since_ms)[:WAITS_MAX]
        unexplained = {id: application_stack(id, positions[id].frame) for id in waiting}
        holders = [id for id, at in positions.items() if at.wait is None]
        helpers = {thread.ident: seen_ms for thread, seen_ms in self._helpers.items()}
        while unexplained and holders:
            holder = holders.pop()
            attempt = attempts.get(holder)
            if attempt is not None and attempt.is_abandoned:
                continue
            holder_stack = application_stack(holder, positions[holder].frame)
            seen_ms = helpers.get(holder)
            for id, stack in list(unexplained.items()):
                since_ms = positions[id].since_ms
                is_older = attempt is None or attempt.started_ms <= since_ms
                is_own_helper = (
                    seen_ms is not None
                    and positions[id].wait is LockWait.RESOURCE
                    and attempts[id].started_ms < seen_ms <= since_ms
                )
                is_held = (is_older and _may_hold(holder_stack, stack)) or holds_log_handler(
                    positions[holder].frame, positions[id].frame
                )
                if now_ms - since_ms < HELD_MS_MAX and (is_own_helper or is_held):
                    del unexplained[id]
                    positions[id].blocked_since_ms = None
                    holders.append(id)  # It will continue, and may hold another lock.
        waits_ms = {}
        for id in unexplained:
            position = positions[id]
            if position.blocked_since_ms is None:
                position.blocked_since_ms = now_ms
            waits_ms[id] = now_ms - position.blocked_since_ms
        return waits_ms


def application_stack(thread_id: int, innermost: FrameType) -> Stack:
    """Return the application's frames on a thread's stack, without those that started the worker."""
    stack: Stack = {}
    for frame, line in traceback.walk_stack(innermost):
        if frame.f_code is trio.run.__code__ and thread_id == threading.main_thread().ident:
            break
        if is_application_frame(frame):
            stack[frame.f_code, line] = frame
    return stack


def _may_hold(holder: Stack, waiter: Stack) -> bool:
    """Return whether a thread runs the function in which another one is waiting."""
    waiting_code = next((code for code, _line in waiter), None)
    return any(code is waiting_code for code, _line in holder)


def _count_switches(native_id: int | None) -> int | None:
    """Return how often the kernel has descheduled a thread, or None if that is unknown. Only Linux reports it."""
    try:
        fields = portability.read_proc_fields(f"self/task/{native_id}/status")
    except OSError:
        return None
    return sum(int(fields.get(f"{kind}_ctxt_switches", 0)) for kind in ("voluntary", "nonvoluntary"))


def format_stacks(thread_ids: Iterable[int]) -> str:
    """Return the current stacks of these threads as text. Threads that have exited are left out."""
    frames = thread_frames()
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return "\n".join(
        f"Thread {names.get(id, id)} (most recent call last):\n"
        f"{''.join(traceback.format_stack(frames[id], FRAMES_MAX))}"
        for id in [id for id in thread_ids if id in frames][:STACKS_MAX]
    ).rstrip()
