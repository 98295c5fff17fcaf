"""Adapts the client to Celery's gevent and eventlet pools, in which all Python threads share one native thread.

eventlet removes ``select.poll``. The client then waits with ``select.select``, which yields to other green threads.
gevent provides its own cooperative ``poll``.
"""

from __future__ import annotations

import select
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from tq.client import sync_client
from tq.client.io import fast_path, sync_driver
from tq.net import connect


class SelectPoll:
    """The subset of ``select.poll`` that the client uses, implemented with ``select.select``."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, file: object, events: int) -> None:
        self._events[_get_descriptor(file)] = events

    def unregister(self, file: object) -> None:
        del self._events[_get_descriptor(file)]

    def poll(self, wait_ms: float | None = None) -> list[tuple[int, int]]:
        reads = [descriptor for descriptor, events in self._events.items() if events & select.POLLIN]
        writes = [descriptor for descriptor, events in self._events.items() if events & select.POLLOUT]
        readable, writable, _ = select.select(reads, writes, [], None if wait_ms is None else wait_ms / 1000)
        ready = dict.fromkeys(readable, select.POLLIN)
        for descriptor in writable:
            ready[descriptor] = ready.get(descriptor, 0) | select.POLLOUT
        return list(ready.items())


def _get_descriptor(file: object) -> int:
    return file if isinstance(file, int) else file.fileno()  # type: ignore[attr-defined]


def get_native_thread_starter() -> Callable[[Callable[[], object], tuple[()]], object] | None:
    """Return a function that starts a native thread, or None if ``threading`` is not monkey-patched."""
    gevent: Any = sys.modules.get("gevent.monkey")
    eventlet: Any = sys.modules.get("eventlet.patcher")
    start: Callable[..., object] | None = None
    if gevent is not None and gevent.is_module_patched("threading"):
        start = gevent.get_original("_thread", "start_new_thread")
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        start = eventlet.original("_thread").start_new_thread
    return start


def adapt_client() -> None:
    """Make tq's blocking client work in a process that gevent or eventlet has monkey-patched.

    The client's fast path, in which the calling thread uses the socket directly, is disabled. It saves nothing with
    green threads, and eventlet lets only one green thread wait for a socket.

    If ``select.poll`` is missing, the client's modules get a replacement that is built on ``select.select``.
    """
    if get_native_thread_starter() is not None:
        sync_driver.SyncDriver.is_fast_path_enabled = False
    if not hasattr(select, "poll"):
        names = {name: getattr(select, name) for name in ("select", "POLLIN", "POLLOUT", "POLLHUP", "POLLERR")}
        for module in (sync_client, fast_path, sync_driver, connect):
            vars(module)["select"] = SimpleNamespace(**names, poll=SelectPoll)
