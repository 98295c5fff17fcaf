"""System checks for django-tenants. They are warnings, because a site may run a relay for each schema."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.db import connections

from tq.app.django.tenants import public_schema

_APP: Final = "tq.contrib.django"
_SCHEMAS_SHOWN_MAX: Final = 10
_CONSEQUENCE: Final = (
    "A tenant's tasks go to the table tq_outbox in its own schema, and never run, because the relay reads only the "
    "public schema."
)
_HINT: Final = (
    f'List "{_APP}" only in SHARED_APPS. Existing tenants keep their tables, so move their rows to the public schema '
    'and drop the tables, as the manual\'s page "Django reference" shows under "django-tenants". If you run a relay '
    'for each schema, add "tq.W001" to SILENCED_SYSTEM_CHECKS instead.'
)


def check_tenant_outboxes(databases: Collection[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Report that tenants have their own outbox tables. Only the ``databases`` that Django passes may be queried."""
    alias = getattr(settings, "TQ_OUTBOX", None)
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
