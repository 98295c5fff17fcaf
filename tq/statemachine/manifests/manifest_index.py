"""The stored manifests, cached in memory, and the rules for which of them applies to a task."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from tq.auth.permissions import QueueScope
from tq.errors import TqError
from tq.model import cbor
from tq.model.declared_options import DEFAULT_QUEUE, DeclaredOptions
from tq.model.manifest import TaskDeclaration
from tq.model.named_limits import LimitUse
from tq.model.task_spec import Spec, parse
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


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


class ManifestIndex:
    """The versions of all apps.

    Attributes:
        versions: The versions by digest, in order of precedence: connected before dormant, and then the newest first.
        by_type: The versions that have each task type, in the same order.
        limits: The ``once`` flag of each limit that a version declares.
        published: The task types for which a version publishes options.
        batched: The task types that a version runs in batches.
        rekeyed: The task types for which a deploy has added or removed the key of a limit.
    """

    def __init__(self, txn: ReadTxn, sessions: Mapping[bytes, Session]) -> None:
        self.versions: dict[bytes, Version] = {}
        self.by_session: dict[bytes, Version] = {}
        for key, content in scan(txn, Table.KEYS, keys.manifest()):
            version = Version(key[keys.MANIFEST_DIGEST], content)
            version.load_state(txn.get(Table.KEYS, keys.manifest_state(version.digest)) or b"")
            self.versions[version.digest] = version
        for key, digest in scan(txn, Table.KEYS, keys.manifest_of_session()):
            session = sessions[key[keys.MANIFEST_SESSION]]
            self.by_session[session.id] = self.versions[digest]
            self.versions[digest].queues.update(session.queues)
        self.refresh()

    def refresh(self) -> None:
        """Rebuild the order and the derived attributes after a version has changed."""
        ordered = sorted(self.versions.values(), key=lambda one: (one.is_connected, one.position), reverse=True)
        self.versions = {version.digest: version for version in ordered}
        self.limits = {name: once for version in reversed(ordered) for name, once in version.limits.items()}
        self.published = {type_ for version in ordered for type_ in version.options if type_ in version.tasks}
        self.batched = {type_ for version in ordered for type_, task in version.tasks.items() if task.batch_size > 1}
        self.rekeyed = {type_ for version in ordered for type_, _limit in version.rekeyed_ms}
        self.by_type: dict[str, list[Version]] = {}
        for version in ordered:
            for type_, task in version.tasks.items():
                others = self.by_type.setdefault(type_, [])
                if others and others[0].tasks[type_].keyed != task.keyed:
                    self.rekeyed.add(type_)
                others.append(version)

    def find(self, type_: str, queue: str) -> Version | None:
        """Return the version that applies to a task.

        For a queue that the submitter chose, versions that serve it come first, and then those that declare it. For
        the default queue, those come first whose API keys allow the declared queue, because only they can publish it.
        """
        allowed = [version for version in self.by_type.get(type_, ()) if queue in version.scope]
        if len(allowed) > 1 and queue != DEFAULT_QUEUE:
            serving = [version for version in allowed if queue in version.queues]
            allowed = serving or [version for version in allowed if version.tasks[type_].queue == queue] or allowed
        elif len(allowed) > 1:
            allowed = [version for version in allowed if version.tasks[type_].queue in version.scope] or allowed
        return allowed[0] if allowed else None

    def declared_queue(self, type_: str) -> str | None:
        """Return the queue that the newest code declares for a task type."""
        return self.by_type[type_][0].tasks[type_].queue if type_ in self.by_type else None

    def former_types(self, types: Collection[str], queues: Collection[str], scope: QueueScope) -> list[str]:
        """Return the task types that only other versions of the app with these types and queues have."""
        found = {
            type_
            for version in self.versions.values()
            if version.yields_to(queues) and not version.declared.keys().isdisjoint(types)
            for type_, task in version.tasks.items()
            if task.queue in scope
        }
        return sorted(found.difference(types))

    def former_queues(self, types: Iterable[str], queues: Collection[str], scope: QueueScope) -> list[str]:
        """Return the queues that only other versions of the app with these types and queues declare for those types."""
        found = {version.tasks[type_].queue for type_ in types for version in self.by_type.get(type_, ())}
        return sorted([queue for queue in found.difference(queues) if queue in scope])

    def fill(self, spec: Spec, raw: bytes, wait_ms: int = 0) -> bytes:
        """Return an encoded task with the published options that it omits, or ``raw`` itself. Raises ``TqError``."""
        version = self.find(spec.type, spec.queue) if spec.type in self.published and not spec.promise else None
        if version is None or spec.type not in version.options:
            return raw
        options = version.options[spec.type]
        return options.fill(spec, raw, may_redirect=options.spec.queue in version.scope, wait_ms=wait_ms)

    def preview(self, raw: bytes) -> bytes:
        """Return an encoded task as it would be accepted now. One that would be rejected is returned unchanged."""
        if not self.published:
            return raw
        try:
            filled = self.fill(parse(raw), raw)
            if filled is not raw:
                parse(filled)
        except TqError:
            return raw
        return filled

    def preview_parsed(self, spec: Spec, raw: bytes) -> Spec:
        """Return the parsed form of ``preview(raw)`` for a task that is already parsed."""
        try:
            filled = self.fill(spec, raw)
            return spec if filled is raw else parse(filled)
        except TqError:
            return spec

    def is_complete(self, type_: str, queue: str, priority: int) -> bool:
        """Return whether a task that sets only its type, queue and priority omits no published option."""
        version = self.find(type_, queue) if type_ in self.published else None
        return not version or type_ not in version.options or version.options[type_].is_complete(queue, priority)

    def publishes_queues(self, session: bytes) -> bool:
        """Return whether a session's manifest chooses the queue of tasks that omit it."""
        version = self.by_session.get(session)
        return version is not None and bool(version.options) and DEFAULT_QUEUE in version.scope

    def options_of_session(self, session: bytes, type_: str) -> DeclaredOptions | None:
        return self.by_session[session].options.get(type_) if session in self.by_session else None

    def is_outdated(self, use: LimitUse, session: bytes, type_: str, queue: str, created_ms: int) -> bool:
        """Return whether a session should replace a task's use, because a deploy has added or removed its key.

        Only the newest code replaces uses, so two versions never undo each other's changes. A task that was created
        after the deploy has the other form on purpose.
        """
        has_key, own, newest = use.key is not None, self.by_session.get(session), self.find(type_, queue)
        forms = {version: version.tasks[type_].has_key(use.name) for version in self.by_type.get(type_, ())}
        if own is None or newest is None or {forms.get(own), forms[newest]} != {not has_key}:
            return False
        return any(
            queue in version.queues if form == has_key else created_ms <= version.rekeyed_ms.get((type_, use.name), 0)
            for version, form in forms.items()
        )
