"""Carries the schema that django-tenants has selected into the thread of a step, and into client middleware.

django-tenants keeps the tenant on a database connection, and up to three connections take part in such a submission:
that of the coroutine, that of the thread for its queries, and that of the thread that sends the request. The tenant is
copied to whichever connection ``before_submit`` sees. Moving the hook to another thread instead would forbid its
queries or separate it from ``around`` and ``after_submit``.

This code is frozen, because it cannot find the tenant in every case. The manual teaches a context variable instead.

A coroutine inherits the connection objects of the context in which it was started. With ``--workers`` or ``--reload``,
uvicorn loads Django inside its event loop, so every request inherits the same one. The tenant on such a connection may
have been selected by any request. A connection that was created after the request started belongs to that request.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from tq.client.hook_scope import use_hook_scope
from tq.contrib.automatic.django_connections import find_django_connections
from tq.util.event_loop import current_loop_library
from tq.util.running_task import CURRENT_CONTEXT


def public_schema() -> str:
    return getattr(sys.modules["django.conf"].settings, "PUBLIC_SCHEMA_NAME", "public")


def find_tenants() -> dict[str, tuple[Any, bool]]:
    """Return the arguments of ``set_tenant`` for each of the caller's connections that has selected a tenant."""
    return {
        connection.alias: (connection.tenant, connection.include_public_schema)
        for connection in find_django_connections()
        if hasattr(connection, "set_tenant") and connection.schema_name != public_schema()
    }


def with_tenants(function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a function for a new thread, so that its connections have this thread's tenants."""
    tenants = find_tenants()

    def call() -> Any:
        for alias, (tenant, includes_public) in tenants.items():
            sys.modules["django.db"].connections[alias].set_tenant(tenant, includes_public)
        return function()

    return call


# ---- Connections that ASGI requests share ----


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


# ---- Coroutines that submit tasks ----


async def capture_tenant(*, asks_query_thread: bool) -> AbstractContextManager[None]:
    """Return a block in which ``before_submit`` sees the coroutine's own tenant, or else the tenant of its queries."""
    if "django_tenants" not in sys.modules:
        return nullcontext()
    tenants, can_ask = find_tenants(), _can_reach_query_thread()
    shared = [each for each in find_shared_connections(if_unknown=can_ask) if hasattr(each, "set_tenant")]
    # Other requests may share the coroutine's connection, so its tenant may not be this request's.
    is_doubtful = any(each.alias in tenants and not has_request_tenant(each) for each in shared)
    if is_doubtful or (not tenants and asks_query_thread and can_ask):
        tenants = await sys.modules["asgiref.sync"].sync_to_async(find_tenants)()
    return use_hook_scope(partial(_selecting, tenants, shared)) if tenants or shared else nullcontext()


def _can_reach_query_thread() -> bool:
    asgiref = sys.modules.get("asgiref.sync")
    if asgiref is None or current_loop_library() != "asyncio":
        return False
    # asgiref marks its threads. If one of them runs this loop, as with `asyncio.run`, it would wait for itself.
    return not hasattr(getattr(asgiref.SyncToAsync, "threadlocal", None), "main_event_loop")


@contextmanager
def _selecting(tenants: Mapping[str, tuple[Any, bool]], shared: Iterable[Any]) -> Iterator[None]:
    connections = sys.modules["django.db"].connections
    with ExitStack() as stack:
        for connection in shared:  # The hook sees these if it runs in the coroutine.
            if connection.schema_name != public_schema() and connections[connection.alias] is connection:
                stack.callback(connection.set_tenant, connection.tenant, connection.include_public_schema)
                connection.set_schema_to_public()
        for alias, (tenant, includes_public) in tenants.items():
            connection = connections[alias]
            if connection.tenant is not tenant:
                stack.callback(connection.set_tenant, connection.tenant, connection.include_public_schema)
                connection.set_tenant(tenant, includes_public)
        yield
