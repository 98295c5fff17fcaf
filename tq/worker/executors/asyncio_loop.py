"""``async def`` handlers on asyncio: a loop in a thread of its own, and a task of it for each job.

Theory. The worker's own loop is trio's. Handlers for asyncio get a loop beside it, on another thread, so that they use
the libraries written for it, and one that blocks it holds up neither the claims and reports of the worker nor the
handlers on trio. The two threads speak through two lists, one for each way: only the first of a burst wakes the other
side. What arrives is done in its order, so that a stop never overtakes its start.

- A job is a task: it has a context of its own, and is cancelled by ``cancel()``, which asyncio delivers once. If the
  handler goes on in spite of it, it is cancelled once more when its grace is over; then it keeps its slot.
- A handler that is cancelled by somebody else (it raises CancelledError, and nobody told it to stop) has failed.
- What a task is left with that nobody awaits goes to the loop's exception handler, which logs it.
- Resources of ``async def`` for these handlers are made and closed by the loop's first task.
- SystemExit in a task that a handler left behind is logged, and the loop goes on. One that ends all
  the same ends the worker, which says why.

Rejected: trio as a guest of asyncio, on one thread (each turn of the worker's loop would cost a hop between threads,
also for those who have no such handler, and a blocked loop would block the claims); asyncio handlers on trio through a
bridge (libraries that look into the loop do not work there).
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

from tq.errors import ResourceFailed
from tq.protocol.outcomes import AttemptOutcome
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt, TakeSuccessor, no_successor
from tq.worker.attempts.completions import CompletionQueue, Wake
from tq.worker.attempts.outcomes import STOPPED_OUTCOME, outcome_of_error
from tq.worker.executors.invoke import ainvoke
from tq.worker.log import get_log
from tq.worker.process_state import forks
from tq.worker.resources import Factory, create_async_resources

ASYNCIO: Final = "asyncio"
START: Final = 0
STOP: Final = 1


class AsyncioExecutor:
    """An executor. ``open`` before the first job, ``end_handlers`` and ``close`` after the last."""

    def __init__(
        self,
        done: FinishCallback,
        wake: Wake,
        died: Callable[[BaseException], None],
        follow: TakeSuccessor = no_successor,
    ) -> None:
        """died: called on the worker's thread if the loop ends by itself."""
        self.completions = CompletionQueue(done, wake)
        self._wake = wake
        self._on_crash = died
        self._take_successor = follow
        self._thread = threading.Thread(target=self._run, name="tq-asyncio", daemon=True)
        self._opened = threading.Event()
        self._handlers_stopped = threading.Event()  # no handler runs any more
        self._loop: asyncio.AbstractEventLoop | None = None  # while it takes orders
        self._stopping: asyncio.Event | None = None
        self._commands: deque[tuple[int, RunningAttempt]] = deque()
        self._is_woken = False
        self._factories: Mapping[str, Factory] = {}
        self._resources: dict[str, Any] = {}
        self._resource_error: ResourceFailed | None = None
        self._crash_error: BaseException | None = None
        self._log = get_log()

    # ---- the worker's thread -----------------------------------------------------------------------

    def open(self, factories: Mapping[str, Factory]) -> dict[str, Any]:
        """Begin, and make these resources; blocks until they are there. Raises ResourceFailed."""
        self._factories = factories
        self._thread.start()
        self._opened.wait()
        if self._resource_error is not None:
            raise self._resource_error
        if self._crash_error is not None:
            what = f"{type(self._crash_error).__name__}: {self._crash_error}"
            raise ResourceFailed(
                f"the asyncio event loop stopped while creating resources: {what}"
            ) from self._crash_error
        return self._resources

    @property
    def thread_id(self) -> int:
        """Which the loop has to itself."""
        return self._thread.ident or 0

    def post(self, function: Callable[[], None]) -> None:
        """Run it on the loop, soon; from any thread."""
        if self._loop is not None:
            try:
                self._loop.call_soon_threadsafe(function)
            except RuntimeError:  # it is closed
                return

    def start(self, job: RunningAttempt) -> None:
        self._send_command(START, job)

    def stop(self, job: RunningAttempt) -> None:
        self._send_command(STOP, job)

    def kill(self, job: RunningAttempt) -> None:
        """Cancel it once more: it caught the first one."""
        self._send_command(STOP, job)

    def cancel_handlers(self) -> None:
        """Cancel what still runs, and wait for it: for ever, if it does not end."""
        loop, stopping = self._loop, self._stopping
        if loop is not None and stopping is not None:
            try:
                loop.call_soon_threadsafe(stopping.set)
            except RuntimeError:  # it is closed: it ended by itself
                pass
            self._handlers_stopped.wait()

    def close(self) -> None:
        """Close the resources, and end. It takes as long as those do."""
        self.cancel_handlers()
        self._thread.join()

    def _send_command(self, kind: int, job: RunningAttempt) -> None:
        self._commands.append((kind, job))
        if not self._is_woken:
            self._is_woken = True
            assert self._loop is not None, "open() must be called first"
            try:
                self._loop.call_soon_threadsafe(self._process_commands)
            except RuntimeError:  # closed: it ended by itself, which ends the worker
                return

    # ---- the loop's thread -------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            with asyncio.Runner() as runner:
                self._run_until_served(runner.get_loop())
        except BaseException as error:  # noqa: BLE001 - of users' code: a task that raised SystemExit, say
            self._crash_error = error
            self._wake(partial(self._on_crash, error))
        finally:
            self._opened.set()
            self._handlers_stopped.set()

    def _run_until_served(self, loop: asyncio.AbstractEventLoop) -> None:
        """To the end of ``_serve``. Whatever task raises SystemExit, or calls
        ``stop()``, ends the loop for all: it goes on."""
        serving = loop.create_task(self._serve())
        while not serving.done():
            try:
                loop.run_until_complete(serving)
            except (SystemExit, KeyboardInterrupt, RuntimeError) as error:
                if serving.done() or loop.is_closed():
                    raise
                self._log.error("asyncio event loop resumed after task code stopped it", exc_info=error)

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._log_unhandled_error)
        forks.register_asyncio_loop(loop)
        self._stopping = asyncio.Event()
        async with AsyncExitStack() as stack:
            try:
                self._resources = await create_async_resources(self._factories, self._factories, stack)
            except ResourceFailed as failed:
                self._resource_error = failed
                return
            self._loop = loop
            self._opened.set()
            while not self._stopping.is_set():
                try:
                    await self._stopping.wait()
                except asyncio.CancelledError:  # by a handler that cancels all tasks it finds
                    continue
            # Before the resources go: handlers that do not end, and what others have left behind.
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._handlers_stopped.set()

    def _process_commands(self) -> None:
        self._is_woken = False  # before looking: who orders after the look calls us again
        orders = self._commands
        while orders:
            kind, job = orders.popleft()
            task: asyncio.Task[AttemptOutcome] | None = job.executor_handle
            if kind == STOP:
                if task is not None:
                    task.cancel()
            else:
                self._start_task(job)

    def _start_task(self, job: RunningAttempt) -> None:
        job.executor_handle = task = asyncio.get_running_loop().create_task(_run_attempt(job), name=job.handler.type)
        task.add_done_callback(partial(self._on_task_done, job))

    def _on_task_done(self, job: RunningAttempt, task: asyncio.Task[AttemptOutcome]) -> None:
        """Also of a task that was cancelled before it began, in which nothing of ours ran."""
        job.executor_handle = None
        following = self._take_successor(job)
        if following is not None and following.handler.executor == ASYNCIO:
            following.is_started_by_executor = True
            self._start_task(following)
        self.completions.put(job, STOPPED_OUTCOME if task.cancelled() else task.result())

    def _log_unhandled_error(self, _loop: asyncio.AbstractEventLoop, what: dict[str, Any]) -> None:
        """What nobody looked at."""
        whose = what.get("task") or what.get("future") or what.get("handle")
        self._log.error(
            "unhandled error on the asyncio event loop",
            error=what.get("message"),
            source=None if whose is None else repr(whose)[:200],
            exc_info=what.get("exception"),
        )


async def _run_attempt(job: RunningAttempt) -> AttemptOutcome:
    try:
        return await ainvoke(job.handler, job.payload, job.context, asyncio.CancelledError)
    except asyncio.CancelledError as error:
        if job.context.cancelled:
            raise
        return outcome_of_error(error, job.handler.gives_up)
    except BaseExceptionGroup as group:  # of nothing but CancelledError
        return STOPPED_OUTCOME if job.context.cancelled else outcome_of_error(group, job.handler.gives_up)
