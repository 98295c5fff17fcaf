"""Adapts the client to Celery's gevent and eventlet pools, in which all Python threads share one native thread."""

import sys
from collections.abc import Callable
from typing import Any

from tq.client.io import sync_driver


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

    Normally, a calling thread may use the client's socket directly instead of going through the I/O thread. This fast
    path is disabled here. It saves nothing with green threads, and eventlet lets only one green thread wait for a
    socket.
    """
    if get_native_thread_starter() is not None:
        sync_driver.SyncDriver.is_fast_path_enabled = False
