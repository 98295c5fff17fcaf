"""The stored definition of a named limit: the values that workers declare, and an operator's override.

Among the values that open sessions declare, the one whose first declaration is the most recent applies, as for
schedules (``schedules/app_declared.py``). When no session declares the limit any more, its last value stays in effect,
unless a deploy has removed the limit from the code. It is then *retired*: it keeps its usage for a rollback, but it
blocks and charges only where an operator has set an override.
"""

from functools import lru_cache
from hashlib import blake2b
from typing import Final

import attrs

from tq.model import cbor
from tq.model.named_limits import LimitKind, LimitValue, load_value
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

NAMED_MARK: Final = 0xFF
"""The first byte of a named limit's ID. The ID of a rate key or concurrency key starts with a queue number instead."""
_NO_KEY: Final = bytes(8)
_FORMER_RATES_MAX: Final = 16


@attrs.define(eq=False)
class Definition:
    """The kind and the values of one named limit.

    Attributes:
        declared: The value from the workers' code that applies, or None if no worker has declared one.
        override: The value that an operator has set.
        versions: The number of sessions that declare each value, in the order of their first declaration.
        former_rates: The latest replaced values of a rate with the times at which they ended, oldest first. A change
            reaches the keys in slices, and each key must first pay off its debt at the rates that applied until then.
        is_removed: Whether the last manifest that declared the limit has been superseded.
        kind_changed_ms: When the limit replaced a retired one of another kind, whose usage does not count.
        is_offered: Whether only submitters have declared the limit. A worker's declaration then replaces it.
        removed_ms: When ``is_removed`` was last set, or 0 if that was before log format 8.
    """

    name: str
    kind: str
    declared: str | None = None
    override: str | None = None
    versions: dict[str, int] = attrs.Factory(dict)
    former_rates: list[tuple[str, int]] = attrs.Factory(list)
    is_removed: bool = False
    kind_changed_ms: int = 0
    is_offered: bool = False
    removed_ms: int = 0

    @property
    def is_retired(self) -> bool:
        return self.is_removed and not self.versions and self.override is None

    @property
    def may_change_kind(self) -> bool:
        return self.is_retired or (self.is_offered and self.override is None)

    @property
    def value(self) -> LimitValue | None:
        text = self.override or self.declared
        return None if text is None else load_value(self.kind, text)

    def note_replaced(self, old_value: LimitValue | None, now_ms: int) -> None:
        """Remember that ``old_value`` applied until now, if it is a rate that has been replaced."""
        if old_value is not None and old_value.kind is LimitKind.RATE and old_value != self.value:
            self.former_rates = [*self.former_rates, (str(old_value), now_ms)][-_FORMER_RATES_MAX:]

    def save(self, txn: Txn) -> None:
        versions, former_rates = list(map(list, self.versions.items())), list(map(list, self.former_rates))
        row: list[object] = [self.name, self.kind, self.declared, self.override, versions, former_rates]
        if self.is_removed or self.kind_changed_ms or self.is_offered:
            row += [self.is_removed, self.kind_changed_ms, self.is_offered]
            if self.removed_ms:
                row.append(self.removed_ms)
        txn.put(Table.KEYS, keys.limit_definition(limit_id(self.name)), cbor.dumps(row))


def read_definitions(txn: ReadTxn) -> dict[bytes, Definition]:
    """Return all definitions by their ID."""
    definitions = {}
    for _key, raw in scan(txn, Table.KEYS, keys.limit_definition()):
        name, kind, declared, override, versions, rates, *later = cbor.loads(raw)
        former_rates = [(text, until_ms) for text, until_ms in rates]
        definitions[limit_id(name)] = Definition(name, kind, declared, override, dict(versions), former_rates, *later)
    return definitions


@lru_cache(maxsize=4_096)
def limit_id(name: str, key: str | None = None) -> bytes:
    """Return the 16-byte ID of a named limit, or of one of its keys. All IDs of a name share their first half."""
    key_hash = _NO_KEY if key is None else blake2b(key.encode(), digest_size=8).digest()
    return bytes((NAMED_MARK,)) + blake2b(name.encode(), digest_size=7).digest() + key_hash


def without_key(id: bytes) -> bytes:
    """Return the ID of the limit to which a key's ID belongs."""
    return id[keys.LIMIT_ID_NAME] + _NO_KEY
