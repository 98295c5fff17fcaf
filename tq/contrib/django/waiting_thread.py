"""Finds the thread that is waiting in ``async_to_sync`` for the caller. asgiref has no public interface for that."""

import asyncio
import threading
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import Context
from typing import Any, Final

from asgiref.sync import AsyncToSync, async_to_sync

from tq.errors import ConfigError
from tq.runtime.capability import Capability


def find_waiting_thread(*, is_coroutine: bool) -> tuple[threading.Thread, Executor] | None:
    """Return the waiting thread and an executor that runs functions in it, or None if no thread is waiting.

    Raises:
        ConfigError: asgiref has changed. Assuming that no thread is waiting could bypass its transaction.
    """
    executor = _get_executor()
    if executor is None and not is_coroutine:
        return None
    if not WAITING_THREAD.is_available():
        raise ConfigError(
            "cannot tell whether this asynchronous code runs inside a transaction, because tq does not support the "
            "installed version of asgiref. Upgrade tq, or install an older asgiref."
        )
    thread = _get_thread(executor)
    return None if thread is None else (thread, executor)


def _get_executor() -> Any:
    return getattr(getattr(AsyncToSync, "executors", None), "current", None)


def _get_thread(executor: Any) -> threading.Thread | None:
    # Once `async_to_sync` has returned, its executor is "broken", although a coroutine may still be running.
    return None if executor is None or executor._broken else executor._work_thread


def _probe() -> bool:
    # Under gevent, the probe's thread is a greenlet that shares the caller's loop, so it cannot start another one.
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return hasattr(AsyncToSync, "executors")

    async def look() -> tuple[Any, threading.Thread | None]:
        return _get_executor(), _get_thread(_get_executor())

    executor, thread = Context().run(async_to_sync(look))
    return thread is threading.current_thread() and _get_thread(executor) is None


WAITING_THREAD: Final = Capability(
    "find the transaction that encloses a coroutine",
    "With an outbox or `submit_on_commit`, submissions from asynchronous code raise `ConfigError`.",
    _probe,
)
