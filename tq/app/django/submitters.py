"""Gives client middleware the Django state of a coroutine that submits a task, without importing Django.

django-tenants keeps the tenant on a database connection, and up to three connections take part in such a submission:
that of the coroutine, that of the thread for its queries, and that of the thread that sends the request. The tenant is
copied to whichever connection ``before_submit`` sees. Moving the hook to another thread instead would forbid its
queries or separate it from ``around`` and ``after_submit``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from tq.app.django.connections import find_django_connections
from tq.app.django.tenants import public_schema
from tq.client.hook_scope import use_hook_scope
from tq.util.event_loop import current_loop_library


async def capture_tenant(*, asks_query_thread: bool) -> AbstractContextManager[None]:
    """Return a block in which ``before_submit`` sees the coroutine's tenant, or else the tenant of its queries."""
    if "django_tenants" not in sys.modules:
        return nullcontext()
    tenants = _find_tenants()
    if not tenants and asks_query_thread and _can_reach_query_thread():
        tenants = await sys.modules["asgiref.sync"].sync_to_async(_find_tenants)()
    return use_hook_scope(partial(_selecting, tenants)) if tenants else nullcontext()


def _find_tenants() -> dict[str, tuple[Any, bool]]:
    """Return the arguments of ``set_tenant`` for each of the caller's connections that has selected a tenant."""
    return {
        connection.alias: (connection.tenant, connection.include_public_schema)
        for connection in find_django_connections()
        if hasattr(connection, "set_tenant") and connection.schema_name != public_schema()
    }


def _can_reach_query_thread() -> bool:
    asgiref = sys.modules.get("asgiref.sync")
    if asgiref is None or current_loop_library() != "asyncio":
        return False
    # asgiref marks its threads. If one of them runs this loop, as with `asyncio.run`, it would wait for itself.
    return not hasattr(getattr(asgiref.SyncToAsync, "threadlocal", None), "main_event_loop")


@contextmanager
def _selecting(tenants: Mapping[str, tuple[Any, bool]]) -> Iterator[None]:
    with ExitStack() as stack:
        for alias, (tenant, includes_public) in tenants.items():
            connection = sys.modules["django.db"].connections[alias]
            if connection.tenant is not tenant:
                stack.callback(connection.set_tenant, connection.tenant, connection.include_public_schema)
                connection.set_tenant(tenant, includes_public)
        yield
