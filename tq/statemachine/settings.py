"""Cluster-wide settings that affect the state.

A node with a different value would compute a different state, so these settings are replicated through the log and
stored. A node's own configuration matters only while it is the leader, which proposes it as ``SettingsSet``.
"""

from typing import Final

import attrs

from tq import limits
from tq.model import cbor
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

CRASHES_MAX_LIMIT: Final = 0xFFFF  # The largest crash count that a task header can hold.


@attrs.frozen
class Settings:
    """The cluster-wide settings. Here, *finished* means completed, cancelled, expired or skipped, but not dead."""

    def __attrs_post_init__(self) -> None:
        if not 1 <= self.crashes_max <= CRASHES_MAX_LIMIT:
            raise AssertionError(f"crashes_max is {self.crashes_max}: must be between 1 and {CRASHES_MAX_LIMIT}")

    lease_ms: int = limits.LEASE_MS_DEFAULT
    crashes_max: int = limits.CRASHES_MAX_DEFAULT
    finished_keep_ms: int = limits.FINISHED_KEEP_MS_DEFAULT
    finished_keep_tasks: int = limits.FINISHED_KEEP_TASKS_DEFAULT
    dead_keep_ms: int = limits.DEAD_KEEP_MS_DEFAULT
    tombstone_keep_ms: int = limits.TOMBSTONE_KEEP_MS_DEFAULT
    finished_keep_bytes: int = 0  # 0 means no limit. ``FinishedBytesSet`` changes it.


def load(txn: ReadTxn) -> Settings | None:
    """Return the settings that the log last set, or None if it never did."""
    raw = txn.get(Table.META, keys.SETTINGS)
    return None if raw is None else Settings(*cbor.loads(raw))


def save(txn: Txn, settings: Settings) -> None:
    """Store the settings. Without a size limit, the row has the bytes that older releases wrote."""
    fields = list(attrs.astuple(settings))
    txn.put(Table.META, keys.SETTINGS, cbor.dumps(fields if settings.finished_keep_bytes else fields[:-1]))
