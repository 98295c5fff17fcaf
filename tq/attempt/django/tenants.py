"""Gives a step's own thread the schema that django-tenants has selected on the task's connection."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from tq.attempt.django.connections import find_django_connections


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
