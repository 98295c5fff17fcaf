"""Warns if a step's own thread leaves the schema that django-tenants has selected on the task's connection.

A step usually selects its tenant in a ``with`` block, possibly after looking it up in the public schema. The schemas
are therefore compared at each of the step's queries, and one query outside the default schema prevents the warning.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from tq.app.django.connections import find_django_connections
from tq.util.warn_once import OnceLogger

_LEFT_SCHEMAS: Final = OnceLogger()


def public_schema() -> str:
    return getattr(sys.modules["django.conf"].settings, "PUBLIC_SCHEMA_NAME", "public")


def with_schema_check(function: Callable[[], Any], step_name: str) -> Callable[[], Any]:
    """Wrap a step's function for another thread, so that it warns if it uses no tenant although this thread has one."""
    schemas = {item.alias: item.schema_name for item in find_django_connections() if getattr(item, "schema_name", None)}
    if not schemas:
        return function

    def call() -> Any:
        with ExitStack() as stack:
            for alias, schema in schemas.items():
                stack.enter_context(_watching(sys.modules["django.db"].connections[alias], schema, step_name))
            return function()

    return call


@contextmanager
def _watching(connection: Any, task_schema: str, step_name: str) -> Iterator[None]:
    default_schema = _schema_of(connection)
    used_schemas: set[str] = set()

    def note_schema(execute: Callable[..., Any], *arguments: Any) -> Any:
        used_schemas.add(_schema_of(connection))
        return execute(*arguments)

    try:
        with connection.execute_wrapper(note_schema):
            yield
    finally:
        if used_schemas == {default_schema} and task_schema != default_schema:
            _LEFT_SCHEMAS.warn(
                step_name,
                "tq: step %s ran its queries in the schema %r, although its task has selected %r. A step with a "
                "`timeout` has its own database connection. Select the tenant inside the step, for example with "
                "`schema_context(...)`.",
                step_name,
                default_schema,
                task_schema,
            )


def _schema_of(connection: Any) -> str:
    return getattr(connection, "schema_name", "public")
