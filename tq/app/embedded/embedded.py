"""The three ways to enter embedded mode: ``with``, ``async with`` and ``start``."""

from __future__ import annotations

from contextlib import AsyncExitStack, ExitStack, closing
from typing import Any, Final, Self

from tq import portability
from tq.app.embedded import gunicorn
from tq.app.embedded.options import EmbeddedOptions
from tq.app.embedded.run import EmbeddedRun, select_brokers
from tq.errors import ConfigError, InvalidState
from tq.net.embedded.directory import create_queue
from tq.net.embedded.shared_broker import POLL_S, Polling, block_on
from tq.protocol.addresses import is_embedded
from tq.runtime.exit_hooks import call_before_exit
from tq.util.app_loading import LOADING_MODULE
from tq.util.event_loop import current_loop_library
from tq.util.warn_once import OnceLogger
from tq.worker.context import is_worker

_log: Final = OnceLogger("tq.embedded")
_runs: Final[dict[object, EmbeddedRun]] = {}  # By app.
portability.call_in_forked_child(_runs.clear)  # Threads do not survive a fork.


class Embedded:
    """An app's worker and queue inside this process, as returned by ``App.embedded``.

    Use it in a ``with`` or ``async with`` block, or call ``start``. With ``async with``, asyncio tasks run on the
    caller's event loop. Leaving the block lets running tasks drain, and all other tasks stay in the queue.

    Raises:
        ConfigError: The queue cannot be opened, or the tasks cannot run in this process.
        ResourceFailed: A resource's factory has failed.
        InvalidState: The app is already embedded in this process.
    """

    def __init__(self, app: Any, options: EmbeddedOptions) -> None:
        self._app = app
        self._options = options
        self._run: EmbeddedRun | None = None
        self._async_client = AsyncExitStack()

    def start(self) -> Self:
        """Run tasks until the main thread ends, and return this object. Use it in a file such as ``wsgi.py``.

        Repeating the call has no effect. Under gunicorn's ``--preload``, tasks run in each web worker. With other
        servers that fork, call it after the fork.
        """
        app = self._app
        if app.has_client_override:
            self._warn_about_unused_resources()
            return self
        if (run := _runs.get(app)) is not None:
            if run.options._replace(resources={}) != self._options._replace(resources={}):
                raise InvalidState("the app is already embedded with other options. Keep one `app.embedded()` call.")
        elif LOADING_MODULE.get() is not None:  # A worker or a command needs only the address.
            if self._options.address is not None:
                select_brokers(app, self._options)
        elif gunicorn.is_preloading():
            if is_embedded(address := select_brokers(app, self._options)) and not gunicorn.switches_user():
                create_queue(address)  # The rest of the import may submit tasks.
            gunicorn.call_in_each_web_worker(self.start)
        elif not is_worker():
            self._open(is_quiet=False)
            call_before_exit(self._stop)
        return self

    def health_problem(self) -> str | None:
        """Return why this process cannot take tasks, or None if it can. Use it in your health endpoint.

        It reports a stopped worker, a lost connection, a blocked event loop, and slots that are all stuck. It never
        blocks, and any thread may call it. A worker that is merely busy is healthy.
        """
        if (run := _runs.get(self._app)) is None:
            return None if self._app.has_client_override else "the app is not embedded in this process"
        return None if run.worker is None else run.worker.find_problem()

    def __enter__(self) -> Self:
        self._open(is_quiet=True)  # This form is for scripts, which need no advice about deploys.
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop(counts_unfinished=True)

    async def __aenter__(self) -> Self:
        if (run := self._begin()) is not None:
            try:
                await _wait_for(run.open(uses_host_loop=current_loop_library() == "asyncio"))
                await self._async_client.enter_async_context(self._app)
                await _wait_for(run.start_worker())
            except BaseException:
                await self.__aexit__()
                raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        if (run := self._take_run()) is not None:
            async with AsyncExitStack() as stack:
                stack.callback(_runs.pop, self._app)
                stack.push_async_callback(_wait_for, run.close(), is_shielded=True)
                stack.push_async_callback(self._async_client.aclose)
                await _wait_for(run.stop_worker(), is_shielded=True)

    def _open(self, *, is_quiet: bool) -> None:
        if (run := self._begin()) is not None:
            try:
                block_on(run.open(uses_host_loop=False, is_quiet=is_quiet))
                block_on(run.start_worker())
            except BaseException:
                self._stop()
                raise

    def _begin(self) -> EmbeddedRun | None:
        """Register a new run, or return None under a test broker, which has its own workers."""
        if (module := LOADING_MODULE.get()) is not None:
            raise ConfigError(
                f"module {module} enters `app.embedded()` while tq imports it. Put that block under "
                '`if __name__ == "__main__":`.'
            )
        if self._app.has_client_override:
            self._warn_about_unused_resources()
            return None
        run = EmbeddedRun(self._app, self._options)
        if _runs.setdefault(self._app, run) is not run:
            raise InvalidState("the app is already embedded in this process. Remove the inner `app.embedded()` block.")
        self._run = run
        return run

    def _warn_about_unused_resources(self) -> None:
        """Report that a test broker keeps its factories, which a test may have replaced with fakes."""
        for name in self._options.resources:
            _log.warn(
                name,
                "tq: under a test broker, tasks get the resource %r from its factory instead of from "
                "`app.embedded(resources=...)`. Let the factory return the object that the test needs.",
                name,
            )

    def _take_run(self) -> EmbeddedRun | None:
        """Return the run that this object must end. A forked process has none."""
        run, self._run = self._run, None
        return run if run is _runs.get(self._app) else None

    def _stop(self, *, counts_unfinished: bool = False) -> None:
        if (run := self._take_run()) is not None:
            with ExitStack() as stack:
                stack.callback(_runs.pop, self._app)
                stack.callback(block_on, run.close())
                block_on(run.stop_worker())
                if counts_unfinished:
                    run.warn_about_unfinished_tasks()


async def _wait_for(polling: Polling, *, is_shielded: bool = False) -> None:
    import anyio

    with closing(polling), anyio.CancelScope(shield=is_shielded):
        for _ in polling:
            await anyio.sleep(POLL_S)
