"""The declared completion hooks, cached in memory. A *route* is a watched task type in one queue.

KEYS has one row for each watched type: CBOR ``[type, [[queue, [version, ...]], ...]]``. A route's versions are listed
in the order of their first declaration, and the last one applies. A version without sessions exists only as the sole
version of a route that no open session declares.

A type whose hook was renamed has a second row, with the hook's latest names. A call keeps the name under which it was
submitted. Once no session declares that name, it is *orphaned*, and workers receive its calls under their own name.
"""

from collections.abc import Iterable
from typing import Final

import attrs

from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import PermissionDenied
from tq.model import cbor
from tq.model.hooks import HookDeclaration, HookView
from tq.model.task_spec import parse
from tq.statemachine.manifests.manifest_index import Version as AppVersion
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_NAMES_MAX: Final = 16  # Per watched type.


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
        orphaned: The orphaned names by watched type. A change replaces the dictionary, so the leader can detect it.
        unsaved: The types that the current log entry has changed. A fleet's sessions all change the same rows.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self.by_type: dict[str, dict[str, list[Version]]] = {}
        for _key, raw in scan(txn, Table.KEYS, keys.HOOKS):
            type_, routes = cbor.loads(raw)
            self.by_type[type_] = {queue: [Version(*row) for row in rows] for queue, rows in routes}
        self.orphaned: dict[str, list[str]] = {}
        self.unsaved: set[str] = set()
        self._names: dict[str, list[str]] = dict(cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.FORMER_HOOKS))
        for type_ in self._names:
            self._find_orphaned(type_)

    @property
    def route_count(self) -> int:
        return sum(map(len, self.by_type.values()))

    def count_new_routes(self, hook: HookDeclaration) -> int:
        return len(set(hook.queues).difference(self.by_type.get(hook.type, ())))

    def aliases(self, app: AppVersion | None) -> dict[str, str]:
        """Return the orphaned names whose calls a version of an app takes, each with its own name for the hook."""
        if app is None:
            return {}
        watched = sorted(self.orphaned.keys() & app.hooks.keys())
        return {name: app.hooks[type_] for type_ in watched for name in self.orphaned[type_] if name not in app.tasks}

    def note_name(self, txn: Txn, hook: HookDeclaration) -> None:
        """Record the names of a hook that is about to be declared, if it has or had another one."""
        routes, known = self.by_type.get(hook.type, {}), self._names.get(hook.type, [])
        templates = {version.template for queue in hook.queues for version in routes.get(queue, ())} | {hook.template}
        current = sorted({parse(template).type for template in templates})
        names = [*[name for name in known if name not in current], *current][-_NAMES_MAX:]
        if len(names) > 1 and names != known and (known or len(self._names) < limits.HOOKS_MAX):
            self._names[hook.type] = names
            txn.put(Table.KEYS, keys.former_hooks(hook.type), cbor.dumps([hook.type, names]))

    def _find_orphaned(self, type_: str) -> None:
        routes = self.by_type.get(type_, {}).values()
        templates = {version.template for versions in routes for version in versions if version.sessions}
        declared = {parse(template).type for template in templates}
        names = sorted(name for name in self._names[type_] if name not in declared)
        if names != self.orphaned.get(type_):
            self.orphaned = {**self.orphaned, type_: names}

    def is_hidden(self, type_: str, queue: str, scope: QueueScope) -> bool:
        """Return whether a route has a hook whose own queue is outside ``scope``."""
        versions = self.by_type.get(type_, {}).get(queue)
        return versions is not None and not scope.is_unrestricted and parse(versions[-1].template).queue not in scope

    def check_visible(self, hooks: Iterable[HookDeclaration], scope: QueueScope) -> None:
        """Raise ``PermissionDenied`` if these declarations would replace a hidden hook."""
        if scope.is_unrestricted:
            return
        for hook in hooks:
            for queue in hook.queues:
                if self.is_hidden(hook.type, queue, scope):
                    raise PermissionDenied(
                        f"cannot declare a hook for task type {hook.type!r} in queue {queue!r}: "
                        "it has a hook that this API key may not see. Use a key that allows that hook's queue, "
                        "or have an operator run `tq hooks remove`"
                    )

    def find_template(self, type_: str, queue: str, state: str) -> bytes | None:
        """Return the encoded hook for a task that finishes in ``state``, or None if it has none."""
        if type_ not in self.by_type or queue not in self.by_type[type_]:
            return None
        newest = self.by_type[type_][queue][-1]
        return newest.template if state in newest.states else None

    def mark_changed(self, type_: str) -> None:
        """Note a change to a type's routes for ``flush``, and forget the type if it has none left."""
        self.unsaved.add(type_)
        if not self.by_type[type_]:
            del self.by_type[type_]
        if type_ in self._names:
            self._find_orphaned(type_)

    def flush(self, txn: Txn) -> None:
        """Store the routes of the changed types."""
        for type_ in sorted(self.unsaved):
            if type_ in self.by_type:
                txn.put(Table.KEYS, keys.hooks_of(type_), _encode_row(type_, self.by_type[type_]))
            else:
                txn.delete(Table.KEYS, keys.hooks_of(type_))
        self.unsaved.clear()

    def views(self, type_: str) -> list[HookView]:
        """Describe the hooks that apply to a task type, sorted by queue."""
        views: list[HookView] = []
        for queue, versions in sorted(self.by_type.get(type_, {}).items()):
            newest = versions[-1]
            task = parse(newest.template)
            views.append(
                HookView(
                    type=type_,
                    queue=queue,
                    hook=task.type,
                    hook_queue=task.queue,
                    states=newest.states,
                    workers=newest.sessions,
                )
            )
        return views


def _encode_row(type_: str, routes: dict[str, list[Version]]) -> bytes:
    """Encode a type's row. Most of its routes have equal versions, which are encoded only once."""
    pair = cbor.array_header(2)
    parts, previous, encoded = [pair, cbor.dumps(type_), cbor.array_header(len(routes))], None, b""
    for queue, versions in routes.items():
        if versions != previous:
            previous = versions
            encoded = cbor.dumps([[item.states, item.template, item.position, item.sessions] for item in versions])
        parts += (pair, cbor.dumps(queue), encoded)
    return b"".join(parts)
