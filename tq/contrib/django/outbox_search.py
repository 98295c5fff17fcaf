"""Searches a Django project's outbox for the tasks that a caller wants to cancel."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import nullcontext, suppress
from typing import Any, Final

from django.db import Error, transaction

from tq.client.operations.outbox import read_row
from tq.client.operations.outbox_search import Target
from tq.contrib.django.async_transactions import call_with_connection
from tq.contrib.django.default_outbox import get_relayed_alias

_PAGE_ROWS: Final = 200


def find_in_outbox(targets: Collection[Target]) -> set[Target] | None:
    """Return those of the IDs and unique keys that unsent rows have, or None if the project has no outbox."""
    if (alias := get_relayed_alias()) is None:
        return None

    def search(connection: Any) -> set[Target]:
        # A failed query must not break the caller's transaction.
        with transaction.atomic(using=alias) if connection.in_atomic_block else nullcontext():
            return set(targets).intersection(_list_targets(connection))

    with suppress(Error):  # The brokers' answer stands, as it does for an outbox that tq cannot see.
        return call_with_connection(alias, search)
    return None


def _list_targets(connection: Any) -> Iterator[Target]:
    after = 0
    while True:
        with connection.cursor() as cursor:
            query = f"SELECT seq, data FROM tq_outbox WHERE error IS NULL AND seq > %s ORDER BY seq LIMIT {_PAGE_ROWS}"
            cursor.execute(query, [after])
            rows = cursor.fetchall()
        for _seq, data in rows:
            specs, group_ids = read_row(bytes(data))
            yield from group_ids
            yield from (spec.id for spec in specs)
            yield from (spec.unique[0] for spec in specs if spec.unique)
        if len(rows) < _PAGE_ROWS:
            return
        after = rows[-1][0]
