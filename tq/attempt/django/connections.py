"""Gives steps access to Django's database connections, without importing Django."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any, Final

from tq.runtime.frames import module_of
from tq.util.warn_once import OnceLogger

_POOL_WAITS: Final = OnceLogger()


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


def is_waiting_for_pool(frames: Iterable[FrameType]) -> bool:
    """Return whether a stack or traceback shows Django asking its pool for a connection."""
    calls = {(module_of(frame).partition(".")[0], frame.f_code.co_name) for frame in frames}
    return {("django", "get_new_connection"), ("psycopg_pool", "getconn")} <= calls


def explain_pool_wait(step_name: str, error: BaseException) -> None:
    """Report that a step's thread got no connection, in the error and also in the log, because a retry hides the error.

    The task cannot return its own connection to the pool, because it may hold a cursor, an advisory lock or session
    settings. It cannot lend the connection either, because a step that has timed out may still be using it.
    """
    message = (
        f"step {step_name} got no connection from Django's pool in time. A step with a `timeout` needs its own "
        "connection in addition to its task's. Unless the database is unavailable, set the pool's `max_size` to at "
        'least twice the worker\'s concurrency. `"pool": True` allows only four connections.'
    )
    error.add_note(f"tq: {message}")
    _POOL_WAITS.warn(step_name, "tq: %s", message)
