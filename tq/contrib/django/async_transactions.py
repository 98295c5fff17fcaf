"""Gives coroutines access to the transaction of the synchronous code that called them.

A Django connection belongs to one thread and is hidden from coroutines, even those on the same thread. A coroutine can
still be inside a transaction, because synchronous code can open one and then call ``async_to_sync`` or ``asyncio.run``.
This module tracks each thread's connections, so a submission can detect such a transaction without waiting for another
thread.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

import attrs
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.signals import connection_created

from tq.client.operations.outbox import can_await, current_outbox
from tq.contrib.django.waiting_thread import find_waiting_thread
from tq.errors import InvalidState

BUSY_S_MAX: Final = 30.0
"""How long a blocking call waits for the transaction's thread, which may itself be waiting for the blocked loop."""

_CONNECTIONS: Final[WeakKeyDictionary[threading.Thread, WeakValueDictionary[str, Any]]] = WeakKeyDictionary()


@attrs.frozen
class ConnectionHandle:
    """A Django connection and the way to use it from the current context.

    Attributes:
        executor: runs functions in the thread that owns the connection, if that is another thread.
        is_hidden: the connection belongs to this thread, where Django forbids queries while an event loop is running.
    """

    connection: Any
    executor: Executor | None = None
    is_hidden: bool = False

    def run(self, action: Callable[[], None]) -> Awaitable[None] | None:
        """Call ``action``, which uses the connection, in a thread where Django allows that.

        If the connection belongs to another thread and the caller is an async submission such as ``asubmit``, return an
        awaitable for the action. Otherwise, block until the action has finished and return None.
        """
        if self.executor is not None and can_await() and _has_event_loop():
            return asyncio.wrap_future(self.executor.submit(action))
        self.run_blocking(action)
        return None

    def run_blocking(self, action: Callable[[], None]) -> None:
        """Call ``action`` in a thread where Django allows it to use the connection, and wait for it.

        If the connection's thread is waiting in ``async_to_sync``, its ``executor`` runs the action. If the connection
        belongs to this thread but a running event loop hides it (``is_hidden``), a helper thread runs the action,
        because Django forbids blocking queries on an event loop. Any other connection is used directly.
        """
        if self.executor is not None:
            _run_in(self.executor, action)
        elif self.is_hidden:
            # The owning thread waits here, so the helper thread has exclusive use of the connection.
            self.connection.inc_thread_sharing()
            try:
                with ThreadPoolExecutor(1) as helper:
                    helper.submit(action).result()
            finally:
                self.connection.dec_thread_sharing()
        else:
            action()


def track_connections() -> None:
    """Start recording which thread owns each Django database connection, including those that are already open."""
    connection_created.connect(_record)
    for connection in connections.all(initialized_only=True):
        _record(connection)


def find_enclosing_connections(alias: str) -> list[ConnectionHandle]:
    """Return the connections to the database ``alias`` whose transactions may enclose the caller, innermost first.

    The first is the connection that Django gives the caller. A coroutine may also be inside the transaction of its own
    thread, whose connection Django hides from coroutines, or of a thread that is waiting in ``async_to_sync``.
    """
    handles = [ConnectionHandle(connections[alias])]
    this_thread = threading.current_thread()
    if _has_event_loop() and (thread_connection := _get_connection(this_thread, alias)) is not None:
        handles.append(ConnectionHandle(thread_connection, is_hidden=True))
    thread, executor = find_waiting_thread(is_coroutine=_has_event_loop()) or (this_thread, None)
    if thread is not this_thread and (callers_connection := _get_connection(thread, alias)) is not None:
        handles.append(ConnectionHandle(callers_connection, executor))
    return handles


def find_atomic_block() -> ConnectionHandle | None:
    """Return the default database's connection, if the caller is in an ``atomic`` block of it that has no outbox."""
    if current_outbox() is None:
        for handle in find_enclosing_connections(DEFAULT_DB_ALIAS):
            # The transaction of a `TestCase` never commits, and does not exist in production.
            if any(not getattr(block, "_from_testcase", False) for block in handle.connection.atomic_blocks):
                return handle
    return None


def call_with_connection[T](alias: str, action: Callable[[Any], T]) -> T:
    """Call ``action`` with the caller's open connection, or else with a temporary one, as on an event loop."""
    if not _has_event_loop() and connections[alias].connection is not None:
        return action(connections[alias])

    def call() -> T:
        with closing(connections[alias]) as connection:
            return action(connection)

    with ThreadPoolExecutor(1) as helper:
        return helper.submit(call).result()


def _record(connection: Any, **_: Any) -> None:
    # Connections that a coroutine opens, and extra ones outside of ``connections``, do not belong to the thread.
    if not _has_event_loop() and any(connection is registered for registered in connections.all(initialized_only=True)):
        _CONNECTIONS.setdefault(threading.current_thread(), WeakValueDictionary())[connection.alias] = connection


def _get_connection(thread: threading.Thread, alias: str) -> Any:
    by_alias = _CONNECTIONS.get(thread)
    return None if by_alias is None else by_alias.get(alias)


def _has_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _run_in(executor: Executor, action: Callable[[], None]) -> None:
    """Run ``action`` in the thread that holds the transaction. Raise InvalidState if that thread stays busy."""
    future = executor.submit(action)
    try:
        # This waits for the action without raising its exception.
        future.exception(BUSY_S_MAX)
    except TimeoutError:
        # Cancelling fails if the action has already started. In that case, wait for it to finish.
        if future.cancel():
            raise InvalidState(
                f"cannot write to the outbox: the thread that holds the transaction was busy for {BUSY_S_MAX:g} s. "
                "In a coroutine, use `await task.asubmit(...)` or wrap the call in `sync_to_async`."
            ) from None
    future.result()
