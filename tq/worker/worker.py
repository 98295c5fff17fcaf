"""One life of a worker: its parts are started top to bottom and stopped bottom to top.

SIGTERM or SIGINT: claim no more, let what runs end and report it, take leave of the cluster, end with 0. What has
not ended in time goes back to its queue. The second signal: tell the cluster, if it can be told at once, and end
with 130. Should a handler then still keep the loop or its scope, the process is ended around it.

A worker that has lived long enough (``recycling``), or whose code was changed (``reload``), drains in the same way, and
answers ANEW, unless a signal came: ``run`` then begins anew in the same process.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from typing import TYPE_CHECKING, Any, Final

import attrs
import trio

from tq import limits
from tq.errors import InternalError, SessionLost, TqError
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation
from tq.protocol.outcomes import AttemptOutcome
from tq.protocol.peer import ConnectionLost
from tq.system import RealClock, RealRandom
from tq.worker import resources
from tq.worker.attempts.attempt import Executor, FinishCallback, RunningAttempt
from tq.worker.attempts.completions import CompletionQueue
from tq.worker.attempts.prefetch import HOLD_MS_MAX
from tq.worker.context import running_as_worker
from tq.worker.core import WorkerCore, WorkerSettings, WorkerState
from tq.worker.driver import WorkerDriver
from tq.worker.executors.coroutines import TrioExecutor
from tq.worker.executors.processes import ForkServer, ProcessExecutor
from tq.worker.executors.recycling import NO_RECYCLING, RecyclingBudget, RecyclingLimits
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.handlers import LoadedApp
from tq.worker.lifecycle.reload import HAS_REGISTERED_VARIABLE, FileWatcher
from tq.worker.lifecycle.signals import ExitTimer, ShutdownSignals
from tq.worker.lifecycle.stuck_slots import StuckSlotDetector
from tq.worker.lifecycle.watchdog import Watchdog, WatchedLoop
from tq.worker.log import get_log
from tq.worker.middleware import create_failure_notifier, prepare_handlers, validate_middleware
from tq.worker.process_state import exits, forks, telemetry
from tq.worker.process_state.restore import WorkerProcessState
from tq.worker.process_state.usage import UsageReporter, rss_bytes
from tq.worker.session.heartbeats import HeartbeatThread, SessionSnapshot, send_final_messages
from tq.worker.session.registration import validate_settings

if TYPE_CHECKING:
    from tq.worker.executors.asyncio_loop import AsyncioExecutor

EXIT_OK: Final = 0
EXIT_INTERRUPTED: Final = 130
RESTART: Final = -1  # no exit code: the program is to be run again
STOP_TIMEOUT_S: Final = 2.0  # for handlers that were told to stop, at the very end
CLOSE_TIMEOUT_S: Final = 10.0  # for resources
PREFETCH_STUCK_MS: Final = 5 * HOLD_MS_MAX  # for tasks at hand
MEMORY_POLL_S: Final = 1.0  # between two looks at the memory


class Worker:
    """``serve`` is called once."""

    def __init__(
        self,
        settings: WorkerSettings,
        loaded: LoadedApp,
        module: str,
        access: ConnectionOptions,
        *,
        recycling: RecyclingLimits = NO_RECYCLING,
        reload_since_ms: int | None = None,
        exit_timer: Callable[[float], ExitTimer] = ExitTimer,
    ) -> None:
        """module: what child processes import. reload_since_ms: begin anew when its code changes,
        which began to be loaded at this Unix time.

        Raises:
            ConfigError: resources or middleware do not fit the handlers, or no broker
                would take what the worker says of itself.
        """
        validate_middleware(loaded.middleware, loaded.handlers)
        self._resource_plan = resources.plan_resources(loaded.handlers, loaded.resources)
        self._settings = attrs.evolve(
            validate_settings(settings, loaded.handlers.types), has_multiple_brokers=len(access.addresses) > 1
        )
        self._loaded = loaded
        self._module = module
        self._access = access
        self._recycling = recycling
        self._reload_since_ms = reload_since_ms
        self._stop_timer = exit_timer(STOP_TIMEOUT_S)
        self._close_timer = exit_timer(CLOSE_TIMEOUT_S)
        self._log = get_log()
        self._clock = RealClock()
        self._random = RealRandom()
        self._code = EXIT_OK
        self._is_signalled = False
        self._client_name = f"tq-worker/{self._settings.name}"
        self._call_soon = _CallSoon()
        self._watchdog = Watchdog(self._clock, self._run_periodic_checks, self._wake_heartbeats, self._force_exit)
        self._core: WorkerCore | None = None  # these when they are there
        self._driver: WorkerDriver | None = None
        self._done: FinishCallback | None = None
        self._completion_queues: list[CompletionQueue] = []
        self._heartbeats: HeartbeatThread | None = None
        self._signals = ShutdownSignals(self._on_signal, self._on_second_signal)
        self._process_state = WorkerProcessState()
        self._stuck_slots = StuckSlotDetector(settings.concurrency, self._clock)

    @property
    def _fork_server(self) -> ForkServer | None:
        """There is one when the app was entered."""
        return getattr(self._loaded.app, "fork_server", None)

    async def serve(self) -> int:
        """From the resources to the sockets and back. The exit code, or ANEW.

        Raises:
            ResourceFailed: one could not be made; nothing was claimed.
            TqError: a broker refuses this worker for good.
        """
        forks.install_fork_hooks()
        self._call_soon.token = trio.lowlevel.current_trio_token()
        self._watchdog.loops.append(WatchedLoop("trio", threading.get_ident(), self._call_soon))
        self._watchdog.start()
        with self._signals, exits.guard_exit_calls(), running_as_worker():
            async with AsyncExitStack() as stack:
                stack.callback(telemetry.flush)
                stack.callback(self._watchdog.stop)
                stack.callback(self._close_timer.disarm)
                values = await self._create_resources(stack)
                loop = self._start_asyncio_executor(stack, values)
                stack.callback(lambda: self._close_timer.arm(self._exit_code))
                core, failure = await self._run_executors(values, loop)
        self._log.info("worker stopped", worker=self._settings.name, **attrs.asdict(core.stats()))
        if failure is not None:
            raise failure
        return self._exit_code

    @property
    def _exit_code(self) -> int:
        """Also if the process is to be ended around something that hangs."""
        return EXIT_OK if self._code == RESTART and self._is_signalled else self._code

    # ---- what comes from outside -------------------------------------------------------------------

    def _on_signal(self) -> None:
        self._is_signalled = True
        self._watchdog.drain(self._settings.drain_ms)
        self._call_soon(self._drain)

    def _on_second_signal(self) -> None:
        self._code = EXIT_INTERRUPTED
        self._stop_timer.arm(EXIT_INTERRUPTED)
        self._call_soon(self._quit)

    def _drain(self) -> None:
        if self._fork_server is not None:
            self._fork_server.on_drain()
        if self._driver is not None:
            self._driver.drain()
            self._wake_heartbeats()

    def _wake_heartbeats(self) -> None:
        """They say that it drains: should it be killed before it is over, its tasks have done nothing wrong."""
        if self._heartbeats is not None:
            self._heartbeats.wake()

    def _run_periodic_checks(self) -> bool:
        """On the watch's thread, a few times a second: what handlers have taken from
        all is put back. Whether coroutines run."""
        found = self._process_state.restore()
        if found:
            self._log.warning(
                "restored process state that a handler changed",
                restored=found,
                hint='run handlers that close standard streams or lower resource limits with executor="process"',
            )
        if self._signals.is_overridden:
            self._call_soon(self._reinstall_signals)
        self._release_stuck_prefetched()
        self._restart_if_stuck()
        return self._core is not None and any(
            job.handler.is_async for job in list(self._core.attempts.running.values())
        )

    def _release_stuck_prefetched(self) -> None:
        """What the loop would have given back long ago, if it turned."""
        if self._core is not None and self._heartbeats is not None:
            jobs = self._core.attempts
            items = jobs.take_prefetched(self._clock.monotonic_ms() - PREFETCH_STUCK_MS)
            if items:
                self._heartbeats.release(items)
                for item in items:
                    jobs.forget_lease(item[1])

    def _restart_if_stuck(self) -> None:
        if self._core is not None and self._stuck_slots.poll(list(self._core.attempts.running.values())):
            self._call_soon(lambda: self._restart("all slots are occupied by handlers that did not stop"))

    def _reinstall_signals(self) -> None:
        if self._signals.is_overridden:
            self._log.warning("restored shutdown signal handlers that a task replaced")
            self._signals.reinstall()

    def _force_exit(self) -> None:
        """On the watch's thread: the drain is over, and the loop does not hear of it. What ended is reported, the rest
        given back."""
        self._log.error("event loop is still blocked after draining, forcing exit", code=self._exit_code)
        try:
            self._send_final_messages()
        finally:
            self._stop_timer.exit_now(self._exit_code)

    def _send_final_messages(self) -> None:
        core = self._core
        if core is None or core.session is None:
            return
        for ended in self._completion_queues:
            for job, said in ended.snapshot():
                core.on_finished(job, said)
        try:
            send_final_messages(
                self._access, self._client_name, core.final_messages(on_new_connection=True), STOP_TIMEOUT_S / 2
            )
        except ConnectionLost as lost:
            self._log.warning("could not close the session", reason=str(lost))

    def _quit(self) -> None:
        if self._driver is not None:
            self._driver.quit()

    def _restart(self, why: str) -> None:
        """After a drain, unless it is on its way out already."""
        if self._core is not None and self._core.state is WorkerState.RUNNING:
            self._code = RESTART
            if self._core.has_registered:
                os.environ[HAS_REGISTERED_VARIABLE] = "1"
            self._log.info("worker restarting after drain", reason=why)
            self._drain()

    def _on_heartbeat_reply(self, session: bytes, answer: m.HeartbeatReply | SessionLost) -> None:
        assert self._core is not None and self._driver is not None  # noqa: PT018
        if isinstance(answer, SessionLost):
            self._core.on_session_lost(session)
        else:
            self._core.on_heartbeat_reply(session, answer)
        self._driver.wake()

    # ---- what handlers need ------------------------------------------------------------------------

    async def _create_resources(self, stack: AsyncExitStack) -> dict[str, Any]:
        factories = self._loaded.resources
        values = resources.create_resources(self._resource_plan.process, factories, stack.enter_context(ExitStack()))
        return values | await resources.create_async_resources(self._resource_plan.trio, factories, stack)

    def _start_asyncio_executor(self, stack: AsyncExitStack, values: dict[str, Any]) -> AsyncioExecutor | None:
        """The loop with its resources, if there is something for it to do."""
        names = self._resource_plan.asyncio
        if not names and all(handler.executor != "asyncio" for handler in self._loaded.handlers):
            return None
        from tq.worker.executors.asyncio_loop import (
            AsyncioExecutor,  # and with it asyncio, which most workers do without
        )

        loop = AsyncioExecutor(self._on_finished, self._call_soon, self._on_asyncio_crash, self._take_successor)
        stack.callback(loop.close)
        self._completion_queues.append(loop.completions)
        values |= loop.open({name: self._loaded.resources[name] for name in names})
        self._watchdog.loops.append(WatchedLoop("asyncio", loop.thread_id, loop.post))
        return loop

    def _on_finished(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        assert self._done is not None
        self._done(job, said)

    def _take_successor(self, job: RunningAttempt) -> RunningAttempt | None:
        assert self._core is not None
        return self._core.attempts.take_successor(job)

    def _on_asyncio_crash(self, error: BaseException) -> None:
        if self._core is not None and self._driver is not None:
            what = f"{type(error).__name__}: {error}"
            self._core.fail(InternalError(f"the asyncio event loop crashed in code that a handler started: {what}"))
            self._driver.wake()

    # ---- the worker itself -------------------------------------------------------------------------

    async def _run_executors(
        self, values: dict[str, Any], loop: AsyncioExecutor | None
    ) -> tuple[WorkerCore, TqError | None]:
        """All but the resources. How it was, and why it failed."""
        clock, random, soon = self._clock, self._random, self._call_soon
        handlers = prepare_handlers(self._loaded.handlers, self._loaded.middleware, values, child=False)
        core = self._core = WorkerCore(self._settings, handlers, clock, random)
        core.attempts.on_failure = create_failure_notifier(self._loaded.middleware)
        shell = self._driver = WorkerDriver(core, self._access, self._client_name, clock, random)
        core.side_channel.wake = shell.create_threadsafe_wake(soon)
        if self._is_signalled:
            shell.drain()
        life = RecyclingBudget(self._recycling, random)
        done = self._with_task_limit(core, life) if self._recycling.is_enabled else shell.on_finished
        self._done = done
        async with trio.open_nursery() as nursery:
            threads = ThreadExecutor(done, soon, core.attempts.take_successor)
            self._completion_queues.append(threads.completions)
            processes = ProcessExecutor(
                shell.on_finished, nursery, self._module, self._recycling, random, fork_server=self._fork_server
            )
            executors: dict[str, Executor] = {
                "thread": threads, "process": processes, "async": TrioExecutor(done, nursery),
            }  # fmt: skip
            if loop is not None:
                executors["asyncio"] = loop
            shell.executors = executors
            if self._fork_server is not None:
                failure = await processes.prestart(self._settings.concurrency)
                self._fork_server.on_worker_ready()
            else:
                failure = await processes.prestart() if self._resource_plan.child else None
            if failure is None:
                await self._run_session(core, shell, nursery, life, processes)
                failure = core.failure
            self._watchdog.stop()  # from here on there are other bounds
            self._stop_timer.arm(self._exit_code)  # a handler that does not let itself be cancelled would keep us here
            nursery.cancel_scope.cancel()
        threads.close()
        if loop is not None:
            loop.cancel_handlers()
        self._stop_timer.disarm()
        processes.close()
        if self._fork_server is not None:
            self._fork_server.close()
        return core, failure

    async def _run_session(
        self,
        core: WorkerCore,
        shell: WorkerDriver,
        nursery: trio.Nursery,
        life: RecyclingBudget,
        processes: ProcessExecutor,
    ) -> None:
        settings, soon = self._settings, self._call_soon
        heartbeats = self._heartbeats = HeartbeatThread(
            self._access,
            self._client_name,
            self._clock,
            self._random,
            lambda: _snapshot_session(core),
            lambda session, answer: soon(lambda: self._on_heartbeat_reply(session, answer)),
            UsageReporter(core, settings.concurrency, lambda: processes.pids, lambda: self._is_signalled, self._clock),
        )
        shell.on_session = heartbeats.wake
        self._log.info(
            "worker started",
            worker=settings.name,
            types=self._loaded.handlers.types,
            queues=settings.queues,
            slots=settings.concurrency,
            brokers=str(AddressRotation(self._access.addresses)),
        )
        watcher: FileWatcher | None = None
        if self._reload_since_ms is not None:
            watcher = FileWatcher(self._reload_since_ms, lambda path: soon(lambda: self._restart(f"{path} changed")))
            watcher.start()
        if self._recycling.memory_bytes_max is not None:
            nursery.start_soon(self._watch_memory, life)
        heartbeats.start()
        nursery.start_soon(shell.keep_connected)
        await shell.run()
        heartbeats.stop()
        if watcher is not None:
            watcher.stop()

    def _with_task_limit(self, core: WorkerCore, life: RecyclingBudget) -> FinishCallback:
        assert self._driver is not None
        done = self._driver.on_finished

        def lower() -> None:
            if life.tasks_left is not None:
                core.prefetch.lower_limit(life.tasks_left - self._settings.concurrency)

        def count(job: RunningAttempt, said: AttemptOutcome) -> None:
            done(job, said)
            why = life.count_task()
            lower()
            if why is not None:
                self._restart(why)

        lower()
        return count

    async def _watch_memory(self, life: RecyclingBudget) -> None:
        while True:
            await trio.sleep(MEMORY_POLL_S)
            why = life.check_memory(rss_bytes())
            if why is not None:
                self._restart(why)


class _CallSoon:
    """Run a function on the loop's thread, soon; from any thread and from signal handlers. Before it begins and after
    its end: never."""

    token: trio.lowlevel.TrioToken | None = None

    def __call__(self, function: Callable[[], object]) -> None:
        if self.token is None:
            return
        try:
            self.token.run_sync_soon(function)
        except trio.RunFinishedError:
            return


def _snapshot_session(core: WorkerCore) -> SessionSnapshot | None:
    """What the next heartbeat says; called on the heartbeats' thread, which may find each part of another moment."""
    session, told = core.session, core.registration
    if session is None or told is None:
        return None
    tasks = [[job.id, job.fence] for job in list(core.attempts.leased.values())]
    running = sorted({job.handler.type for job in list(core.attempts.running.values())})
    return SessionSnapshot(session, told.lease_ms, told.heartbeat_ms, tasks[: limits.SESSION_TASKS_MAX], running)
