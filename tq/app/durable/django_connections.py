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
