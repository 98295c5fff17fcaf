"""Gives client middleware the Django state of a coroutine that submits a task, without importing Django.

django-tenants keeps the tenant on a database connection, and up to three connections take part in such a submission:
that of the coroutine, that of the thread for its queries, and that of the thread that sends the request. The tenant is
copied to whichever connection ``before_submit`` sees. Moving the hook to another thread instead would forbid its
queries or separate it from ``around`` and ``after_submit``.

This code is frozen, because it cannot find the tenant in every case. The manual teaches a context variable instead.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from tq.attempt.django.shared_connections import find_shared_connections, has_request_tenant
from tq.attempt.django.tenants import find_tenants, public_schema
from tq.client.hook_scope import use_hook_scope
from tq.util.event_loop import current_loop_library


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
