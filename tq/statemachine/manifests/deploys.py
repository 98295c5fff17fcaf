"""The MANIFEST_DECLARE command, and what happens to an app's versions as their workers come and go.

A version outlives its workers, because tasks are also submitted while all workers are down. A dormant version loses a
task type when a connected one *supersedes* it (``Version.supersedes``), which is how both a deploy and a rollback end.
It loses its limits together with its first type, so that a deleted task type does not keep them in force.

A pool that imports extra modules and then stops looks like such a deploy. A version therefore keeps the limits of the
queues that it served until its successor serves one of them (``Version.limits_left_by``).
"""

from collections import Counter
from hashlib import blake2b
from itertools import product
from typing import Any, Final

from tq import limits
from tq.errors import Conflict, InvalidRequest, PayloadTooLarge, PermissionDenied, SessionLost, TqError, Unsupported
from tq.model import cbor
from tq.model.task_spec import parse
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.commands import ManifestDeclare
from tq.statemachine.limits import limit_changes
from tq.statemachine.manifests.manifest_index import Version
from tq.store import keys
from tq.store.tables import Table

_BEFORE_THE_LOG: Final = keys.POSITION.pack(0, 0)


def declare(ctx: ApplyContext, command: ManifestDeclare) -> TqError | None:
    """Store the manifest of a worker session. Repeating it changes nothing."""
    index, session = ctx.manifests, ctx.sessions.get(command.session)
    if session is None:
        return SessionLost("cannot declare the manifest: the worker session has ended. Open a new session")
    content = [list(ctx.scope_of(session).patterns), command.declarations, command.limits]
    digest = _find_digest(ctx, content)
    if session.id in index.by_session:
        is_repeat = index.by_session[session.id].digest == digest
        return None if is_repeat else Conflict("the worker session already has another manifest. Open a new session")
    ctx.submit_templates.clear()
    version = index.versions.get(digest)
    if version is None or not version.is_connected:
        try:
            version = _introduce(ctx, digest, cbor.dumps(content), is_late=command.is_late)
        except (InvalidRequest, PayloadTooLarge, PermissionDenied, Unsupported) as error:
            return error
    has_new_queue = any(queue not in version.queues for queue in session.queues)
    version.queues.update(session.queues)
    index.by_session[session.id] = version
    ctx.txn.put(Table.KEYS, keys.manifest_of_session(session.id), digest)
    if has_new_queue:
        _supersede(ctx)
        ctx.refresh_fallbacks()
    return None


def on_session_end(ctx: ApplyContext, session: Session) -> None:
    """Withdraw an ended session from its version."""
    version = ctx.manifests.by_session.pop(session.id, None)
    if version is None:
        return
    ctx.submit_templates.clear()
    ctx.txn.delete(Table.KEYS, keys.manifest_of_session(session.id))
    version.queues -= Counter(session.queues)
    served = version.declared_queues.intersection(session.queues)
    is_old_format = ctx.state_format < replay_only.HOME_QUEUES_FORMAT
    if not served <= version.home and not is_old_format:
        version.home |= served
        version.save_state(ctx.txn)
    if not version.is_connected:
        version.position = keys.POSITION.pack(*ctx.next_position())
        version.save_state(ctx.txn)
        _supersede(ctx)


def _find_digest(ctx: ApplyContext, content: list[Any]) -> bytes:
    """Return a manifest's digest, without encoding the manifest if another worker has already declared it.

    Equal manifests have the same encoding, because the exact type of every field has been validated.
    """
    for version in ctx.manifests.versions.values():
        if version.is_connected and version.content == content:
            return version.digest
    return blake2b(cbor.dumps(content), digest_size=limits.ID_BYTES).digest()


