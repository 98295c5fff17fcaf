"""Tests for the state digest."""

from tq.store.digest import is_replicated_row, state_digest
from tq.store.memory import MemoryStore
from tq.store.store import APPLIED_INDEX, STORE_FORMAT_KEY
from tq.store.tables import Table


def test_digest_ignores_node_local_data() -> None:
    assert not is_replicated_row(Table.META, APPLIED_INDEX)
    assert not is_replicated_row(Table.META, STORE_FORMAT_KEY)
    assert is_replicated_row(Table.META, b"machine.cluster")
    assert is_replicated_row(Table.TASKS, APPLIED_INDEX)


def test_digest_depends_on_table() -> None:
    """Rows in different tables differ even if their concatenated keys and values are equal."""
    seen = set()
    for rows in (
        [(Table.TASKS, b"a", b"b"), (Table.SPECS, b"c", b"d")],
        [(Table.TASKS, b"a", b"b"), (Table.TASKS, b"c", b"d")],
        [(Table.TASKS, b"ab", b""), (Table.SPECS, b"c", b"d")],
        [(Table.TASKS, b"a", b"bc"), (Table.SPECS, b"d", b"")],
        [(Table.SPECS, b"a", b"b"), (Table.SPECS, b"c", b"d")],
    ):
        store = MemoryStore()
        for row in rows:
            store.txn.put(*row)
        seen.add(state_digest(store.txn))
    assert len(seen) == 5
