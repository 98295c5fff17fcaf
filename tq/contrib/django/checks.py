"""System checks of the outbox table."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from traceback import walk_stack
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.tasks import task_backends

from tq.contrib.automatic.django_tenants import public_schema
from tq.contrib.django.default_outbox import has_default_outbox
from tq.contrib.django.real_brokers import is_testing

_APP: Final = "tq.contrib.django"
_SCHEMAS_SHOWN_MAX: Final = 10
_CONSEQUENCE: Final = (
    "A tenant's tasks go to the table tq_outbox in its own schema, and never run, because the relay reads only the "
    "public schema."
)
_HINT: Final = (
    f'List "{_APP}" only in SHARED_APPS. Existing tenants keep their tables, so move their rows to the public schema '
    'and drop the tables, as the manual\'s page "Django" shows under "django-tenants". If you run a relay '
    'for each schema, add "tq.W001" to SILENCED_SYSTEM_CHECKS instead.'
)


def check_outbox_table(**_: Any) -> list[checks.CheckMessage]:
    """Report that the outbox's database has no table for it."""
    alias = _find_used_alias()
    if alias not in list(connections) or is_testing() or not may_block_command():
        return []
    try:
        if "tq_outbox" in connections[alias].introspection.table_names(include_views=True):
            return []
    except Error:  # A build may run the checks without a database.
        return []
    message = f"Database {alias!r} has no table tq_outbox, so a task cannot commit with its transaction."
    return [checks.Error(message, hint="Run `manage.py migrate`.", id="tq.E002")]


def _find_used_alias() -> Any:
    """Return the ``TQ_OUTBOX`` setting, or its default if a backend's tasks wait for commits."""
    if not has_default_outbox() or not getattr(settings, "TASKS", None):
        return getattr(settings, "TQ_OUTBOX", None)
    try:
        backends = task_backends.all()
    except ImportError, ImproperlyConfigured:  # The task framework's own check reports this.
        return None
    return DEFAULT_DB_ALIAS if any(getattr(backend, "uses_outbox", False) for backend in backends) else None


def may_block_command() -> bool:
    """Return False for a command that must work before ``migrate`` has run. Django does not name it to a check."""
    modules = [frame.f_globals.get("__name__", "") for frame, _line in walk_stack(None)]
    commands = [name.rpartition(".")[2] for name in modules if ".management.commands." in name]
    return commands[-1] in ("check", "runserver") if commands else "django.core.management.base" not in modules


def check_tenant_outboxes(databases: Collection[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Warn that tenants have their own outbox tables. It is no error, because a site may run a relay for each schema.

    Only the ``databases`` that Django passes may be queried.
    """
    alias = _find_used_alias()
    if alias is None or not (tenant_apps := list(_list_tenant_apps())):
        return []
    if any(f"{name}.".startswith(f"{_APP}.") for name in tenant_apps):
        cause = f'"{_APP}" is one of the tenant apps.'
    elif alias in list(databases or ()) and (schemas := _find_tenant_outboxes(connections[alias])):
        names = ", ".join(schemas[:_SCHEMAS_SHOWN_MAX]) + (", ..." if len(schemas) > _SCHEMAS_SHOWN_MAX else "")
        cause = f"These schemas have their own outbox: {names}."
    else:
        return []
    return [checks.Warning(f"{cause} {_CONSEQUENCE}", hint=_HINT, id="tq.W001")]


def _list_tenant_apps() -> Iterator[str]:
    """Yield the apps that django-tenants installs in the schemas of tenants."""
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        for name, tenant_type in getattr(settings, "TENANT_TYPES", {}).items():
            if name != public_schema():
                yield from tenant_type.get("APPS", ())
    else:
        yield from getattr(settings, "TENANT_APPS", ())


def _find_tenant_outboxes(connection: Any) -> list[str]:
    if connection.vendor != "postgresql":
        return []
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT schemaname FROM pg_tables WHERE tablename = 'tq_outbox' AND schemaname <> %s ORDER BY 1",
            [public_schema()],
        )
        return [schema for (schema,) in cursor.fetchall()]
