"""The declared completion hooks, cached in memory. A *route* is a watched task type in one queue.

KEYS has one row for each watched type: CBOR ``[type, [[queue, [version, ...]], ...]]``. A route's versions are listed
in the order of their first declaration, and the last one applies. A version without sessions exists only as the sole
version of a route that no open session declares.
"""

from __future__ import annotations

import attrs

from tq.model import cbor
from tq.model.hooks import HookView
from tq.model.task_spec import parse
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


@attrs.define
class Version:
    """One definition of a route's hook.

    Attributes:
        position: The log position of its first declaration. It tells the version from an equal one that was removed.
        sessions: The number of open sessions that declare it.
    """

    states: list[str]
    template: bytes
    position: bytes
    sessions: int = 0


class HookIndex:
    """The versions of all routes.

    Attributes:
        by_type: The versions by task type and queue name. It is empty in a cluster without hooks.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self.by_type: dict[str, dict[str, list[Version]]] = {}
        for _key, raw in scan(txn, Table.KEYS, keys.HOOKS):
            type_, routes = cbor.loads(raw)
            self.by_type[type_] = {queue: [Version(*row) for row in rows] for queue, rows in routes}

    def find_template(self, type_: str, queue: str, state: str) -> bytes | None:
        """Return the encoded hook for a task that finishes in ``state``, or None if it has none."""
        if type_ not in self.by_type or queue not in self.by_type[type_]:
            return None
        newest = self.by_type[type_][queue][-1]
        return newest.template if state in newest.states else None

    def save(self, txn: Txn, type_: str) -> None:
        """Store a type's routes after a change, or forget the type if it has none left."""
        routes = self.by_type[type_]
        if routes:
            rows = [
                [queue, [[item.states, item.template, item.position, item.sessions] for item in versions]]
                for queue, versions in routes.items()
            ]
            txn.put(Table.KEYS, keys.hooks_of(type_), cbor.dumps([type_, rows]))
        else:
            del self.by_type[type_]
            txn.delete(Table.KEYS, keys.hooks_of(type_))

    def views(self, type_: str) -> list[HookView]:
        """Describe the hooks that apply to a task type, sorted by queue."""
        views: list[HookView] = []
        for queue, versions in sorted(self.by_type.get(type_, {}).items()):
            newest = versions[-1]
            task = parse(newest.template)
            views.append(
                HookView(type=type_, queue=queue, hook=task.type, hook_queue=task.queue, states=newest.states, workers=newest.sessions)
            )  # fmt: skip
        return views
