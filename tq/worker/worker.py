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
from tq.net.options import Access
from tq.protocol import messages as m
from tq.protocol.addresses import Addresses
from tq.protocol.outcomes import Said
from tq.protocol.peer import Lost
from tq.system import RealClock, RealRandom
from tq.worker import resources
from tq.worker.attempts.attempt import Done, Executor, Job
from tq.worker.attempts.completions import Ended
from tq.worker.attempts.prefetch import HELD_MS
from tq.worker.context import working
from tq.worker.core import Settings, State, WorkerCore
from tq.worker.driver import Shell
from tq.worker.executors.coroutines import Coroutines
from tq.worker.executors.processes import ForkServer, Processes
from tq.worker.executors.recycling import NEVER, Life, Recycling
from tq.worker.executors.threads import Threads
from tq.worker.handlers import Loaded
from tq.worker.lifecycle.reload import LET_IN, Watcher
from tq.worker.lifecycle.signals import LastResort, Signals
from tq.worker.lifecycle.stuck_slots import Slots
from tq.worker.lifecycle.watchdog import Loop, Watch
from tq.worker.log import get_log
from tq.worker.middleware import check, dressed, notifier
from tq.worker.process_state import exits, forks, telemetry
from tq.worker.process_state.restore import Shared
from tq.worker.process_state.usage import Usage, rss_bytes
from tq.worker.session.heartbeats import Beat, Heartbeats, say_last
from tq.worker.session.registration import fitting

if TYPE_CHECKING:
    from tq.worker.executors.asyncio_loop import AsyncioLoop

DONE: Final = 0
INTERRUPTED: Final = 130
ANEW: Final = -1  # no exit code: the program is to be run again
END_S: Final = 2.0  # for handlers that were told to stop, at the very end
CLOSE_S: Final = 10.0  # for resources
STUCK_MS: Final = 5 * HELD_MS  # for tasks at hand
LOOK_S: Final = 1.0  # between two looks at the memory


