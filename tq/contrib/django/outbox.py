"""The outbox of a Django project: with ``TQ_OUTBOX = "default"`` in its settings, what is submitted or enqueued in a
transaction of that database is a row of it. Outside of a transaction it goes to a broker as always."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

import attrs
from django.conf import settings
from django.db import connections

from tq.client.kept import ALWAYS, Kept, Outbox
from tq.contrib.outbox.relay import RUNNING
from tq.contrib.outbox.writing import TableOutbox


def alias_here() -> str | None:
    """The database with the outbox."""
    alias: str | None = getattr(settings, "TQ_OUTBOX", None)
    return alias


def wake() -> None:
    for one in list(RUNNING):
        one.wake()


@attrs.frozen
class TransactionOutbox:
    """Wakes the relays of this process at the commit."""

    _connection: Any

    def write(self, kept: list[Kept]) -> Awaitable[None] | None:
        if RUNNING:
            self._connection.on_commit(wake)
        return TableOutbox.of(self._connection).write(kept)


def outbox_of_transaction() -> Outbox | None:
    alias = alias_here()
    if alias is None or not connections[alias].in_atomic_block:
        return None
    return TransactionOutbox(connections[alias])


def switch_on() -> None:
    if outbox_of_transaction not in ALWAYS:
        ALWAYS.append(outbox_of_transaction)
