"""API keys, as the state stores them. It contains only hashes of secrets.

Each key is stored in META as a CBOR array of the ``ApiKey`` fields. It has at most one timer, which fires when the key
or its previous secret expires.
"""

from typing import Any

import attrs

from tq import limits
from tq.model import cbor
from tq.statemachine.commands import Timer
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

Secret = tuple[str, bytes, int | None]
"""A secret as ``(scheme, hash, valid until)``. The time is None if the secret is valid as long as its key."""


@attrs.frozen
class ApiKey:
    """A stored API key. All times are log times.

    Attributes:
        secrets: The current secret, followed by the previous one while that is still valid.
        queues: Patterns of the queues that the key may use (``tq.auth.permissions.QueueScope``).
        ended_ms: When the key expired or was revoked, or None while it is active.
    """

    id: str
    name: str
    secrets: tuple[Secret, ...]
    permissions: tuple[str, ...]
    queues: tuple[str, ...]
    expires_in_ms: int | None
    rate: int | None
    by: str
    created_ms: int
    ended_ms: int | None = None
    is_revoked: bool = False

    @property
    def expires_ms(self) -> int | None:
        return None if self.expires_in_ms is None else self.created_ms + self.expires_in_ms

    @property
    def next_expiry_ms(self) -> int | None:
        """The next time at which the key or one of its secrets expires, or None."""
        if self.ended_ms is not None:
            return None
        times = [self.expires_ms, *(until_ms for _scheme, _hash, until_ms in self.secrets)]
        return min((at_ms for at_ms in times if at_ms is not None), default=None)

    def to_view(self) -> dict[str, Any]:
        """Return the key as clients see it, without the hashes."""
        return {
            "id": self.id,
            "name": self.name,
            "permissions": list(self.permissions),
            "queues": list(self.queues),
            "rate": self.rate,
            "by": self.by,
            "created_ms": self.created_ms,
            "expires_ms": self.expires_ms,
            "ended_ms": self.ended_ms,
            "revoked": self.is_revoked,
            "old_secret_until_ms": next((until_ms for _, _, until_ms in self.secrets if until_ms is not None), None),
        }


class Keyring:
    """An in-memory index of the stored API keys.

    Attributes:
        keys: All keys, by ID.
        active: The keys that have not expired or been revoked, by name.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self.keys: dict[str, ApiKey] = {}
        self.active: dict[str, ApiKey] = {}
        for _, raw in scan(txn, Table.META, keys.API_KEY):
            id, name, secrets, permission_names, queues, *other_fields = cbor.loads(raw)
            secrets = tuple([tuple(secret) for secret in secrets])
            self._index(ApiKey(id, name, secrets, tuple(permission_names), tuple(queues), *other_fields))

    def find(self, id_or_name: str) -> ApiKey | None:
        """Look up a key by ID or name. If the name is shared, prefer the active one, then the one that ended last."""
        match = self.keys.get(id_or_name) or self.active.get(id_or_name)
        if match is not None:
            return match
        inactive = [candidate for candidate in self.keys.values() if candidate.name == id_or_name]
        return max(inactive, key=_end_order, default=None)

    def put(self, txn: Txn, key: ApiKey) -> None:
        """Store a new or changed key, and update its timer."""
        existing = self.keys.get(key.id)
        old_timer_ms = None if existing is None else existing.next_expiry_ms
        if old_timer_ms != key.next_expiry_ms:
            if old_timer_ms is not None:
                txn.delete(Table.TIMERS, keys.timer(Timer.KEY, old_timer_ms, key.id.encode()))
            if key.next_expiry_ms is not None:
                txn.put(Table.TIMERS, keys.timer(Timer.KEY, key.next_expiry_ms, key.id.encode()), b"")
        txn.put(Table.META, keys.API_KEY + key.id.encode(), cbor.dumps(list(attrs.astuple(key, recurse=False))))
        self._index(key)

    def ensure_capacity(self, txn: Txn) -> bool:
        """Make space for one more key, evicting the oldest inactive key if needed. Return False if all are active."""
        if len(self.keys) < limits.KEYS_MAX:
            return True
        inactive = [key for key in self.keys.values() if key.ended_ms is not None]
        if not inactive:
            return False
        oldest = min(inactive, key=_end_order)
        del self.keys[oldest.id]
        txn.delete(Table.META, keys.API_KEY + oldest.id.encode())
        return True

    def delete_all(self, txn: Txn) -> None:
        """Delete all keys, so that a new cluster can start from this state without inheriting them."""
        for key in self.keys.values():
            txn.delete(Table.META, keys.API_KEY + key.id.encode())
            if key.next_expiry_ms is not None:
                txn.delete(Table.TIMERS, keys.timer(Timer.KEY, key.next_expiry_ms, key.id.encode()))
        self.keys.clear()
        self.active.clear()

    def _index(self, key: ApiKey) -> None:
        """Update the in-memory maps. An inactive key must not evict a newer active key that has the same name."""
        self.keys[key.id] = key
        if key.ended_ms is None:
            self.active[key.name] = key
        elif self.active.get(key.name, key).id == key.id:
            self.active.pop(key.name, None)


def _end_order(key: ApiKey) -> tuple[int, str]:
    return key.ended_ms or 0, key.id
