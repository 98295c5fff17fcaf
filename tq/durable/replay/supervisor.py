"""Calls an ``async def`` task function in a loop task of its own, so that tq can cancel it without ending the attempt.

The retry check, rehearsals (``blocks.py``) and unwinding tasks (``unwinding.py``) need that. The last two act when the
function is *at rest*: it has replayed all that it can, and none of its coroutines can continue by itself. A coroutine
that awaits something other than tq or another coroutine gets a limited time.

The supervisor uses callbacks instead of a coroutine, which would count as a busy branch and delay suspensions.
"""

import sys
from collections.abc import Awaitable, Callable
from contextvars import Context as Variables
from typing import Any, Final

from tq.durable.replay.branches import current_asyncio_tasks
from tq.durable.replay.loops import are_all_blocked, open_loop, trio_branches
from tq.durable.replay.sequencer import PATIENCE_MS
from tq.durable.replay.step_log import StepLog
from tq.util.event_loop import current_loop_library, current_loop_task

MS_PER_RECORD: Final = 2  # With `PATIENCE_MS`, the time limit of a rehearsal alongside the function.
POLL_MS_MIN: Final = 2
POLL_MS_MAX: Final = 250
CANCEL_PATIENCE_MS: Final = 250  # How long an unwinding function may take to reach a call before it is cancelled.


class Supervisor:
    """Watches one call of a task function."""

    def __init__(self, step_log: StepLog) -> None:
        self.branch_errors: list[BaseException] = []  # Those of the asyncio tasks that have outlived an unwinding.
        self._log = step_log
        self._sequencer = step_log.sequencer
        self._caller = current_loop_task()
        self._is_trio = current_loop_library() == "trio"
        self._timer = open_loop(step_log.context)
        self._function_task: Any = None  # On trio, the cancel scope.
        self._is_over = False
        self._progress: object = None
        self._progress_ms = self._started_ms = step_log.now_ms

    async def run(self, function: Callable[[], Awaitable[None]], variables: Variables) -> None:
        """Await ``function`` with these context variables, until it ends or is stopped. It must raise nothing."""
        library: Any = sys.modules[current_loop_library() or "asyncio"]
        try:
            if self._is_trio:
                async with library.open_nursery() as nursery:
                    variables.run(nursery.start_soon, function)
                    self._begin(nursery.cancel_scope)
            else:
                self._begin(library.get_running_loop().create_task(function(), context=variables))
                # Unlike `await task`, this raises a cancellation only if the caller is cancelled.
                await library.gather(self._function_task, return_exceptions=True)
                await self._await_branches(library)
        finally:
            self._is_over = True
            self._timer.close()

    def _begin(self, function_task: Any) -> None:
        self._function_task = function_task
        self._sequencer.on_stop = function_task.cancel
        self._log.on_dismiss = lambda: self._timer.post(self._cancel_dismissed)
        if self._log.is_rehearsal or self._log.unwinding is not None:
            self._sequencer.when_blocked(self._check)

    def _cancel_dismissed(self) -> None:
        if not self._is_over:
            self._timer.set_timer(POLL_MS_MIN / 1000, self._function_task.cancel)

    async def _await_branches(self, asyncio: Any) -> None:
        """Let the tasks that outlive an unwinding function clean up too."""
        while self._log.unwinding is not None and not self._sequencer.is_stopped and not self._log.is_stopping:
            if not (tasks := self._list_branches()):
                break
            results = await asyncio.gather(*tasks, return_exceptions=True)
            self.branch_errors += [result for result in results if isinstance(result, Exception)]
        if self._log.unwinding is not None and self._log.unwinding.has_failed:
            # A cancelled `gather(return_exceptions=True)` discards the errors of its branches' cleanup.
            ended = [task for task in list(self._log.branches) if hasattr(task, "get_coro") and task.done()]
            raised = {id(task.exception()) for task in ended if not task.cancelled()}
            self.branch_errors += [each.error for each in self._log.errors.pending if id(each.error) in raised]

    def _list_branches(self) -> list[Any]:
        return [task for task in list(self._log.branches) if hasattr(task, "get_coro") and not task.done()]

    # ---- At rest ----

    def _check(self) -> None:
        """Act if the function is at rest, and check again later. No coroutine of the function is ready to run."""
        log = self._log
        with log.writer.lock:
            if self._is_over or self._sequencer.is_stopped or log.is_stopping or log.context.cancelled:
                return
            # Such a rehearsal could be waiting for a lock that the function itself holds.
            if log.is_alongside and log.now_ms - self._started_ms > PATIENCE_MS + MS_PER_RECORD * log.size.records:
                log.dismiss()
                return
            is_working = log.is_working
            progress = log.call_count, log.writer.next_unsent_number, is_working  # A rest begins when it is first seen.
            if is_working or progress != self._progress or not self._sequencer.is_at_rest:
                self._progress, self._progress_ms = progress, log.now_ms
            if not is_working and self._sequencer.is_at_rest:
                self._act(log.now_ms - self._progress_ms)
            if not self._sequencer.is_stopped:
                delay_ms = POLL_MS_MAX if is_working else min(max(POLL_MS_MIN, log.now_ms - self._progress_ms), 50)
                self._timer.set_timer(delay_ms / 1000, lambda: self._sequencer.when_blocked(self._check))

    def _act(self, resting_ms: int) -> None:
        log, matcher, unwinding = self._log, self._sequencer.matcher, self._log.unwinding
        is_blocked = are_all_blocked(log.context, {self._caller}, must_be_branches=False)
        is_due = unwinding is not None and (is_blocked or resting_ms >= CANCEL_PATIENCE_MS) and log.is_cancellation_due
        if is_due and self._cancel():
            self._progress = None
            return
        # Until then, the function may be waiting for a lock that another task holds.
        has_replayed = not matcher.unmatched or (log.blocks is not None and log.blocks.has_struck)
        if log.is_rehearsal and has_replayed and (is_blocked or resting_ms >= PATIENCE_MS):
            log.dismiss()

    def _cancel(self) -> bool:
        """Cancel the function, or else the branches that its cancellation has not reached. Return whether any was."""
        unwinding, sequencer = self._log.unwinding, self._sequencer
        assert unwinding is not None
        is_first = not unwinding.is_cancelled
        parked = sequencer.parked = [waiter for waiter in sequencer.parked if waiter.is_waiting]
        if is_first:
            existing = trio_branches(self._log.context, self._caller) if self._is_trio else current_asyncio_tasks()
            unwinding.note_cancellation(frozenset(existing))
        threads = [waiter for waiter in parked if waiter.task is None]
        if self._is_trio:
            if not parked and is_first:
                self._function_task.cancel()
            for waiter in threads or parked[:1]:
                sequencer.unpark(waiter)
            return is_first or bool(parked)
        for waiter in threads:
            sequencer.unpark(waiter)
        if is_first and not self._function_task.done():
            tasks = [self._function_task]
        elif self._function_task.done():
            tasks = [task for task in self._list_branches() if task in unwinding.earlier_tasks]
        else:
            tasks = [waiter.task for waiter in parked if waiter.task is not None]
        waiting = {waiter.task for waiter in parked}
        cancelled = [task.cancel() for task in tasks if task in waiting or not task.cancelling()]
        return is_first or bool(threads or cancelled)
