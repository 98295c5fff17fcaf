"""Detects threads that wait for a lock or pool that an interrupt has broken, so that the worker can restart.

The detector does nothing until a thread of this process has been interrupted. From then on, it looks for *orphaned*
waits. A wait for a lock, semaphore or queue is orphaned if its thread has not run since the last poll, and no thread
can be expected to end it. Python's locks have no owner, so any thread counts as a possible holder if both apply:

- It runs the function that is waiting, or code that uses a name from the waiting line, such as the lock's.
- It is not a handler that started after the wait did, that was abandoned, or whose own wait is orphaned.

A thread that appeared between a handler's start and its wait for a queue or semaphore may also end that wait, because
it is probably the handler's own producer or pool.

A long task therefore causes no restart, and neither does a task that waits for a long task's lock. A wrong guess costs
one restart, which uses no attempts. A task that is blocked again after a restart may simply always hang. It must
therefore wait longer before it causes another restart, and it causes only a few.
"""

from __future__ import annotations

import linecache
import os
import re
import threading
import traceback
from collections.abc import Collection, Iterable, Mapping
from types import CodeType, FrameType
from typing import Final

import attrs
import trio

from tq import portability
from tq.runtime.frames import thread_frames
from tq.runtime.lock_waits import LockWait, find_lock_wait, instruction_of, is_application_frame
from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.context import Context
from tq.worker.executors.threads import HandlerThread

STACKS_MAX: Final = 20
FRAMES_MAX: Final = 30  # The innermost frames of each stack.
RESTART_DELAYS_MS: Final = (5_000, 30_000, 180_000)
"""How long a task's wait must have been orphaned to cause a restart, by the number of restarts that it has caused."""
HELD_MS_MAX: Final = 600_000  # After this long, a wait is orphaned even if there is a possible holder.
FAILURES_MAX: Final = 2  # Orphaned waits that end with their own timeout, as a connection pool's do.
WAITS_MAX: Final = 100  # Only the oldest waits are compared with the other threads.
CAUSES_MAX: Final = 200
CAUSES_VARIABLE: Final = "TQ_WORKER_BLOCKED_TASKS"
"""The environment variable that lists, across restarts, the ID of each task that has caused one."""
OWN_THREAD_PREFIX: Final = "tq-"
_NAME: Final = re.compile(r"(?<![.\w])\w+|(?<=\.)\w+\b(?!\()")  # Methods are left out, because `get` is everywhere.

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
    switch_count: int | None = None  # How often the kernel had descheduled the thread, which shows whether it has run.
    orphaned_since_ms: int | None = None


@attrs.frozen
class BlockedThread:
    """A thread whose wait is orphaned. ``attempt`` is None unless the thread runs a handler."""

    id: int
    attempt: RunningAttempt | None
    orphaned_ms: int


