"""``Version``, a stored manifest together with the sessions that declare it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from tq.auth.permissions import QueueScope
from tq.model import cbor
from tq.model.declared_options import DeclaredOptions
from tq.model.manifest import TaskDeclaration
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


class Version:
    """One version of an app. It is *dormant* while no session declares it.

    ``content`` is the CBOR array ``[queue patterns, tasks, limits]``. Invalid options in it raise a ``TqError``.

    Attributes:
        content: The decoded array.
        scope: The queues that its workers' API keys allow. The version has no effect on others.
        declared: All of its task types.
        home: The queues that it declares and that its ended sessions have served. It is empty before log format 8.
        tasks: The task types that no other version has superseded.
        limits: The ``once`` flag of each limit that it keeps from being retired.
        position: The log position at which its first session declared it, or at which it became dormant.
        queues: The number of its sessions that serve each queue.
        rekeyed_ms: By task type and limit, the end of the last deploy that added or removed the limit's key.
    """

    def __init__(self, digest: bytes, content: bytes) -> None:
        self.content = patterns, rows, limits = cbor.loads(content)
        self.digest = digest
        self.size = len(content)
        self.scope = QueueScope(tuple(patterns))
        self.declared = {task.type: task for task in map(TaskDeclaration._make, rows)}
        self.declared_queues = {task.queue for task in self.declared.values()}
        self.home: set[str] = set()
        self.tasks = dict(self.declared)
        self.limits: dict[str, bool] = dict(limits)
        self.options = {
            type_: DeclaredOptions(task.options, task.computed)
            for type_, task in self.tasks.items()
            if task.options is not None
        }
        self.hooks = {task.watched: type_ for type_, task in self.tasks.items() if task.watched is not None}
        self.position = b""
        self.queues: Counter[str] = Counter()
        self.rekeyed_ms: dict[tuple[str, str], int] = {}

    @property
    def is_connected(self) -> bool:
        return bool(self.queues)

    def supersedes(self, old: Version, type_: str) -> bool:
        """Return whether this connected version takes over a task type that both versions have."""
        queue = old.declared[type_].queue
        return (queue == self.tasks[type_].queue or queue in self.queues) and self.may_replace(old, queue)

    def yields_to(self, queues: Iterable[str]) -> bool:
        """Return whether code that serves these queues may remove this version's limits and schedules."""
        return not self.home or not self.home.isdisjoint(queues)

    def limits_left_by(self, new: Version) -> dict[str, bool]:
        """Return the limits that this dormant version keeps in force although ``new`` is connected."""
        if not any(new.supersedes(self, type_) for type_ in self.declared.keys() & new.tasks.keys()):
            return self.limits
        if self.yields_to(new.queues):
            return {}
        queues: dict[str, set[str]] = {}
        for task in self.declared.values():
            for name in (*task.shared, *task.keyed):
                queues.setdefault(name, set()).add(task.queue)
        # A limit that no decorator lists belongs to steps or single calls, which can be in any queue.
        return {name: once for name, once in self.limits.items() if self.home & queues.get(name, self.home)}

    def may_replace(self, old: Version, queue: str) -> bool:
        """Return whether this version's API keys allow it to end what ``old`` declares for a queue."""
        if self.scope.is_unrestricted or self.scope == old.scope:
            return True
        return not self.scope.find_hidden([queue, *old.limits])

    def load_state(self, raw: bytes) -> None:
        self.position, types, has_limits, rekeyed, *later = cbor.loads(raw)
        home, limit_names = later or ((), self.limits if has_limits else ())
        self.home = set(home)
        self.tasks = {type_: self.tasks[type_] for type_ in types}
        self.limits = {name: self.limits[name] for name in limit_names}
        self.rekeyed_ms = {(type_, limit): time_ms for type_, limit, time_ms in rekeyed}

    def save_state(self, txn: Txn) -> None:
        rekeyed = sorted([*key, time_ms] for key, time_ms in self.rekeyed_ms.items())
        row = [self.position, list(self.tasks), bool(self.limits), rekeyed]
        if self.home:
            row += [sorted(self.home), list(self.limits)]
        txn.put(Table.KEYS, keys.manifest_state(self.digest), cbor.dumps(row))
