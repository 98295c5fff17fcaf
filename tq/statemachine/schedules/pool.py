"""The stored *pools*: the sets of workers with a manifest that have the same app, types, queues and schedule names.

| Key in KEYS | Value                           |
|-------------|---------------------------------|
| pool's ID   | CBOR array of ``Pool``'s fields |
| session     | its pool's ID                   |
| session     | its app's name                  |
"""

from collections.abc import Iterator

import attrs

from tq.model import cbor
from tq.model.enums import FEATURES
from tq.statemachine.schedules import crons
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


@attrs.define
class Pool:
    """A connected pool, or a *dormant* one, which has no workers.

    Attributes:
        schedules: The IDs of the schedules that its replacement would retire.
        since_ms, neighbours: Only ``pools_format_14.py`` reads these.
        app: The name that its workers have stated. It is stored only if it is set.
    """

    id: bytes
    types: list[str]
    queues: list[str]
    schedules: list[bytes]
    since_ms: int = 0
    session_count: int = 0
    neighbours: list[bytes] = attrs.Factory(list)
    app: str = ""

    def save(self, txn: Txn) -> None:
        """Store the pool, or delete it if it is dormant and has no schedule left."""
        if self.session_count or self.schedules:
            fields = list(attrs.astuple(self, recurse=False))
            txn.put(Table.KEYS, keys.pool(self.id), cbor.dumps(fields if self.app else fields[:-1]))
        else:
            txn.delete(Table.KEYS, keys.pool(self.id))

    def is_same_app(self, other: Pool) -> bool:
        """Return whether two pools have one name and a common task. Many unrelated modules are called ``tasks``.

        A pool from before log format 15 has no name. It fits every name, so that the next deploy retires its schedules.
        Its types can include a feature (``Session.task_types``).
        """
        has_name = self.app == other.app or not (self.app and other.app)
        return has_name and bool(set(self.types).intersection(other.types) - FEATURES)

    def list_schedules(self, txn: ReadTxn) -> Iterator[crons.Schedule]:
        return filter(None, (crons.find_by_id(txn, id) for id in self.schedules))


def read_pool(txn: ReadTxn, id: bytes) -> Pool | None:
    raw = txn.get(Table.KEYS, keys.pool(id))
    return None if raw is None else Pool(*cbor.loads(raw))


def read_pools(txn: ReadTxn) -> list[Pool]:
    return [Pool(*cbor.loads(raw)) for _key, raw in scan(txn, Table.KEYS, keys.pool())]


def find_app(txn: ReadTxn, schedule_id: bytes) -> str | None:
    """Return the name of the app whose deploy would retire a schedule, or None if there is none."""
    rows = [raw for _key, raw in scan(txn, Table.KEYS, keys.pool()) if schedule_id in raw]
    pools = [pool for raw in rows if schedule_id in (pool := Pool(*cbor.loads(raw))).schedules]
    return max(pools, key=lambda pool: (pool.session_count > 0, pool.app)).app if pools else None


def read_rival_pools(txn: ReadTxn, schedule_id: bytes) -> tuple[list[Pool], list[Pool]]:
    """Return the pools that have a schedule, and the other pools that have stated the name of one of those.

    Every run of a schedule calls this, so it decodes no pool of another app.
    """
    rows = [raw for _key, raw in scan(txn, Table.KEYS, keys.pool())]
    others = [raw for raw in rows if schedule_id not in raw]
    own = [Pool(*cbor.loads(raw)) for raw in rows if schedule_id in raw] if others else []
    names = tuple([cbor.dumps(pool.app) for pool in own if pool.app])  # The name is a row's last field.
    return own, [Pool(*cbor.loads(raw)) for raw in others if raw.endswith(names)]