class Worker:
    """``serve`` is called once."""

    def __init__(
        self,
        settings: Settings,
        loaded: Loaded,
        module: str,
        access: Access,
        *,
        recycling: Recycling = NEVER,
        reload_since_ms: int | None = None,
        last_resort: Callable[[float], LastResort] = LastResort,
    ) -> None:
        """module: what child processes import. reload_since_ms: begin anew when its code changes,
        which began to be loaded at this Unix time.

        Raises:
            ConfigError: resources or middleware do not fit the handlers, or no broker
                would take what the worker says of itself.
        """
        check(loaded.middleware, loaded.handlers)
        self._plan = resources.plan(loaded.handlers, loaded.resources)
        self._settings = attrs.evolve(fitting(settings, loaded.handlers.types), has_others=len(access.addresses) > 1)
        self._loaded = loaded
        self._module = module
        self._access = access
        self._recycling = recycling
        self._reload_since_ms = reload_since_ms
        self._ending = last_resort(END_S)
        self._closing = last_resort(CLOSE_S)
        self._log = get_log()
        self._clock = RealClock()
        self._random = RealRandom()
        self._code = DONE
        self._is_signalled = False
        self._client = f"tq-worker/{self._settings.name}"
        self._soon = _Soon()
        self._watch = Watch(self._clock, self._look_round, self._poke_heartbeats, self._end_held)
        self._core: WorkerCore | None = None  # these when they are there
        self._shell: Shell | None = None
        self._done: Done | None = None
        self._ended: list[Ended] = []
        self._heartbeats: Heartbeats | None = None
        self._signals = Signals(self._on_signal, self._on_second_signal)
        self._shared = Shared()
        self._slots = Slots(settings.concurrency, self._clock)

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
        forks.guard()
        self._soon.token = trio.lowlevel.current_trio_token()
        self._watch.loops.append(Loop("trio", threading.get_ident(), self._soon))
        self._watch.start()
        with self._signals, exits.refused(), working():
            async with AsyncExitStack() as stack:
                stack.callback(telemetry.flush)
                stack.callback(self._watch.stop)
                stack.callback(self._closing.disarm)
                values = await self._make_resources(stack)
                loop = self._asyncio_loop(stack, values)
                stack.callback(lambda: self._closing.arm(self._exit_code))
                core, failure = await self._work(values, loop)
        self._log.info("worker stopped", worker=self._settings.name, **attrs.asdict(core.stats()))
        if failure is not None:
            raise failure
        return self._exit_code

    @property
    def _exit_code(self) -> int:
        """Also if the process is to be ended around something that hangs."""
        return DONE if self._code == ANEW and self._is_signalled else self._code

    # ---- what comes from outside -------------------------------------------------------------------

    def _on_signal(self) -> None:
        self._is_signalled = True
        self._watch.drain(self._settings.drain_ms)
        self._soon(self._drain)

    def _on_second_signal(self) -> None:
        self._code = INTERRUPTED
        self._ending.arm(INTERRUPTED)
        self._soon(self._quit)

    def _drain(self) -> None:
        if self._fork_server is not None:
            self._fork_server.drains()
        if self._shell is not None:
            self._shell.drain()
            self._poke_heartbeats()

    def _poke_heartbeats(self) -> None:
        """They say that it drains: should it be killed before it is over, its tasks have done nothing wrong."""
        if self._heartbeats is not None:
            self._heartbeats.poke()

    def _look_round(self) -> bool:
        """On the watch's thread, a few times a second: what handlers have taken from
        all is put back. Whether coroutines run."""
        found = self._shared.look()
        if found:
            self._log.warning(
                "restored process state that a handler changed",
                restored=found,
                hint='run handlers that close standard streams or lower resource limits with executor="process"',
            )
        if self._signals.are_taken:
            self._soon(self._take_signals_back)
        self._give_back_ahead()
        self._look_for_slots()
        return self._core is not None and any(job.handler.is_async for job in list(self._core.jobs.running.values()))

    def _give_back_ahead(self) -> None:
        """What the loop would have given back long ago, if it turned."""
        if self._core is not None and self._heartbeats is not None:
            jobs = self._core.jobs
            items = jobs.take_ahead(self._clock.monotonic_ms() - STUCK_MS)
            if items:
                self._heartbeats.give_back(items)
                for item in items:
                    jobs.answered(item[1])

    def _look_for_slots(self) -> None:
        if self._core is not None and self._slots.look(list(self._core.jobs.running.values())):
            self._soon(lambda: self._begin_anew("all slots are occupied by handlers that did not stop"))

    def _take_signals_back(self) -> None:
        if self._signals.are_taken:
            self._log.warning("restored shutdown signal handlers that a task replaced")
            self._signals.take_back()

    def _end_held(self) -> None:
        """On the watch's thread: the drain is over, and the loop does not hear of it. What ended is reported, the rest
        given back."""
        self._log.error("event loop is still blocked after draining, forcing exit", code=self._exit_code)
        try:
            self._say_last()
        finally:
            self._ending.end_now(self._exit_code)

    def _say_last(self) -> None:
        core = self._core
        if core is None or core.session is None:
            return
        for ended in self._ended:
            for job, said in ended.waiting():
                core.finished(job, said)
        try:
            say_last(self._access, self._client, core.farewell(elsewhere=True), END_S / 2)
        except Lost as lost:
            self._log.warning("could not close the session", reason=str(lost))

    def _quit(self) -> None:
        if self._shell is not None:
            self._shell.quit()

    def _begin_anew(self, why: str) -> None:
        """After a drain, unless it is on its way out already."""
        if self._core is not None and self._core.state is State.RUNNING:
            self._code = ANEW
            if self._core.was_let_in:
                os.environ[LET_IN] = "1"
            self._log.info("worker restarting after drain", reason=why)
            self._drain()

    def _heard(self, session: bytes, answer: m.HeartbeatReply | SessionLost) -> None:
        assert self._core is not None and self._shell is not None  # noqa: PT018
        if isinstance(answer, SessionLost):
            self._core.session_lost(session)
        else:
            self._core.heard(session, answer)
        self._shell.poke()

    # ---- what handlers need ------------------------------------------------------------------------

    async def _make_resources(self, stack: AsyncExitStack) -> dict[str, Any]:
        factories = self._loaded.resources
        values = resources.make(self._plan.process, factories, stack.enter_context(ExitStack()))
        return values | await resources.make_async(self._plan.trio, factories, stack)

    def _asyncio_loop(self, stack: AsyncExitStack, values: dict[str, Any]) -> AsyncioLoop | None:
        """The loop with its resources, if there is something for it to do."""
        names = self._plan.asyncio
        if not names and all(handler.executor != "asyncio" for handler in self._loaded.handlers):
            return None
        from tq.worker.executors.asyncio_loop import AsyncioLoop  # and with it asyncio, which most workers do without

        loop = AsyncioLoop(self._finished, self._soon, self._asyncio_died, self._follow)
        stack.callback(loop.close)
        self._ended.append(loop.ended)
        values |= loop.open({name: self._loaded.resources[name] for name in names})
        self._watch.loops.append(Loop("asyncio", loop.thread, loop.post))
        return loop

    def _finished(self, job: Job, said: Said) -> None:
        assert self._done is not None
        self._done(job, said)

    def _follow(self, job: Job) -> Job | None:
        assert self._core is not None
        return self._core.jobs.follow(job)

    def _asyncio_died(self, error: BaseException) -> None:
        if self._core is not None and self._shell is not None:
            what = f"{type(error).__name__}: {error}"
            self._core.give_up(InternalError(f"the asyncio event loop crashed in code that a handler started: {what}"))
            self._shell.poke()

    # ---- the worker itself -------------------------------------------------------------------------

    async def _work(self, values: dict[str, Any], loop: AsyncioLoop | None) -> tuple[WorkerCore, TqError | None]:
        """All but the resources. How it was, and why it failed."""
        clock, random, soon = self._clock, self._random, self._soon
        handlers = dressed(self._loaded.handlers, self._loaded.middleware, values, child=False)
        core = self._core = WorkerCore(self._settings, handlers, clock, random)
        core.jobs.on_failure = notifier(self._loaded.middleware)
        shell = self._shell = Shell(core, self._access, self._client, clock, random)
        core.asides.wake = shell.poke_from(soon)
        if self._is_signalled:
            shell.drain()
        life = Life(self._recycling, random)
        done = self._counting(core, life) if self._recycling.is_on else shell.finished
        self._done = done
        async with trio.open_nursery() as nursery:
            threads = Threads(done, soon, core.jobs.follow)
            self._ended.append(threads.ended)
            processes = Processes(
                shell.finished, nursery, self._module, self._recycling, random, fork_server=self._fork_server
            )
            executors: dict[str, Executor] = {
                "thread": threads, "process": processes, "async": Coroutines(done, nursery),
            }  # fmt: skip
            if loop is not None:
                executors["asyncio"] = loop
            shell.executors = executors
            if self._fork_server is not None:
                failure = await processes.warm(self._settings.concurrency)
                self._fork_server.ready()
            else:
                failure = await processes.warm() if self._plan.child else None
            if failure is None:
                await self._run(core, shell, nursery, life, processes)
                failure = core.failure
            self._watch.stop()  # from here on there are other bounds
            self._ending.arm(self._exit_code)  # a handler that does not let itself be cancelled would keep us here
            nursery.cancel_scope.cancel()
        threads.close()
        if loop is not None:
            loop.end_handlers()
        self._ending.disarm()
        processes.close()
        if self._fork_server is not None:
            self._fork_server.close()
        return core, failure

    async def _run(
        self, core: WorkerCore, shell: Shell, nursery: trio.Nursery, life: Life, processes: Processes
    ) -> None:
        settings, soon = self._settings, self._soon
        heartbeats = self._heartbeats = Heartbeats(
            self._access,
            self._client,
            self._clock,
            self._random,
            lambda: _beat(core),
            lambda session, answer: soon(lambda: self._heard(session, answer)),
            Usage(core, settings.concurrency, lambda: processes.pids, lambda: self._is_signalled, self._clock),
        )
        shell.on_session = heartbeats.poke
        self._log.info(
            "worker started",
            worker=settings.name,
            types=self._loaded.handlers.types,
            queues=settings.queues,
            slots=settings.concurrency,
            brokers=str(Addresses(self._access.addresses)),
        )
        watcher: Watcher | None = None
        if self._reload_since_ms is not None:
            watcher = Watcher(self._reload_since_ms, lambda path: soon(lambda: self._begin_anew(f"{path} changed")))
            watcher.start()
        if self._recycling.memory_bytes_max is not None:
            nursery.start_soon(self._watch_memory, life)
        heartbeats.start()
        nursery.start_soon(shell.connect)
        await shell.run()
        heartbeats.stop()
        if watcher is not None:
            watcher.stop()

    def _counting(self, core: WorkerCore, life: Life) -> Done:
        assert self._shell is not None
        done = self._shell.finished

        def lower() -> None:
            if life.tasks_left is not None:
                core.ahead.lower(life.tasks_left - self._settings.concurrency)

        def count(job: Job, said: Said) -> None:
            done(job, said)
            why = life.task_ended()
            lower()
            if why is not None:
                self._begin_anew(why)

        lower()
        return count

    async def _watch_memory(self, life: Life) -> None:
        while True:
            await trio.sleep(LOOK_S)
            why = life.grown(rss_bytes())
            if why is not None:
                self._begin_anew(why)


class _Soon:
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


def _beat(core: WorkerCore) -> Beat | None:
    """What the next heartbeat says; called on the heartbeats' thread, which may find each part of another moment."""
    session, told = core.session, core.told
    if session is None or told is None:
        return None
    tasks = [[job.id, job.fence] for job in list(core.jobs.held.values())]
    running = sorted({job.handler.type for job in list(core.jobs.running.values())})
    return Beat(session, told.lease_ms, told.heartbeat_ms, tasks[: limits.SESSION_TASKS_MAX], running)
