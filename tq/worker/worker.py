"""Assembles one run of a worker, starts its components in order, and stops them in reverse order.

On SIGTERM or SIGINT, the worker stops claiming, lets running tasks finish, reports them, closes its session and exits
with code 0. Tasks that do not finish in time are returned to their queues. On a second signal, it notifies the cluster
if it can do so immediately, and exits with code 130. If a handler still blocks the loop or ignores cancellation, the
exit is forced.

A worker whose code has changed drains in the same way, and ``lifecycle/restart_policy.py`` has the other reasons for a
restart. Unless a signal arrived, ``serve`` then returns ``RESTART``, and ``run.py`` restarts the program.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

import attrs
import trio

from tq.errors import InternalError, SessionLost, TqError
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation
from tq.protocol.outcomes import AttemptOutcome, build_failure
from tq.protocol.peer import ConnectionLost
from tq.system import RealClock, RealRandom
from tq.worker import resources
from tq.worker.attempts.attempt import Executor, FinishCallback, RunningAttempt
from tq.worker.attempts.completions import CompletionQueue
from tq.worker.attempts.outcomes import STOPPED_OUTCOME
from tq.worker.attempts.prefetch import HOLD_MS_MAX
from tq.worker.connection_overrides import NO_OVERRIDES, ConnectionOverrides
from tq.worker.context import running_as_worker
from tq.worker.core import WorkerCore, WorkerState
from tq.worker.driver import WorkerDriver
from tq.worker.executors.coroutines import TrioExecutor
from tq.worker.executors.processes import ForkServer, ProcessExecutor
from tq.worker.executors.recycling import (
    NO_RECYCLING,
    RecyclingBudget,
    RecyclingLimits,
)
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.handlers import LoadedApp
from tq.worker.lifecycle.blocked_threads import format_stacks
from tq.worker.lifecycle.call_soon import CallSoon
from tq.worker.lifecycle.health import WorkerHealth
from tq.worker.lifecycle.process import EXIT_INTERRUPTED, EXIT_OK, RESTART
from tq.worker.lifecycle.reload import HAS_REGISTERED_VARIABLE, FileWatcher
from tq.worker.lifecycle.restarts import Restarts
from tq.worker.lifecycle.roster import Roster
from tq.worker.lifecycle.shutdown import Shutdown
from tq.worker.lifecycle.signals import ExitTimer, ShutdownSignals
from tq.worker.lifecycle.subprocess_guard import SubprocessGuard
from tq.worker.lifecycle.time_limit import run_with_time_limit
from tq.worker.lifecycle.watchdog import Watchdog, WatchedLoop
from tq.worker.logger import get_log
from tq.worker.middleware import create_failure_notifier, prepare_handlers, validate_middleware
from tq.worker.outer_decorators import warn_about_outer_decorators
from tq.worker.process_state import exits, forks, telemetry
from tq.worker.process_state.restore import WorkerProcessState
from tq.worker.process_state.thread_contexts import isolate_new_threads
from tq.worker.process_state.usage import UsageReporter, rss_bytes
from tq.worker.session.backlog import has_ready_tasks
from tq.worker.session.burst import Burst
from tq.worker.session.heartbeats import HeartbeatThread, SessionSnapshot, request_without_loop
from tq.worker.session.registration import validate_settings
from tq.worker.settings import WorkerSettings

if TYPE_CHECKING:
    from tq.worker.executors.asyncio_loop import AsyncioExecutor
    from tq.worker.metrics.server import MetricsServer

STOP_TIMEOUT_S: Final = 2.0  # How long stopped handlers may delay the exit.
CLOSE_TIMEOUT_S: Final = 10.0  # For closing resources.
PREFETCH_STUCK_MS: Final = 5 * HOLD_MS_MAX  # Prefetched tasks that wait this long mean that the loop is blocked.
MEMORY_POLL_S: Final = 1.0


class Worker:
    """One run of a worker. Call ``serve`` once."""

    def __init__(
        self,
        settings: WorkerSettings,
        loaded: LoadedApp,
        module: str,
        access: ConnectionOptions,
        *,
        overrides: ConnectionOverrides = NO_OVERRIDES,
        recycling: RecyclingLimits = NO_RECYCLING,
        reload_since_ms: int | None = None,
        exit_timer: Callable[[float], ExitTimer] = ExitTimer,
        metrics: MetricsServer | None = None,
        roster: Roster | None = None,
        guard: SubprocessGuard | None = None,
    ) -> None:
        """Validate the app and the settings.

        Args:
            module: The module that child processes import.
            overrides: The connection options that child processes apply to the app.
            reload_since_ms: The Unix time at which the code started loading, if the worker should restart when it
                changes.
            metrics: The server that exports metrics, if any. The worker starts it.

        Raises:
            ConfigError: The resources or middleware do not match the handlers, or the settings are invalid.
        """
        validate_middleware(loaded.middleware, loaded.handlers)
        self._resource_plan = resources.plan_resources(loaded.handlers, loaded.resources, loaded.app)
        self._settings = attrs.evolve(
            validate_settings(settings, loaded.handlers.types), has_multiple_brokers=len(access.addresses) > 1
        )
        self.burst: Burst | None = None  # Set it before `serve` to stop when no work is ready.
        self._loaded = loaded
        self._module = module
        # The brokers' addresses and the options for connecting to them.
        self._access = access
        self._overrides = overrides
        self._recycling = recycling
        self._metrics = metrics
        self._reload_since_ms = reload_since_ms
        self._stop_timer = exit_timer(STOP_TIMEOUT_S)  # Forces an exit if handlers do not stop.
        self._close_timer = exit_timer(CLOSE_TIMEOUT_S)  # Forces an exit if resources do not close.
        self._log = get_log()
        self._clock = RealClock()
        self._random = RealRandom()
        self._planned_exit_code = EXIT_OK  # The exit code, or `RESTART`.
        # Whether a shutdown signal has arrived.
        self._is_signalled = False
        self._client_name = f"tq-worker/{self._settings.name}"
        self._call_soon = CallSoon()
        self._watchdog = Watchdog(self._clock, self._run_periodic_checks, self._wake_heartbeats, self._force_exit)
        # The next attributes are set while the worker starts. ``_core`` is the state machine that decides what the
        # worker does, and ``_driver`` performs its I/O.
        self._core: WorkerCore | None = None
        self._driver: WorkerDriver | None = None
        self._done: FinishCallback | None = None  # Receives the outcome of each handler that runs in this process.
        self._completion_queues: list[CompletionQueue] = []
        self._heartbeats: HeartbeatThread | None = None
        self._processes: ProcessExecutor | None = None
        self._restarts: Restarts | None = None
        self._signals = ShutdownSignals(self.shut_down, self._on_second_signal)
        self._process_state = WorkerProcessState()
        self._roster = roster or Roster()
        self._guard = guard or SubprocessGuard()
        self._factories = resources.wrap_lazy_factories(loaded.resources, self._guard.creating_resource)

    @property
    def _fork_server(self) -> ForkServer | None:
        """The process from which the app wants child processes to be forked, or None.

        An app creates that process in its ``__enter__`` method, so the attribute is looked up on each use.
        """
        return getattr(self._loaded.app, "fork_server", None)

    async def serve(self) -> int:
        """Run the worker until it stops. Return the exit code, or ``RESTART`` if the program should start again.

        The app's resources, which are the values that handlers receive by dependency injection, are created first and
        closed at the end.

        Raises:
            ResourceFailed: A resource could not be created. No task was claimed.
            TqError: The brokers rejected this worker permanently.
        """
        # Prepare for handlers that fork this process.
        forks.install_fork_hooks()
        self._call_soon.start()
        # The watchdog is a thread that detects when a handler blocks an event loop.
        self._watchdog.loops.append(WatchedLoop("trio", threading.get_ident(), self._call_soon))
        self._watchdog.start()
        # While the worker runs, handle shutdown signals, keep handlers from exiting the process through ``os``, and
        # make a step that is called outside any task raise an error.
        with self._signals, exits.guard_exit_calls(), running_as_worker(), isolate_new_threads():
            async with AsyncExitStack() as stack:
                stack.callback(telemetry.flush)
                stack.callback(self._watchdog.stop)
                stack.callback(self._close_timer.disarm)
                resource_values = await self._create_resources(stack)
                asyncio_executor = self._start_asyncio_executor(stack, resource_values)
                # The stack unwinds in reverse order, so this timer starts first. It forces an exit if closing the
                # resources hangs.
                stack.callback(lambda: self._close_timer.arm(self._exit_code))
                core, failure = await self._run_executors(resource_values, asyncio_executor)
        self._log.info("worker stopped", worker=self._settings.name, **attrs.asdict(core.stats()))
        if failure is not None:
            raise failure
        return self._exit_code

    @property
    def _exit_code(self) -> int:
        """The code for a normal or forced exit. A shutdown signal cancels a pending restart."""
        return EXIT_OK if self._planned_exit_code == RESTART and self._is_signalled else self._planned_exit_code

    @property
    def is_restarting(self) -> bool:
        return self._exit_code == RESTART

    # ---- signals, the watchdog and heartbeats ---------------------------------------------------------

    def shut_down(self) -> None:
        """Start a graceful shutdown on the first signal, or together with the worker's other processes.

        The watchdog is notified too, so that it can force an exit if the event loop is blocked.
        """
        if self._is_signalled:
            return
        self._is_signalled = True
        self._watchdog.drain(self._settings.drain_ms)
        self._call_soon(self._drain)

    def _on_second_signal(self) -> None:
        """Stop without waiting for running tasks, and arm a timer that forces the exit if the event loop is blocked."""
        self._planned_exit_code = EXIT_INTERRUPTED
        self._stop_timer.arm(EXIT_INTERRUPTED)
        self._call_soon(self._quit)

    def _drain(self) -> None:
        """Start a graceful shutdown, in which running tasks may finish but no new ones are claimed.

        If the app provides a process that forks the worker's children (a fork server), that process is notified too. An
        immediate heartbeat tells the broker about the shutdown.
        """
        if self._fork_server is not None:
            self._fork_server.on_drain()
        if self._driver is not None:
            self._driver.drain()
            self._wake_heartbeats()

    def _wake_heartbeats(self) -> None:
        """Send a heartbeat now, to tell the broker that this worker is shutting down.

        The broker normally counts a crash against each task whose worker dies. After this heartbeat, it does not do so
        if the worker is killed before its tasks finish.
        """
        if self._heartbeats is not None:
            self._heartbeats.wake()

    def _run_periodic_checks(self) -> bool:
        """Detect and repair problems that task handlers can cause. The watchdog thread calls this a few times per
        second.

        The checks restore process state that a handler has changed, such as the standard streams and signal handlers.
        They also return prefetched tasks to the broker if the event loop is blocked, and restart the worker if its
        handlers are stuck.

        Return whether any async handler is running, because such a handler can block an event loop.
        """
        restored = self._process_state.restore()
        if restored:
            event = "restored process state that a handler changed"
            hint = 'run handlers that close standard streams or lower resource limits with executor="process"'
            run_with_time_limit(lambda: self._log.warning(event, restored=restored, hint=hint))
        if self._signals.is_overridden:
            self._call_soon(self._reinstall_signals)
        self._release_stuck_prefetched()
        if self._roster.is_orphaned:
            self._on_second_signal()
        elif self._restarts is not None:
            self._restarts.poll(self._watchdog.loops)
        return self._core is not None and any(
            attempt.handler.is_async for attempt in list(self._core.attempts.running.values())
        )

    def _release_stuck_prefetched(self) -> None:
        """Return tasks to the broker that were claimed in advance, but have waited too long to start.

        The event loop normally does this, so such tasks show that a handler is blocking the loop. The request is
        therefore sent by the heartbeat thread.
        """
        if self._core is not None and self._heartbeats is not None:
            attempts = self._core.attempts
            items = attempts.take_prefetched(self._clock.monotonic_ms() - PREFETCH_STUCK_MS)
            if items:
                self._heartbeats.release(items)
                for item in items:
                    attempts.forget_lease(item.fence)

    def has_queued_tasks(self) -> bool:
        """Ask a broker, without the event loop, whether tasks are ready in this worker's queues."""
        try:
            (reply,) = request_without_loop(self._access, self._client_name, [m.Queues(1)], STOP_TIMEOUT_S / 2)
        except ConnectionLost:  # The worker could not claim them either.
            return False
        return isinstance(reply, m.QueuesReply) and has_ready_tasks(reply, self._settings.queues)

    def wake(self) -> None:
        """Make the driver act on changes to the core."""
        assert self._driver is not None
        self._driver.wake()

    def _reinstall_signals(self) -> None:
        """Restore the worker's shutdown signal handlers if a task has replaced them with its own."""
        if self._signals.is_overridden:
            self._log.warning("restored shutdown signal handlers that a task replaced")
            self._signals.reinstall()

    def restart_now(self, reason: str, *, culprit_id: str | None = None) -> None:
        """Restart the worker without its event loop. Call this on any other thread. It ends the process.

        Finished tasks are reported, and the others return to their queues without using an attempt. If the worker is
        shutting down, it exits instead.

        Args:
            reason: The cause, for the log and for the culprit's error.
            culprit_id: The task that caused the restart. Its attempt fails, so that it cannot cause restarts forever.
        """
        stacks = ""
        try:
            self._plan_restart()
            stacks = format_stacks(loop.thread_id for loop in self._watchdog.loops)
            event = "worker restarting immediately"
            run_with_time_limit(lambda: self._log.error(event, reason=reason, exception=stacks))
        finally:
            failure = build_failure("WorkerRestarted", f"the worker restarted: {reason}", stacks)
            self._exit_without_loop(culprit_id, failure)

    def _force_exit(self) -> None:
        """Exit because the event loop is still blocked when the time for a graceful shutdown is up."""
        event = "event loop is still blocked after draining, forcing exit"
        run_with_time_limit(lambda: self._log.error(event, code=self._exit_code))
        self._exit_without_loop()

    def _exit_without_loop(self, culprit_id: str | None = None, failure: AttemptOutcome = STOPPED_OUTCOME) -> None:
        """Report finished tasks, release the others, and end the process. The task ``culprit_id`` gets ``failure``."""
        # If only the asyncio loop is blocked, the worker's own loop would report the killed children as crashes.
        with self._call_soon.pause_loop(STOP_TIMEOUT_S / 2):
            try:
                if self._processes is not None:
                    run_with_time_limit(self._processes.kill_all)
                run_with_time_limit(lambda: self._send_final_messages(culprit_id, failure), CLOSE_TIMEOUT_S)
            finally:
                self._stop_timer.exit_now(self._exit_code)

    def _send_final_messages(self, culprit_id: str | None, failure: AttemptOutcome) -> None:
        """Report the remaining task outcomes to the broker and close the session, while the event loop is blocked.

        The messages are sent over a new, blocking connection.
        """
        core = self._core
        if core is None or core.session is None:
            return
        # Include the attempts that have finished on other threads, which the blocked loop has not processed yet.
        for completions in self._completion_queues:
            for attempt, outcome in completions.snapshot():
                core.on_finished(attempt, outcome)
        for attempt in list(core.attempts.running.values()):
            if attempt.context.id == culprit_id:
                core.on_finished(attempt, failure)
        with suppress(OSError):  # No descriptor is free to read /proc.
            core.leaves_subprocesses = self._guard.has_subprocesses()
        try:
            # The timeout is half of the time that stopping may take.
            request_without_loop(
                self._access, self._client_name, core.final_messages(on_new_connection=True), STOP_TIMEOUT_S / 2
            )
        except ConnectionLost as lost:
            self._log.warning("could not close the session", reason=str(lost))

    def _quit(self) -> None:
        """Stop the worker without waiting for running tasks. Does nothing before its I/O loop (``_driver``) exists."""
        if self._driver is not None:
            self._driver.quit()

    def restart(self, reason: str) -> None:
        """Drain and then restart, unless the worker is already shutting down."""
        if self._core is not None and self._core.state is WorkerState.RUNNING:
            self._plan_restart()
            self._watchdog.drain(self._settings.drain_ms)
            self._log.info("worker restarting after drain", reason=reason)
            self._drain()

    def _plan_restart(self) -> None:
        """Make the worker restart when it stops, unless it is already shutting down."""
        if self._core is not None and self._core.state is WorkerState.RUNNING and not self._is_signalled:
            self._planned_exit_code = RESTART
            if self._core.has_registered:
                # Tell the restarted worker that its configuration works, so that it retries if brokers reject it.
                os.environ[HAS_REGISTERED_VARIABLE] = "1"

    def _on_heartbeat_reply(self, session: bytes, reply: m.HeartbeatReply | SessionLost) -> None:
        """Pass the broker's reply to a heartbeat to the worker's state machine (``_core``). Runs on the event loop.

        The reply is a ``SessionLost`` error if the broker no longer knows this worker's session.
        """
        assert self._core is not None and self._driver is not None  # noqa: PT018
        if isinstance(reply, SessionLost):
            self._core.on_session_lost(session)
        else:
            self._core.on_heartbeat_reply(session, reply)
        # Wake the worker's I/O loop, which carries out whatever the state machine has decided.
        self._driver.wake()

    # ---- resources and the asyncio executor -----------------------------------------------------------

    async def _create_resources(self, stack: AsyncExitStack) -> dict[str, Any]:
        """Create the injected resources of the main process and the trio loop, and return them by name."""
        factories = self._factories
        resource_values = resources.create_resources(
            self._resource_plan.process, factories, stack.enter_context(ExitStack())
        )
        return resource_values | await resources.create_async_resources(self._resource_plan.trio, factories, stack)

    def _start_asyncio_executor(self, stack: AsyncExitStack, resource_values: dict[str, Any]) -> AsyncioExecutor | None:
        """Start the thread that runs an asyncio event loop, and return its executor. Return None if it is not needed.

        The loop is needed if a handler runs on asyncio, or if a resource (a value that is injected into handlers) must
        be created on asyncio. Those resources are created here and added to ``resource_values``.
        """
        names = self._resource_plan.asyncio
        if not names and all(handler.executor != "asyncio" for handler in self._loaded.handlers):
            return None
        from tq.worker.executors.asyncio_loop import (
            AsyncioExecutor,  # Imported lazily, because most workers do not need asyncio.
        )

        asyncio_executor = AsyncioExecutor(
            self._on_finished, self._call_soon, self._on_asyncio_crash, self._take_successor
        )
        stack.callback(asyncio_executor.close)
        # A forced exit reads these queues to report the outcomes that the event loop has not processed.
        self._completion_queues.append(asyncio_executor.completions)
        resource_values |= asyncio_executor.open({name: self._factories[name] for name in names})
        # The watchdog is a thread that detects when a handler blocks an event loop.
        self._watchdog.loops.append(WatchedLoop("asyncio", asyncio_executor.thread_id, asyncio_executor.post))
        return asyncio_executor

    def _on_finished(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
        """Pass the outcome of an asyncio handler to ``_done``, the callback that reports outcomes.

        The asyncio executor is created before that callback exists, so it calls this method instead.
        """
        assert self._done is not None
        self._done(attempt, outcome)

    def _take_successor(self, attempt: RunningAttempt) -> RunningAttempt | None:
        """Give a finishing attempt's slot to the next prefetched attempt, and return that attempt or None."""
        assert self._core is not None
        return self._core.attempts.take_successor(attempt)

    def _on_asyncio_crash(self, error: BaseException) -> None:
        """Stop the worker with an error, because the loop that runs its asyncio handlers has crashed."""
        if self._core is not None and self._driver is not None:
            cause = f"{type(error).__name__}: {error}"
            self._core.fail(InternalError(f"the asyncio event loop crashed in code that a handler started: {cause}"))
            # The worker's state machine (``_core``) has recorded the failure. Wake the I/O loop, which acts on it.
            self._driver.wake()

    # ---- executors and the session --------------------------------------------------------------------

    async def _run_executors(
        self, resource_values: dict[str, Any], asyncio_executor: AsyncioExecutor | None
    ) -> tuple[WorkerCore, TqError | None]:
        """Create the executors that run the handlers, and run until the worker stops.

        This also creates the worker's state machine (``core``), which decides what to do, and the ``driver``, which
        performs its I/O. Return the state machine and the error that stopped the worker, if any.
        """
        clock, random, call_soon = self._clock, self._random, self._call_soon
        handlers = prepare_handlers(self._loaded.handlers, self._loaded.middleware, resource_values, child=False)
        core = self._core = WorkerCore(self._settings, handlers, clock, random)
        core.burst = self.burst
        core.on_heartbeats_unavailable()  # The heartbeats have their own connection, which the broker may reject.
        self._watchdog.is_serving = True
        core.attempts.on_failure = create_failure_notifier(self._loaded.middleware)
        driver = self._driver = WorkerDriver(core, self._access, self._client_name, clock, random)
        # The side channel carries requests from running handlers, such as checkpoints, and must wake the driver from
        # any thread.
        core.side_channel.wake = driver.create_threadsafe_wake(call_soon)
        # A shutdown signal may have arrived before the driver existed.
        if self._is_signalled:
            driver.drain()
        plan = self._resource_plan
        has_async_code = bool(plan.trio or plan.asyncio) or any(handler.is_async for handler in handlers)
        restarts = self._restarts = Restarts(self, core, self._roster, clock, call_soon, has_async_code=has_async_code)
        if self._metrics is not None:
            health = WorkerHealth(core, self._watchdog, lambda: restarts.is_out_of_memory)
            self._metrics.start(health, handlers.types, self._loaded.app)
        # With recycling, attempts that finish in this process count toward the limit at which the worker restarts.
        budget = RecyclingBudget(self._recycling, random)
        on_finished = self._with_task_limit(core, budget) if self._recycling.is_enabled else driver.on_finished
        self._done = on_finished
        async with trio.open_nursery() as nursery:
            # With ``take_successor``, a thread starts its next prefetched task without waiting for the event loop.
            threads = ThreadExecutor(
                restarts.watch_failures(on_finished),
                lambda deliver: call_soon(lambda: driver.run_then_tick(deliver)),
                core.attempts.take_successor,
            )
            # A forced exit reads these queues to report the outcomes that the event loop has not processed.
            self._completion_queues.append(threads.completions)
            processes = self._processes = ProcessExecutor(
                driver.on_finished,
                nursery,
                self._module,
                self._recycling,
                random,
                self._fork_server,
                self._access,
                self._overrides,
                self._guard,
            )
            executors: dict[str, Executor] = {
                "thread": threads,
                "process": processes,
                "async": TrioExecutor(on_finished, nursery),
            }
            if asyncio_executor is not None:
                executors["asyncio"] = asyncio_executor
            driver.executors = executors
            shutdown = Shutdown(core, processes, self._guard, clock, nursery, driver.wake)
            driver.on_state_changed = shutdown.on_state_changed
            if self._fork_server is not None:
                # Forked children are ready immediately, so start all of them before claiming tasks.
                failure = await processes.prestart(self._settings.concurrency)
                self._fork_server.on_worker_ready()
            else:
                # If child processes need resources, start one now, so that a failing factory is reported at startup.
                failure = await processes.prestart() if self._resource_plan.child else None
            if failure is None:
                await self._run_session(core, driver, nursery, budget, processes)
                failure = core.failure
            self._watchdog.stop()
            # A handler that ignores cancellation would block the nursery forever, so this timer then ends the process.
            self._stop_timer.arm(self._exit_code)
            nursery.cancel_scope.cancel()
        threads.close()
        if asyncio_executor is not None:
            asyncio_executor.waits_for_threads = not core.leaves_subprocesses
            asyncio_executor.cancel_handlers()
        self._stop_timer.disarm()
        processes.close()
        if self._fork_server is not None:
            self._fork_server.close()
        return core, failure

    async def _run_session(
        self,
        core: WorkerCore,
        driver: WorkerDriver,
        nursery: trio.Nursery,
        budget: RecyclingBudget,
        processes: ProcessExecutor,
    ) -> None:
        """Connect to the brokers and process tasks until the worker stops.

        ``core`` decides what to send and which handlers to run, and ``driver`` performs that I/O. This method also
        starts the thread that sends heartbeats. If configured, it restarts the worker when a source file changes or the
        memory limit is exceeded.
        """
        settings, call_soon = self._settings, self._call_soon
        heartbeats = self._heartbeats = HeartbeatThread(
            self._access,
            self._client_name,
            self._clock,
            self._random,
            lambda: _snapshot_session(core),
            lambda session_id, reply: call_soon(lambda: self._on_heartbeat_reply(session_id, reply)),
            # Builds the statistics in each heartbeat, including the resource usage of child processes.
            UsageReporter(
                core,
                settings.concurrency,
                lambda: processes.pids,
                lambda: self._is_signalled,
                self._clock,
                lambda: self._watchdog.unhealthy_loop,
            ),
            lambda: call_soon(driver.on_heartbeats_unavailable),
        )
        # Wake the heartbeat thread whenever a new session has been opened.
        driver.on_session = heartbeats.wake
        self._log.info(
            "worker started",
            worker=settings.name,
            types=self._loaded.handlers.types,
            queues=settings.queues,
            slots=settings.concurrency,
            brokers=str(AddressRotation(self._access.addresses)),
        )
        warn_about_outer_decorators()
        watcher: FileWatcher | None = None
        if self._reload_since_ms is not None:
            watcher = FileWatcher(
                self._reload_since_ms, lambda path: call_soon(lambda: self.restart(f"{path} changed"))
            )
            watcher.start()
        if self._recycling.memory_bytes_max is not None:
            nursery.start_soon(self._watch_memory, budget)
        heartbeats.start()
        nursery.start_soon(driver.keep_connected)
        await driver.run()
        heartbeats.stop()
        if watcher is not None:
            watcher.stop()

    def _with_task_limit(self, core: WorkerCore, budget: RecyclingBudget) -> FinishCallback:
        """Return a ``FinishCallback`` that also counts tasks, and restarts the worker at its ``--max-tasks`` limit."""
        assert self._driver is not None
        report_outcome = self._driver.on_finished

        def limit_prefetch() -> None:
            if budget.tasks_left is not None:
                # Do not claim more tasks in advance than can run before the restart. The tasks in the worker's slots
                # (``concurrency``) already account for some of those that are left.
                core.prefetch.lower_limit(budget.tasks_left - self._settings.concurrency)

        def report_and_count(attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
            report_outcome(attempt, outcome)
            reason = budget.count_task()
            limit_prefetch()
            if reason is not None:
                assert self._restarts is not None
                self._restarts.retire(reason)

        limit_prefetch()
        return report_and_count

    async def _watch_memory(self, budget: RecyclingBudget) -> None:
        """Check this process's memory periodically, and restart the worker when it exceeds ``--max-memory-mb``."""
        while True:
            await trio.sleep(MEMORY_POLL_S)
            reason = budget.check_memory(rss_bytes())
            if reason is not None:
                assert self._restarts is not None
                self._restarts.retire(reason, is_unfit=True)


def _snapshot_session(core: WorkerCore) -> SessionSnapshot | None:
    """Return the state for the next heartbeat. This runs on the heartbeat thread, so its parts may be slightly
    inconsistent.
    """
    session, registration = core.session, core.registration
    if session is None or registration is None:
        return None
    handlers = [attempt.handler for attempt in list(core.attempts.running.values())]
    # These are the suspects for a late heartbeat. A child process cannot hold this process's GIL.
    running_types = sorted({handler.type for handler in handlers if handler.executor != "process"})
    running_steps = [
        (attempt.fence, *step) for attempt in list(core.attempts.running.values()) for step in attempt.running_steps()
    ]
    return SessionSnapshot(
        session,
        registration.lease_ms,
        registration.heartbeat_ms,
        core.attempts.list_for_heartbeat(),
        running_types,
        running_steps,
    )