class BlockedThreadDetector:
    """Call ``poll`` periodically, always from the same thread.

    Attributes:
        blocked: The threads whose waits were orphaned at the last poll.
    """

    def __init__(self, clock: Clock) -> None:
        self.blocked: list[BlockedThread] = []
        self._clock = clock
        self._positions: dict[int, Position] = {}
        self._helpers: dict[threading.Thread, int] = {}  # When each of the application's threads was first seen.
        self._suspects: list[BlockedThread] = []  # The blocked threads that may cause a restart.
        self._failure_count = 0
        self._causes = os.environ.get(CAUSES_VARIABLE, "").split()

    def poll(self, running: Collection[RunningAttempt], interrupt_count: int) -> bool:
        """Return whether the worker should restart. ``interrupt_count`` is the number of interrupts so far."""
        now_ms = self._clock.monotonic_ms()
        self._helpers = {
            thread: self._helpers.get(thread, now_ms)
            for thread in threading.enumerate()
            if thread is not threading.main_thread() and not thread.name.startswith(OWN_THREAD_PREFIX)
        }
        if not interrupt_count:
            return False
        attempts = {
            thread.ident: attempt
            for attempt in running
            if isinstance(thread := attempt.executor_handle, HandlerThread) and thread.ident is not None
        }
        self._update_positions(now_ms)
        self.blocked = self._find_blocked(attempts, now_ms)
        oldest = min(running, key=lambda attempt: attempt.started_ms, default=None)
        suspects, causes = [], set()
        for thread in self.blocked:
            # A thread that a handler has started probably belongs to the task that has been running the longest.
            attempt = thread.attempt or oldest
            cause = "none" if attempt is None else attempt.context.id
            is_own_interrupt = interrupt_count == 1 and thread.attempt is not None and thread.attempt.context.cancelled
            restart_count = self._causes.count(cause)
            if not is_own_interrupt and restart_count < len(RESTART_DELAYS_MS):
                suspects.append(thread)
                if thread.orphaned_ms >= RESTART_DELAYS_MS[restart_count]:
                    causes.add(cause)
        self._suspects = suspects
        if causes:
            os.environ[CAUSES_VARIABLE] = " ".join([*self._causes, *sorted(causes)][-CAUSES_MAX:])
        return bool(causes) or self._failure_count >= FAILURES_MAX

    def on_failure(self, context: Context) -> None:
        """Count a failed attempt if its wait was orphaned at the last poll. Call this on the worker's event loop."""
        if any(thread.attempt is not None and thread.attempt.context is context for thread in self._suspects):
            self._failure_count += 1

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
                if position.wait is not None:
                    position.switch_count = _count_switches(native_ids.get(id))
            elif position.wait is not None and position.switch_count != _count_switches(native_ids.get(id)):
                position = Position(frame, instruction_of(frame), now_ms)  # It is in a loop that keeps taking the lock.
            self._positions[id] = position

    def _find_blocked(self, attempts: Mapping[int, RunningAttempt], now_ms: int) -> list[BlockedThread]:
        """Return the threads whose waits are orphaned. ``attempts`` has the attempt of each handler's thread."""
        positions = self._positions
        waiting = [
            id for id, at in positions.items() if at.wait is LockWait.MUTEX or (at.wait is not None and id in attempts)
        ]
        waiting = sorted(waiting, key=lambda id: positions[id].since_ms)[:WAITS_MAX]
        orphans = {id: application_stack(id, positions[id].frame) for id in waiting}
        holders = [id for id, at in positions.items() if at.wait is None]
        helpers = {thread.ident: seen_ms for thread, seen_ms in self._helpers.items()}
        while orphans and holders:
            holder = holders.pop()
            attempt = attempts.get(holder)
            if attempt is not None and attempt.is_abandoned:
                continue
            holder_stack = application_stack(holder, positions[holder].frame)
            seen_ms = helpers.get(holder)
            for id, stack in list(orphans.items()):
                since_ms = positions[id].since_ms
                is_older = attempt is None or attempt.started_ms <= since_ms
                is_own_helper = (
                    seen_ms is not None
                    and positions[id].wait is LockWait.RESOURCE
                    and attempts[id].started_ms < seen_ms <= since_ms
                )
                if now_ms - since_ms < HELD_MS_MAX and (is_own_helper or (is_older and _may_hold(holder_stack, stack))):
                    del orphans[id]
                    positions[id].orphaned_since_ms = None
                    holders.append(id)  # It will continue, and may hold another lock.
        blocked = []
        for id in orphans:
            position = positions[id]
            if position.orphaned_since_ms is None:
                position.orphaned_since_ms = now_ms
            blocked.append(BlockedThread(id, attempts.get(id), now_ms - position.orphaned_since_ms))
        return blocked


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
    """Return whether a thread runs the function in which another one is waiting, or names the same lock."""
    waiting_line = next(iter(waiter), None)
    # A line at which both threads are belongs to a decorator or middleware, and shows nothing.
    common = (holder.keys() & waiter.keys()) - {waiting_line}
    used: set[str] = set()
    for code, _line in holder.keys() - common:
        if waiting_line is not None and code is waiting_line[0]:
            return True
        used.update(code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars)
    used -= {"self", "cls"}
    for code, line in waiter.keys() - common:
        names = _NAME.findall(linecache.getline(code.co_filename, line or 0))
        # An earlier line may have taken the lock from a table, as in `lock = locks[key]`.
        module = waiter[code, line].f_globals
        names += [name for name in code.co_names if issubclass(type(module.get(name)), dict)]
        if not used.isdisjoint(names):
            return True
    return False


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
        f"Thread {names.get(id, id)} (most recent call last):\n{''.join(traceback.format_stack(frames[id], FRAMES_MAX))}"
        for id in [id for id in thread_ids if id in frames][:STACKS_MAX]
    ).rstrip()
