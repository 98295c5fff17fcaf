"""Finds the database connections that an ASGI request's coroutines share with other requests, without importing Django.

A coroutine inherits the connection objects of the context in which it was started. With ``--workers`` or ``--reload``,
uvicorn loads Django inside its event loop, so every request inherits the same one. The tenant on such a connection may
have been selected by any request. A connection that was created after the request started belongs to that request.
"""

from __future__ import annotations

import sys
from contextvars import Context, copy_context
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from tq.attempt.django.connections import find_django_connections
from tq.util.running_task import CURRENT_CONTEXT


class _RequestStart(NamedTuple):
    variables: Context
    query_connection: Any


_STARTS: Final[WeakKeyDictionary[Any, _RequestStart]] = WeakKeyDictionary()


def note_request_start(**_signal: Any) -> None:
    """Receive Django's ``request_started``, which runs in the thread for the request's queries."""
    if (request := _current_request()) is not None:
        variables = copy_context()
        variables.run(_request_variable().set, None)  # Otherwise, the entry would keep its own key alive.
        alias = getattr(sys.modules["django.conf"].settings, "TENANT_DB_ALIAS", "default")
        _STARTS[request] = _RequestStart(variables, sys.modules["django.db"].connections[alias])


def find_shared_connections(*, if_unknown: bool) -> list[Any]:
    """Return the calling coroutine's connections that other requests may use too. There are none outside a request.

    If the project has not installed ``tq.contrib.django``, ``if_unknown`` decides whether all of them count as shared.
    """
    if (request := _current_request()) is None:
        return []
    if (start := _STARTS.get(request)) is None:
        return find_django_connections() if if_unknown else []
    return start.variables.run(find_django_connections)


def has_request_tenant(connection: Any) -> bool:
    """Return whether the current request's queries are known to use the schema that this connection has selected."""
    start = _STARTS.get(_current_request())
    own = None if start is None else start.query_connection
    return own is not None and own.alias == connection.alias and own.schema_name == connection.schema_name


def _current_request() -> Any:
    """Return the object by which asgiref identifies the current request. A worker also gives one to each attempt."""
    is_possible = "asgiref.sync" in sys.modules and CURRENT_CONTEXT.get(None) is None
    return _request_variable().get(None) if is_possible else None


def _request_variable() -> Any:
    return sys.modules["asgiref.sync"].SyncToAsync.thread_sensitive_context
