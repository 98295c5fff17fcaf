"""The reference model for the key-value store: one dict of values, and one of the members that were counted."""

from typing import Any

from tq.statemachine import key_values
from tq.statemachine.commands import KeyValueAction
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn
lazy from tests.simulation.statemachine.model import Model


class KeyValues:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.entries: dict[str, tuple[int, int, Any]] = {}  # Key -> (expiry time, index, value or count)
        self.ranks: dict[str, int] = {}
        self.places: dict[tuple[str, str], tuple[int, int]] = {}  # (key, member) -> (expiry time, position)

    def update(self, what: int, key: str, body: Any, ttl: int, rank: int | None = None) -> int:
        end, index = self.model.time + ttl, self.model.index
        existing = self.entries.get(key)
        if what == KeyValueAction.SET:
            if existing and rank is not None and self.ranks.get(key, 0) > rank:
                return 2
            self.entries[key] = (end, index, body)
            self.ranks[key] = rank or 0
        elif what == KeyValueAction.REMOVE:
            self.entries.pop(key, None)
        elif what == KeyValueAction.RENEW and existing:
            self.entries[key] = (end, index, existing[2])
        elif what == KeyValueAction.COUNT:
            if (key, body) in self.places:
                return self.places[key, body][1] if existing else 0
            place = 1 + (existing[2] if existing and isinstance(existing[2], int) else 0)
            self.entries[key] = (end, index, place)
            self.ranks[key] = 0
            self.places[key, body] = (end, place)
            return place
        return 1 if existing else 0

    def expire(self, limit: int) -> int:
        """Remove up to ``limit`` expired entries. Ties are broken in the state machine's order."""
        due = sorted(
            [(row[0], key) for key, row in self.entries.items()] + [(row[0], key) for key, row in self.places.items()],
            key=lambda row: (row[0], _name(row[1])),
        )
        due = [key for end, key in due if end <= self.model.time][:limit]
        for key in due:
            (self.entries if isinstance(key, str) else self.places).pop(key)  # type: ignore[attr-defined]
        return len(due)


def _name(key: str | tuple[str, str]) -> bytes:
    return b"".join(map(keys.hash_key, [key] if isinstance(key, str) else key))


def check(txn: ReadTxn, model: Model) -> None:
    """Check that the state machine has the same entries, each with an expiry time."""
    expected = {
        key: (row[1], row[2] if isinstance(row[2], bytes) else b"%d" % row[2])
        for key, row in model.key_values.entries.items()
    }
    assert {key: key_values.read(txn, key) for key in expected} == expected
    count = len(expected) + len(model.key_values.places)
    for prefix in (keys.KEY_VALUES, keys.KEY_VALUE_EXPIRIES):
        assert len(txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), count + 1)) == count
