"""Formats a task's stored values for ``tq status`` and ``tq values``."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tq.cli.console import echo_fields
from tq.cli.output import render
from tq.errors import NotFound
from tq.model.task_spec import JSON

if TYPE_CHECKING:
    from tq.client.operations.values import StoredValue
    from tq.client.sync_client import Client


def fetch_values(client: Client, id: str) -> dict[str, StoredValue]:
    """Return a task's values, or nothing for a group, or for a replaced or purged task."""
    with suppress(NotFound):
        seen = client.task_values(id)
        return dict(seen.values) if seen.id == id else {}
    return {}


def to_json(stored: StoredValue) -> Any:
    """Return the value itself if it is JSON, and otherwise its data in the form that ``render`` gives to bytes."""
    if stored.content_type == JSON:
        with suppress(ValueError, RecursionError):
            return json.loads(stored.data)
    return render.bytes_to_json(stored.data)


def print_value(name: str, stored: StoredValue, *prefix: str) -> None:
    """Print a line with a value's name and content. A string is printed without quotes."""
    value = to_json(stored)
    is_plain = isinstance(value, str) and value.isprintable()
    echo_fields(*prefix, name, value if is_plain else json.dumps(value, ensure_ascii=False))
