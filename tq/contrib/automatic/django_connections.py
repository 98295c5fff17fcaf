"""Checks and closes the database connections of steps and handler threads."""

import sys
from collections.abc import Iterable, Sized
from contextlib import suppress
from types import FrameType
from typing import Any

from tq.runtime.frames import module_of


def find_django_connections() -> list[Any]:
    """Return the connections that this thread has used. There are none if the process has not configured Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    # A library may import Django without using it.
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def close_broken_connections(*, is_retry: bool = False) -> None:
    """Close this thread's broken connections before a step's try, so that Django opens new ones.

    A check costs a query, so a first try checks only connections that have had an error. A healthy connection stays
    open whatever its age, because the task may hold a cursor or a lock on it.
    """
    for connection in find_django_connections():
        is_idle = connection.connection is not None and connection.autocommit and not connection.in_atomic_block
        if is_idle and (is_retry or connection.errors_occurred) and not _is_in_use(connection.connection):
            if connection.is_usable():
                connection.errors_occurred = False
            else:
                connection.close()


def _is_in_use(connection: Any) -> bool:
    """Return whether psycopg is inside ``stream``, ``copy`` or ``notifies``, where a query would hang or fail."""
    psycopg = sys.modules.get("psycopg")
    if psycopg is None or not isinstance(connection, psycopg.Connection):
        return False
    return bool(connection.lock.locked() or connection.info.transaction_status == psycopg.pq.TransactionStatus.ACTIVE)


def is_in_transaction() -> bool:
    """Return whether this thread is inside ``transaction.atomic()``, except one that Django's ``TestCase`` opened."""
    blocks = (block for connection in find_django_connections() for block in connection.atomic_blocks)
    return any(not getattr(block, "_from_testcase", False) for block in blocks)


def close_step_connections(result: object) -> None:
    """Close the connections of a step's own thread. A pool never reclaims those of a thread that has exited."""
    # The caller has yet to read a lazy result, which may need a cursor. A pool keeps its connections open.
    is_lazy = isinstance(result, Iterable) and not isinstance(result, Sized)
    for connection in find_django_connections():
        if not is_lazy or getattr(connection, "pool", None) is not None:
            connection.close()


def close_handler_connections() -> None:
    """Close the connections of a thread that is ending. They are in cycles, which only a rare full collection frees."""
    for connection in find_django_connections():
        if not connection.allow_thread_sharing:
            with suppress(sys.modules["django.db"].Error):  # Django discards a broken connection nevertheless.
                connection.close()


def is_waiting_for_pool(frames: Iterable[FrameType]) -> bool:
    """Return whether a stack or traceback shows Django asking its pool for a connection."""
    calls = {(module_of(frame).partition(".")[0], frame.f_code.co_name) for frame in frames}
    return {("django", "get_new_connection"), ("psycopg_pool", "getconn")} <= calls
