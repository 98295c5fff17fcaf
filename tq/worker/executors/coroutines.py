"""The trio executor, which runs ``async def`` handlers in a pool of reusable trio tasks called *runners*.

A trio task for each attempt would cost more than most handlers do. A runner therefore runs attempts until none are
left. Before it starts one while others are queued, it wakes one other runner. If the handler waits, that runner takes
over the queue. Otherwise it finds nothing and sleeps again. A batch of handlers that never wait costs two task
switches, whatever its size, and a handler that waits costs as much as a task.

A cancel scope for each attempt would double the overhead. The attempts of a batch therefore share one scope, one at a
time. Stopping an attempt uses up the scope, and the next attempt gets a new one.

Context variables that a handler sets must not leak into the runner's next attempt. The runner compares its context
before and after each attempt, which is one pointer comparison if nothing was set. If something was, the runner exits
and one with a fresh context takes over.

A runner yields after ``TIME_SLICE_S``, so that a long batch does not delay network I/O.

Three alternatives were rejected. Running each handler step in a copy of the context costs 1 µs per task, whereas the
comparison costs 0.3 µs. Driving a coroutine's first step manually, to see whether it waits, would attribute its cancel
scopes and deadlines to the wrong trio task. One scope for a runner's whole life would hide a leaked scope, which trio
detects only when the enclosing scope exits.
"""

import contextvars
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Final

import trio

from tq.attempt.logger import get_log
from tq.attempt.outcomes import STOPPED_OUTCOME, outcome_of_error
from tq.durable.run import enter_function, track_trio_timeouts
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt
from tq.worker.context import CURRENT
from tq.worker.executors.invoke import ainvoke
from tq.worker.handlers import Handler

TIME_SLICE_S: Final = 0.005
LEAK_CHECKS: Final = 3
LEAK_EVENT: Final = "handler leaked a trio cancel scope, nursery or task"
LEAK_HINT: Final = "enter cancel scopes and nurseries using `with`, and start trio tasks only in your own nurseries"


