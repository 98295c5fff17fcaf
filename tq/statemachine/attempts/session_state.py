"""A worker session as the machine keeps it in memory: the table SESSIONS, and what is held (the table HELD)."""

from __future__ import annotations

from tq import limits
from tq.model import cbor
from tq.model.enums import FEATURES
from tq.statemachine.attempts import feature_queues
from tq.statemachine.queues.interning import Names
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


class Session:
    """``types``: with its features, see ``Feature``. ``key``: id of the key whose it is; None: nobody's. ``seq``,
    ``first`` and ``n``: the last claim that granted something, its first fence and how many; -1: none yet."""

    __slots__ = (
        "_resolved", "_resolved_at", "features", "first", "held", "id", "is_to_drain", "key", "n", "name", "queues", "seq", "tail", "types",
    )  # fmt: skip

    def __init__(self, id: bytes, name: str, types: list[str], queues: list[str], key: str | None = None) -> None:
        self.id = id
        self.name = name
        self.types = types
        self.features = FEATURES.intersection(types)
        self.queues = queues
        self.key = key
        self.tail = id + name.encode()  # as it stands in the header of a task that runs here
        self.seq = -1
        self.first = 0
        self.n = 0
        self.held = 0
        self.is_to_drain = False
        self._resolved: set[int] = set()
        self._resolved_at = 0

    def type_numbers(self, names: Names) -> set[int]:
        """The lines that it is granted from: those of its types that tasks have."""
        if self._resolved_at != names.changes:
            numbers = names.numbers
            self._resolved = feature_queues.granted(
                [numbers[name] for name in self.types if name in numbers], self.features
            )
            self._resolved_at = names.changes
        return self._resolved

    def put(self, txn: Txn) -> None:
        fields = [self.name, self.types, self.queues]
        txn.put(Table.SESSIONS, self.id, cbor.dumps(fields if self.key is None else [*fields, self.key]))

    def put_claim(self, txn: Txn) -> None:
        txn.put(
            Table.SESSIONS, self.id + keys.LAST_CLAIM_MARK, keys.LAST_CLAIM.pack(self.seq, self.first, self.n)
        )  # fmt: skip


def load_sessions(txn: ReadTxn) -> dict[bytes, Session]:
    """All open sessions, with how much each one holds."""
    sessions: dict[bytes, Session] = {}
    for key, value in scan(txn, Table.SESSIONS):
        if len(key) == 16:
            sessions[key] = Session(key, *cbor.loads(value))
        elif key.endswith(keys.DRAIN_MARK, 16):
            sessions[key[:16]].is_to_drain = True
        else:
            session = sessions[key[:16]]
            session.seq, session.first, session.n = keys.LAST_CLAIM.unpack(value)
    for key, _ in scan(txn, Table.HELD):
        sessions[key[:16]].held += 1
    return sessions


def held_by(txn: ReadTxn, session: bytes) -> list[tuple[bytes, int]]:
    """``(id, fence)`` of the tasks that it has."""
    rows = txn.scan(Table.HELD, session, keys.after(session), limits.SESSION_TASKS_MAX)
    return [(key[16:], keys.unpack_u64(fence)) for key, fence in rows]


def session_name(txn: ReadTxn, session: bytes) -> str | None:
    """Of its worker; None: it is not open."""
    raw = txn.get(Table.SESSIONS, session)
    return None if raw is None else str(cbor.loads(raw)[0])
