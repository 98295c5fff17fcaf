"""Access to the callbacks that an asyncio loop is about to run, and to the thread's running and current loops."""

import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import Context as Variables
from typing import Any
lazy import asyncio


def running_loop() -> Any:
    """Return the asyncio loop that is running in this thread, or None."""
    asyncio = sys.modules.get("asyncio")
    try:
        return None if asyncio is None else asyncio.get_running_loop()
    except RuntimeError:
        return None


def shows_ready_callbacks(loop: Any) -> bool:
    """Return whether ``ready_variables`` works for this loop. It does not for uvloop, for example."""
    return hasattr(loop, "_ready")


def ready_variables(loop: Any) -> list[Variables]:
    """Return the context variables of each callback that is about to run. Ask ``shows_ready_callbacks`` first."""
    return [handle._context for handle in list(loop._ready)]  # Copied, because other threads append to the queue.


def drop_ready_callbacks(loop: Any) -> None:
    """Keep the loop from running the callbacks that are ready, if it shows them."""
    if hasattr(loop, "_ready"):
        loop._ready.clear()


def without_running_loop() -> AbstractContextManager[None]:
    """Hide this thread's asyncio loop during the block, so that the block can start another one."""
    return _without_running_loop() if running_loop() is not None else nullcontext()


@contextmanager
def _without_running_loop() -> Iterator[None]:

    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    if task is not None:
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(loop, task)


@contextmanager
def preserve_current_loop() -> Iterator[None]:
    """Keep ``asyncio.get_event_loop()`` working after a block that unsets the thread's loop, as ``asyncio.run`` does.

    If the thread had no loop, it keeps an open loop that the block has set.
    """
    before = _peek_current_loop()
    try:
        yield
    finally:
        after = _peek_current_loop()
        if after is not before and (before is not None or after.is_closed()):
            asyncio.set_event_loop(before)


def _peek_current_loop() -> Any:
    """Return the thread's current loop, or None."""
    with suppress(RuntimeError):
        return sys.modules["asyncio"].get_event_loop()
    return None


# ---- Probes ------------------------------------------------------------------------------------------


def asyncio_probe(probe: Callable[[], Coroutine[Any, Any, bool]]) -> Callable[[], bool]:
    """Turn a coroutine function into a probe that runs on the standard loop, whichever loop the app has selected."""

    def run() -> bool:

        with asyncio.Runner(debug=False, loop_factory=asyncio.SelectorEventLoop) as runner:
            return runner.run(probe())

    return run
