"""Gives coroutines access to the transaction of the synchronous code that called them.

A Django connection belongs to one thread and is hidden from coroutines, even those on the same thread. A coroutine can
still be inside a transaction, because synchronous code can open one and then call ``async_to_sync`` or ``asyncio.run``.
This module tracks each thread's connections, so a submission can detect such a transaction without waiting for another
thread.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import closing, nullcontext
from contextvars import Context
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

import attrs
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.signals import connection_created

from tq.client.operations.outbox import can_await
from tq.contrib.django.waiting_thread import find_waiting_thread
from tq.contrib.outbox.lone_rows import has_written_in_postgresql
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


def find_transaction(alias: str) -> ConnectionHandle | None:
    """Return the connection of the caller's transaction in the database ``alias``, even that of a ``TestCase``."""
    handles = (handle for handle in _list_enclosing() if handle.connection.alias == alias)
    return next((handle for handle in handles if _is_in_transaction(handle.connection)), None)


def list_transactions() -> list[ConnectionHandle]:
    """Return the connection of the caller's transaction in each database, starting with the default one.

    The transaction of a ``TestCase`` never commits, and does not exist in production, so it does not count by itself.
    It does precede the others, because a test usually runs only the default database's commit hooks.
    """
    found: dict[str, ConnectionHandle] = {}
    for handle in _list_enclosing():
        if handle.connection.alias not in found and _is_in_transaction(handle.connection):
            found[handle.connection.alias] = handle
    default = found.pop(DEFAULT_DB_ALIAS, None)
    others = [handle for handle in found.values() if not _is_test_transaction(handle.connection)]
    return (
        others if default is None or (not others and _is_test_transaction(default.connection)) else [default, *others]
    )


def find_awaited_transactions(using: str | None = None) -> list[ConnectionHandle]:
    """Return the transactions for whose commits ``enqueue`` or ``on_commit`` waits, in one database or in all."""
    handles = [handle for handle in list_transactions() if using in (None, handle.connection.alias)]
    alias = using or DEFAULT_DB_ALIAS
    if not handles and not connections[alias].settings_dict["AUTOCOMMIT"] and not is_autocommit(connections[alias]):
        return [ConnectionHandle(connections[alias], is_hidden=_has_event_loop())]  # It has not written yet.
    return handles


def is_autocommit(connection: Any) -> bool:
    """Return whether each statement commits, without opening the connection, which a test may forbid."""
    return bool(connection.settings_dict["AUTOCOMMIT"] if connection.connection is None else connection.autocommit)


def call_with_connection[T](alias: str, action: Callable[[Any], T]) -> T:
    """Call ``action`` with the caller's open connection, or else with a temporary one, as on an event loop."""
    if not _has_event_loop() and connections[alias].connection is not None:
        return action(connections[alias])
    return call_in_autocommit(alias, action)


def call_in_autocommit[T](alias: str, action: Callable[[Any], T]) -> T:
    """Call ``action`` with a connection that is outside any transaction. It is the caller's own, if possible."""

    def call_with_temporary() -> T:
        try:
            with closing(connections[alias]) as connection:
                connection.set_autocommit(True)
                return action(connection)
        finally:  # The thread may serve no requests, so nothing else would clean up.
            del connections[alias]

    if not _has_event_loop():
        own = next((each for each in connections.all(initialized_only=True) if each.alias == alias), None)
        if own is None:
            return call_with_temporary()
        if not own.in_atomic_block and is_autocommit(own):
            with closing(own) if own.connection is None else nullcontext():
                return action(own)
    with ThreadPoolExecutor(1) as helper:
        return helper.submit(Context().run, call_with_temporary).result()


def _list_enclosing() -> Iterator[ConnectionHandle]:
    """Yield the connections whose transactions may enclose the caller, innermost first.

    The first are those that Django gives the caller. A coroutine may also be inside the transaction of its own thread,
    whose connections Django hides from coroutines, or of a thread that is waiting in ``async_to_sync``.
    """
    yield from map(ConnectionHandle, connections.all(initialized_only=True))
    this_thread, is_coroutine = threading.current_thread(), _has_event_loop()
    if is_coroutine:
        yield from (ConnectionHandle(connection, is_hidden=True) for connection in _get_connections(this_thread))
    thread, executor = find_waiting_thread(is_coroutine=is_coroutine) or (this_thread, None)
    if thread is not this_thread:
        yield from (ConnectionHandle(connection, executor) for connection in _get_connections(thread))


def _is_test_transaction(connection: Any) -> bool:
    blocks = connection.atomic_blocks
    return bool(blocks) and all(getattr(block, "_from_testcase", False) for block in blocks)


def _is_in_transaction(connection: Any) -> bool:
    """Return whether a connection is in a transaction, begun by ``atomic()`` or ``set_autocommit(False)``.

    With ``AUTOCOMMIT = False`` in the settings, code that only reads has no reason to commit. Such a connection
    therefore counts only once it has written, if its database can tell.
    """
    if connection.in_atomic_block:
        return True
    if (driver := connection.connection) is None or connection.autocommit:
        return False
    if connection.settings_dict["AUTOCOMMIT"]:
        return True
    if connection.vendor == "postgresql":
        return has_written_in_postgresql(driver)
    return bool(getattr(driver, "in_transaction", True))  # sqlite3 begins a transaction only for a write.


def _record(connection: Any, **_: Any) -> None:
    # Connections that a coroutine opens, and extra ones outside of ``connections``, do not belong to the thread.
    if not _has_event_loop() and any(connection is registered for registered in connections.all(initialized_only=True)):
        _CONNECTIONS.setdefault(threading.current_thread(), WeakValueDictionary())[connection.alias] = connection


def _get_connections(thread: threading.Thread) -> list[Any]:
    by_alias = _CONNECTIONS.get(thread)
    return [] if by_alias is None else list(by_alias.values())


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