def _introduce(ctx: ApplyContext, digest: bytes, content: bytes, *, is_late: bool) -> Version:
    """Store a version with all its task types, as the newest unless it is late. After an error, nothing has changed."""
    if len(content) > limits.MANIFEST_BYTES_MAX:
        raise PayloadTooLarge(
            f"the app's manifest has {len(content):,} bytes, but the limit is {limits.MANIFEST_BYTES_MAX:,}. Split the "
            "app, and run a worker for each part",
            detail={"field": "manifest", "value": len(content), "bound": limits.MANIFEST_BYTES_MAX},
        )
    version, versions = Version(digest, content), ctx.manifests.versions
    for task in version.declared.values():
        if task.options is not None:
            parse(task.options, ctx.spec_format)  # Replicas of an older release reject an option that they lack.
    if hidden := version.scope.find_hidden(list(version.limits)):
        raise PermissionDenied(f"cannot declare limit {hidden[0]!r}: the worker's API key does not allow that name")
    if digest in versions:
        version.rekeyed_ms, version.home = versions[digest].rekeyed_ms, versions[digest].home
    else:
        _make_capacity(ctx, version)
        ctx.txn.put(Table.KEYS, keys.manifest(digest), content)
    version.position = (_BEFORE_THE_LOG if is_late else b"") + keys.POSITION.pack(*ctx.next_position())
    version.save_state(ctx.txn)
    versions[digest] = version
    return version


def _make_capacity(ctx: ApplyContext, new: Version) -> None:
    """Delete the versions that have been dormant longest until a new one fits. Raises ``InvalidRequest``."""
    versions = list(ctx.manifests.versions.values())
    size = new.size + sum([version.size for version in versions])
    candidates = (
        old
        for old in reversed(versions)
        if not old.is_connected
        and all(new.may_replace(old, task.queue) for task in (old.tasks or old.declared).values())
    )
    evicted: list[Version] = []
    while len(versions) - len(evicted) >= limits.MANIFESTS_MAX or size > limits.MANIFESTS_BYTES_MAX:
        if (oldest := next(candidates, None)) is None:
            raise InvalidRequest(
                f"cannot store the app's manifest: a cluster holds at most {limits.MANIFESTS_MAX:,} manifests with "
                f"{limits.MANIFESTS_BYTES_MAX:,} bytes in total. Stop the workers of unused apps and versions",
                detail={"field": "manifest"},
            )
        evicted.append(oldest)
        size -= oldest.size
    for version in evicted:
        _delete(ctx, version)


def _supersede(ctx: ApplyContext) -> None:
    """Take from the dormant versions what connected ones supersede, and retire the limits that none still declares."""
    index = ctx.manifests
    index.refresh()
    declared_limits = index.limits
    changed: dict[Version, None] = {}
    for type_, versions in index.by_type.items():
        connected = [version for version in versions if version.is_connected]
        for old in versions[len(connected) :]:
            if successors := [version for version in connected if version.supersedes(old, type_)]:
                rekeyed = [new for new in successors if _note_rekeyed(ctx, old, new, type_)]
                changed |= dict.fromkeys([old, *rekeyed])
                del old.tasks[type_]
    connected = [version for version in index.versions.values() if version.is_connected]
    dormant = [version for version in index.versions.values() if not version.is_connected]
    for old, new in product(dormant, connected):
        if old.limits and (left := old.limits_left_by(new)) != old.limits:
            old.limits, changed[old] = left, None
    for version in changed:
        version.save_state(ctx.txn)
    for old in dormant:
        if not (old.tasks or (old.limits and old.home)):
            _delete(ctx, old)
    index.refresh()
    for name in sorted(declared_limits.keys() - index.limits.keys()):
        limit_changes.retire(ctx, name)


def _note_rekeyed(ctx: ApplyContext, old: Version, new: Version, type_: str) -> bool:
    """Record until when tasks were created with the other form of each limit. Return whether there is such a limit."""
    old_task, task, is_rekeyed = old.tasks[type_], new.tasks[type_], False
    for name in (*task.shared, *task.keyed):
        has_changed = old_task.has_key(name) not in (None, task.has_key(name))
        time_ms = ctx.time_ms if has_changed else old.rekeyed_ms.get((type_, name), 0)
        if time_ms > new.rekeyed_ms.get((type_, name), 0):
            new.rekeyed_ms[type_, name], is_rekeyed = time_ms, True
    return is_rekeyed


def _delete(ctx: ApplyContext, version: Version) -> None:
    del ctx.manifests.versions[version.digest]
    ctx.txn.delete_many(Table.KEYS, [keys.manifest(version.digest), keys.manifest_state(version.digest)])
