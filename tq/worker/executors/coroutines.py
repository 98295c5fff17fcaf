"""``async def`` handlers, on the loop: a few runners that take one job after the other.

Theory. A trio task for each job would cost more than most handlers do. So a runner is a task that runs jobs until
none is left. Before it runs one while more wait, it wakes another runner, once: if its handler waits, the other goes
on; if not, the other finds nothing and sleeps again. A batch of handlers that never wait costs two switches of tasks,
whatever its size; one that waits costs as much as a task.

A cancel scope for each job would cost as much as all the rest. So the jobs of a batch run in the same one, which has
one job at a time. When that is stopped the scope is used up, and the next job gets a new one.

What a handler sets of context variables must not meet the next job of its runner. So a runner compares its context
before and after: that is one comparison of two pointers as long as nothing was set. If something was, the runner ends,
and another one, with a fresh context, goes on.

A runner lets others run after SLICE_S: the network must not wait for a long batch.

Rejected: each step of a handler in a copy of the context (1 µs a task, where the comparison costs 0.3); running a
coroutine a first step by hand, without a task, to find out whether it waits (what it does then would belong to the
wrong task: trio's scopes and deadlines go astray); one scope for the life of a runner (a scope that a handler leaves
open is found when the one around it is left, and should be found at once).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import Context as Variables
from contextvars import copy_context
from typing import Final

import trio

from tq.worker.attempts.attempt import FinishCallback, RunningAttempt
from tq.worker.attempts.outcomes import STOPPED_OUTCOME, outcome_of_error
from tq.worker.context import CURRENT
from tq.worker.durable.branches import enter_function
from tq.worker.executors.invoke import ainvoke
from tq.worker.handlers import Handler
from tq.worker.log import get_log

TIME_SLICE_S: Final = 0.005
LEAK_CHECKS: Final = 3
LEAK_EVENT: Final = "handler leaked a trio cancel scope, nursery or task"
LEAK_HINT: Final = "enter cancel scopes and nurseries using `with`, and start trio tasks only in your own nurseries"


class TrioExecutor:
    """An executor. Its runners live in ``nursery``."""

    def __init__(self, done: FinishCallback, nursery: trio.Nursery) -> None:
        self._done = done
        self._nursery = nursery
        self._queue: deque[RunningAttempt] = deque()
        self._initial_variables = copy_context()  # what runners begin with
        self._initial_variables.run(enter_function)
        self._idle_runners: list[trio.lowlevel.Task] = []
        self._leak_checks: dict[str, int] = {}
        self._trusted_types: set[str] = set()
        self._is_waking = False  # a runner is on its way that will look for jobs

    def start(self, job: RunningAttempt) -> None:
        self._queue.append(job)
        if not self._is_waking:
            self._wake_runner()

    def stop(self, job: RunningAttempt) -> None:
        scope, job.executor_handle = job.executor_handle, None
        if scope is not None:
            scope.cancel()

    def kill(self, job: RunningAttempt) -> None:
        self.stop(job)

    def close(self) -> None:
        """The nursery's end is the runners' end."""

    def _wake_runner(self) -> None:
        self._is_waking = True
        if self._idle_runners:
            trio.lowlevel.reschedule(self._idle_runners.pop())
        else:
            self._initial_variables.run(self._nursery.start_soon, self._supervise_runner)

    async def _supervise_runner(self) -> None:
        """A runner whose handler left a scope or a nursery open, or a task in this one, ends
        with the error of that: it, and no other."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run)
        except* (Exception, SystemExit, KeyboardInterrupt) as group:  # noqa: BLE001 - users' code
            get_log().error(LEAK_EVENT, hint=LEAK_HINT, exc_info=group.exceptions[0])
        if self._queue and not self._is_waking:
            self._wake_runner()

    async def _run(self) -> None:
        jobs = self._queue
        task = trio.lowlevel.current_task()
        now_s = trio.lowlevel.current_clock().current_time

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._idle_runners.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        while True:
            self._is_waking = False
            while jobs:
                if not await self._run_batch(now_s):
                    if jobs and not self._is_waking:
                        self._wake_runner()
                    return
            self._idle_runners.append(task)
            await trio.lowlevel.wait_task_rescheduled(abort)

    async def _run_batch(self, now_s: Callable[[], float]) -> bool:
        """One job after the other, until none is left or one was stopped, which uses up the scope. Whether the next one
        finds the variables as they should be."""
        begun: list[RunningAttempt | None] = [None]  # which is not over
        try:
            return await self._run_in_scope(now_s, begun)
        except (RuntimeError, trio.Cancelled) as error:
            job = begun[0]
            if job is not None:  # by a scope that it left open, or by who cancels what is not his
                self._done(job, STOPPED_OUTCOME if job.context.cancelled else outcome_of_error(error))
            raise

    async def _run_in_scope(self, now_s: Callable[[], float], begun: list[RunningAttempt | None]) -> bool:
        jobs, done = self._queue, self._done
        is_clean = True
        until_s = now_s() + TIME_SLICE_S
        with trio.CancelScope() as scope:
            deadline = trio.current_effective_deadline()  # another one behind a job: it has left a scope open
            while jobs:
                job = jobs.popleft()
                if jobs and not self._is_waking:
                    self._wake_runner()
                context = job.context
                if context.cancelled:
                    done(job, STOPPED_OUTCOME)
                    continue
                CURRENT.set(context)
                clean = copy_context()
                job.executor_handle = scope
                begun[0] = job
                said = await ainvoke(job.handler, job.payload, context, trio.Cancelled)
                if context.memory is not None:
                    enter_function()  # the next one; else its steps would leave something behind
                is_stopped = job.executor_handle is None
                job.executor_handle = begun[0] = None
                done(job, said)
                is_clean = _is_same_context(clean, copy_context())
                if is_stopped or not is_clean:
                    break
                if job.handler.type not in self._trusted_types and self._has_leaked(job.handler, deadline):
                    break
                if now_s() > until_s:
                    await trio.lowlevel.checkpoint()
                    until_s = now_s() + TIME_SLICE_S
        if scope.cancelled_caught:
            begun[0] = None
            done(job, STOPPED_OUTCOME)
            is_clean = _is_same_context(clean, copy_context())
        return is_clean

    def _has_leaked(self, handler: Handler, deadline: float) -> bool:
        """Whether a scope or a nursery is open behind a job, which would cancel the next ones. To look costs more than
        most jobs, and who does it does it always: so each handler is looked at LOOKS times."""
        if trio.lowlevel.current_task().child_nurseries or trio.current_effective_deadline() != deadline:
            return True
        looks = self._leak_checks[handler.type] = self._leak_checks.get(handler.type, 0) + 1
        if looks >= LEAK_CHECKS:
            self._trusted_types.add(handler.type)
        return False


def _is_same_context(one: Variables, other: Variables) -> bool:
    try:
        return one == other
    except Exception:  # noqa: BLE001 - users' values, if they were replaced by others that cannot be compared
        return False