class TrioExecutor:
    """Runs ``async def`` handlers on the worker's trio loop, in runners that live in ``nursery``."""

    def __init__(self, done: FinishCallback, nursery: trio.Nursery) -> None:
        self._done = done
        self._nursery = nursery
        track_trio_timeouts(nursery)
        self._queue: deque[RunningAttempt] = deque()
        self._initial_variables = copy_context()  # The context variables that each runner starts with.
        self._initial_variables.run(enter_function)
        self._idle_runners: list[trio.lowlevel.Task] = []
        # A handler must not leave a cancel scope or nursery open. This counts, by task type, how often that was
        # verified.
        self._leak_checks: dict[str, int] = {}
        self._trusted_types: set[str] = set()  # The task types that need no further verification.
        self._is_waking = False  # A runner has been woken and will check the queue.

    def start(self, attempt: RunningAttempt) -> None:
        """Queue an attempt and wake a runner for it, unless a runner has already been woken and will find it."""
        self._queue.append(attempt)
        if not self._is_waking:
            self._wake_runner()

    def stop(self, attempt: RunningAttempt) -> None:
        """Cancel the attempt's handler if it is running.

        While the handler runs, ``executor_handle`` holds its trio cancel scope. A handler can return normally even
        though its scope was cancelled. The handle is therefore cleared, which tells the runner not to use that scope
        for another attempt.
        """
        scope, attempt.executor_handle = attempt.executor_handle, None
        if scope is not None:
            scope.cancel()

    def kill(self, attempt: RunningAttempt) -> None:
        """Cancel the attempt's handler, as ``stop`` does. There is no stronger way to end a coroutine."""
        self.stop(attempt)

    def close(self) -> None:
        """Do nothing, because the runners end with their nursery."""

    def _wake_runner(self) -> None:
        self._is_waking = True  # Cleared when the runner starts to read the queue.
        if self._idle_runners:
            trio.lowlevel.reschedule(self._idle_runners.pop())
        else:
            # A trio task copies the current context variables, which must not be those of a handler.
            self._initial_variables.run(self._nursery.start_soon, self._supervise_runner)

    async def _supervise_runner(self) -> None:
        """Run one runner, and log its crash instead of letting the crash stop the worker.

        A runner crashes if one of its handlers leaves a cancel scope, nursery or task open, because trio then raises an
        error. The runner has its own nursery, so that the damage stays confined to it.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run)
        except* (Exception, SystemExit, KeyboardInterrupt) as group:  # noqa: BLE001  # User code.
            get_log().error(LEAK_EVENT, hint=LEAK_HINT, exc_info=group.exceptions[0])
        if self._queue and not self._is_waking:  # This runner has exited, so another must take the queued attempts.
            self._wake_runner()

    async def _run(self) -> None:
        """Act as one runner: run the queued attempts, and sleep whenever the queue is empty."""
        queue = self._queue
        task = trio.lowlevel.current_task()
        now_s = trio.lowlevel.current_clock().current_time

        # Trio calls this if the runner is cancelled while it sleeps.
        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._idle_runners.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        while True:
            self._is_waking = False
            while queue:
                can_continue = await self._run_batch(now_s)
                if not can_continue:  # Exit, and leave the queue to a runner with fresh context variables.
                    if queue and not self._is_waking:
                        self._wake_runner()
                    return
            self._idle_runners.append(task)
            await trio.lowlevel.wait_task_rescheduled(abort)

    async def _run_batch(self, now_s: Callable[[], float]) -> bool:
        """Run queued attempts, and return whether this runner can be reused.

        If trio raises, the running attempt is finished before the error propagates.
        """
        current: list[RunningAttempt | None] = [None]
        try:
            return await self._run_in_scope(now_s, current)
        except (RuntimeError, trio.Cancelled) as error:
            attempt = current[0]
            # The handler left a cancel scope open, or something cancelled a scope that it does not own.
            if attempt is not None:
                self._done(attempt, STOPPED_OUTCOME if attempt.context.cancelled else outcome_of_error(error))
            raise

    async def _run_in_scope(self, now_s: Callable[[], float], current: list[RunningAttempt | None]) -> bool:
        """Run queued attempts in a shared cancel scope, and return whether the context variables are unchanged.

        The loop also ends when the scope was cancelled to stop an attempt, or when a handler leaves a scope of its own
        open. The running attempt is kept in ``current[0]``, so that the caller can fail it if trio raises.
        """
        queue, done = self._queue, self._done
        are_variables_unchanged = True
        until_s = now_s() + TIME_SLICE_S
        with trio.CancelScope() as scope:
            # If this differs after an attempt, the handler leaked a scope.
            deadline = trio.current_effective_deadline()
            while queue:
                attempt = queue.popleft()
                # This handler may wait, so another runner must be ready to take the remaining attempts.
                if queue and not self._is_waking:
                    self._wake_runner()
                context = attempt.context
                if context.cancelled:
                    done(attempt, STOPPED_OUTCOME)
                    continue
                CURRENT.set(context)
                variables_before = copy_context()
                attempt.executor_handle = scope
                current[0] = attempt
                outcome = await ainvoke(attempt.handler, attempt.payload, context, trio.Cancelled)
                if context.step_log is not None:
                    # Durable steps set tq's own context variables. Reset them, so that the comparison below detects
                    # only variables that the handler set.
                    enter_function()
                is_stopped = attempt.executor_handle is None  # `stop` clears the handle when it cancels the scope.
                attempt.executor_handle = current[0] = None
                done(attempt, outcome)
                are_variables_unchanged = _is_same_context(variables_before, copy_context())
                if is_stopped or not are_variables_unchanged:
                    break
                if attempt.handler.type not in self._trusted_types and self._has_leaked(attempt.handler, deadline):
                    break
                # Handlers that never wait would block the event loop, so let other trio tasks run after each time
                # slice.
                if now_s() > until_s:
                    await trio.lowlevel.checkpoint()
                    until_s = now_s() + TIME_SLICE_S
        # A stop request cancelled the running handler, whose outcome has therefore not been reported yet.
        if scope.cancelled_caught:
            current[0] = None
            done(attempt, STOPPED_OUTCOME)
            are_variables_unchanged = _is_same_context(variables_before, copy_context())
        return are_variables_unchanged

    def _has_leaked(self, handler: Handler, deadline: float) -> bool:
        """Return whether the handler left a nursery or cancel scope open, which could cancel later attempts.

        ``deadline`` is trio's effective deadline from before the handler ran. A different deadline now reveals an open
        scope.

        The check costs more than most handlers, and a handler that leaks does so every time. A task type is therefore
        trusted once it has passed ``LEAK_CHECKS`` checks.
        """
        if trio.lowlevel.current_task().child_nurseries or trio.current_effective_deadline() != deadline:
            return True
        checks = self._leak_checks[handler.type] = self._leak_checks.get(handler.type, 0) + 1
        if checks >= LEAK_CHECKS:
            self._trusted_types.add(handler.type)
        return False


def _is_same_context(before: contextvars.Context, after: contextvars.Context) -> bool:
    try:
        return before == after
    except Exception:  # noqa: BLE001  # Comparing the values that a handler set runs user code.
        return False
