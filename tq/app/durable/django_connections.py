"""Gives steps access to Django's database connections, without importing Django."""

from __future__ import annotations

import sys
from typing import Any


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
        if is_idle and (is_retry or connection.errors_occurred):
            if connection.is_usable():
                connection.errors_occurred = False
            else:
                connection.close()
