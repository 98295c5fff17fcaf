"""The commands that define completion hooks: HOOKS_DECLARE from workers, and HOOKS_REMOVE from operators.

As for schedules, the newest of the versions that open sessions declare applies. A route that no session declares
persists, because tasks also finish while all workers are down. It is deleted once an open session shows that the code
no longer has the hook. Such a session serves the route's type and queue, and has either declared its other hooks or
listed ``Feature.NO_HOOKS``. Any other session proves nothing: its worker is old, is not written in Python, or is about
to declare its hooks. Neither does a session whose API key may not see the hook.

KEYS has a row for each session that has declared hooks: CBOR ``[[type, [[queue, version's position], ...]], ...]``.

Queues with a name per pod, tenant or release would fill the table, so a full table evicts unused routes. An abandoned
queue looks like one that has scaled to zero, so its routes stay for as long as there is room. A worker that returns
declares them again.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import InvalidRequest, PayloadTooLarge, PermissionDenied, SessionLost, TqError, Unsupported
from tq.model import cbor
from tq.model.enums import FINAL_STATES, Feature, State
from tq.model.hooks import HookDeclaration, check_states, check_template
from tq.model.task_spec import check_name
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.commands import HooksDeclare, HooksRemove
from tq.statemachine.hooks.hook_index import Version
from tq.store import keys
from tq.store.tables import Table


def declare(ctx: ApplyContext, command: HooksDeclare) -> TqError | None:
    """Replace the hooks that a worker session declares."""
    session = ctx.sessions.get(command.session)
    if session is None:
        return SessionLost("cannot declare hooks: the worker session has ended. Open a new session")
    try:
        declarations = _validate(ctx, [HookDeclaration(*row) for row in command.declarations])
        _admit(ctx, session, declarations)
    except (InvalidRequest, PayloadTooLarge, PermissionDenied, Unsupported) as error:
        return error
    # The new versions are counted before the old ones are withdrawn, so that an unchanged version keeps its age.
    previous = _read_declared(ctx, session.id)
    declared = [[declaration.type, _add(ctx, declaration)] for declaration in declarations]
    ctx.txn.put(Table.KEYS, keys.hooks_declared_by(session.id), cbor.dumps(declared))
    _withdraw(ctx, previous)
    _delete_obsolete(ctx, session.types, [session])
    return None


def remove(ctx: ApplyContext, command: HooksRemove) -> int:
    """Delete the hooks of a task type in some queues, even if sessions declare them. Return how many existed."""
    routes = ctx.hooks.by_type.get(command.type)
    if routes is None:
        return 0
    removed = [queue for queue in command.queues if routes.pop(queue, None)]
    ctx.hooks.mark_changed(command.type)
    return len(removed)


def on_session_open(ctx: ApplyContext, session: Session) -> None:
    """Delete the undeclared hooks that a new session shows to be obsolete."""
    _delete_obsolete(ctx, session.types, [session])


def on_session_end(ctx: ApplyContext, session: bytes) -> None:
    """Withdraw an ended session's declarations."""
    if ctx.txn.get(Table.KEYS, keys.hooks_declared_by(session)) is not None:
        declared = _read_declared(ctx, session)
        ctx.txn.delete(Table.KEYS, keys.hooks_declared_by(session))
        _withdraw(ctx, declared)


def _validate(ctx: ApplyContext, declarations: list[HookDeclaration]) -> list[HookDeclaration]:
    """Return the declarations in canonical form, or raise the error of the first invalid one."""
    valid: dict[str, HookDeclaration] = {}
    route_count = ctx.hooks.route_count
    for type_, queues, states, template in declarations:
        if check_name("hooks.type", type_) in valid:
            raise InvalidRequest.of("hooks.type", type_, "a task type can have only one hook")
        check_template(template)
        distinct = list(_check_queues(tuple(queues)))
        valid[type_] = HookDeclaration(type_, distinct, check_states(states), template)
        route_count += ctx.hooks.count_new_routes(valid[type_])
        if route_count > limits.HOOKS_MAX and ctx.state_format < replay_only.DECLARATION_EVICTION_FORMAT:
            raise _table_full(type_)
    return list(valid.values())


@lru_cache(maxsize=64)  # A worker watches the same queues for most of its hooks.
def _check_queues(queues: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(sorted({check_name("hooks.queues", queue) for queue in queues}))


def _admit(ctx: ApplyContext, session: Session, declarations: list[HookDeclaration]) -> None:
    """Make room for a session's hooks, or raise an error if it may not replace the current ones or they do not fit."""
    if ctx.state_format < replay_only.HIDDEN_HOOKS_FORMAT:
        return
    ctx.hooks.check_visible(declarations, ctx.scope_of(session))
    _make_capacity(ctx, declarations, ctx.scope_of(session))


def _add(ctx: ApplyContext, declaration: HookDeclaration) -> list[list[Any]]:
    """Count one more session for a hook. Return ``[queue, version's position]`` for each of its routes."""
    type_, queues, states, template = declaration
    is_old_format = ctx.state_format < replay_only.FORMER_HOOKS_FORMAT
    if not is_old_format:
        ctx.hooks.note_name(ctx.txn, declaration)
    routes = ctx.hooks.by_type.setdefault(type_, {})
    position = keys.POSITION.pack(*ctx.next_position())
    positions = []
    for queue in queues:
        versions = routes[queue] = [version for version in routes.get(queue, ()) if version.sessions]
        for version in versions:
            if version.template == template and version.states == states:
                break
        else:
            version = Version(states, template, position)
            versions.append(version)
        version.sessions += 1
        positions.append([queue, version.position])
    ctx.hooks.mark_changed(type_)
    return positions


def _read_declared(ctx: ApplyContext, session: bytes) -> list[Any]:
    raw = ctx.txn.get(Table.KEYS, keys.hooks_declared_by(session))
    return [] if raw is None else list(cbor.loads(raw))


def _withdraw(ctx: ApplyContext, declared: list[Any]) -> None:
    """Count one session less for each of these versions. An operator may have removed some of them."""
    watched = [(type_, positions) for type_, positions in declared if type_ in ctx.hooks.by_type]
    for type_, positions in watched:
        routes = ctx.hooks.by_type[type_]
        for queue, position in positions:
            for version in routes.get(queue, ()):
                if version.position == position:
                    version.sessions -= 1
                    if not version.sessions:
                        routes[queue] = _remaining_versions(ctx, type_, queue)
        ctx.hooks.mark_changed(type_)
    _delete_obsolete(ctx, [type_ for type_, _positions in watched], ctx.sessions.values())


def _remaining_versions(ctx: ApplyContext, type_: str, queue: str) -> list[Version]:
    """Drop a route's undeclared versions. An older one applies again only if one of its workers may see the newest."""
    versions = ctx.hooks.by_type[type_][queue]
    declared = [version for version in versions if version.sessions]
    if ctx.state_format < replay_only.HIDDEN_HOOKS_FORMAT:
        return declared or versions[-1:]
    if declared and not versions[-1].sessions:
        route = [queue, declared[-1].position]
        sessions = (session for session in ctx.sessions.values() if _may_see(ctx, session, type_, queue))
        if not any(route in dict(_read_declared(ctx, session.id)).get(type_, ()) for session in sessions):
            declared = []
    return declared or versions[-1:]


def _may_see(ctx: ApplyContext, session: Session, type_: str, queue: str) -> bool:
    if ctx.state_format < replay_only.HIDDEN_HOOKS_FORMAT:
        return True
    return not ctx.hooks.is_hidden(type_, queue, ctx.scope_of(session))


def _delete_obsolete(ctx: ApplyContext, types: Iterable[str], sessions: Iterable[Session]) -> None:
    """Delete the undeclared routes of these types that one of ``sessions`` serves with code that has no such hook."""
    by_type = ctx.hooks.by_type
    undeclared = {
        type_: queues
        for type_ in types
        if type_ in by_type and (queues := {queue for queue, items in by_type[type_].items() if not items[-1].sessions})
    }
    if not undeclared:
        return
    changed: set[str] = set()
    for session in sessions:
        if Feature.NO_HOOKS in session.features or ctx.txn.get(Table.KEYS, keys.hooks_declared_by(session.id)):
            for type_ in undeclared.keys() & session.types:
                for queue in undeclared[type_].intersection(session.queues):
                    if _may_see(ctx, session, type_, queue):
                        by_type[type_].pop(queue, None)
                        changed.add(type_)
    for type_ in sorted(changed):
        ctx.hooks.mark_changed(type_)


# ---- Eviction ----


def _make_capacity(ctx: ApplyContext, hooks: list[HookDeclaration], scope: QueueScope) -> None:
    """Delete unused routes until these hooks fit, or change nothing and raise ``InvalidRequest``."""
    index = ctx.hooks
    excess = index.route_count + sum(map(index.count_new_routes, hooks)) - limits.HOOKS_MAX
    if excess <= 0:
        return
    evicted = sorted(_rank_unused(ctx, hooks, scope))[:excess]
    if len(evicted) < excess:
        raise _table_full(hooks[-1].type)
    for _rank, type_, queue in evicted:
        del index.by_type[type_][queue]
    for type_ in sorted({type_ for _rank, type_, _queue in evicted}):
        index.mark_changed(type_)


def _table_full(type_: str) -> InvalidRequest:
    return InvalidRequest.of(
        "hooks.type",
        type_,
        f"a cluster can watch at most {limits.HOOKS_MAX:,} pairs of task type and queue. Let each worker serve "
        "fewer queues, or delete unused hooks with `tq hooks remove`",
    )


def _rank_unused(
    ctx: ApplyContext, hooks: list[HookDeclaration], scope: QueueScope
) -> Iterator[tuple[tuple[bool, bytes], str, str]]:
    """Yield ``(rank, type, queue)`` for the routes without sessions and unfinished tasks.

    The oldest come first, and those that a manifest declares come last. New tasks go to the queue that their type's
    newest manifest declares, so that route is omitted. So are all routes of other apps' types without a manifest.
    """
    by_type, wanted = ctx.hooks.by_type, {hook.type: hook.queues for hook in hooks}
    queues = {queue for routes in by_type.values() for queue in routes}
    empty = {queue for queue in queues if queue in scope and not _has_unfinished_tasks(ctx, queue)}
    for type_, routes in by_type.items():
        declared = {version.tasks[type_].queue for version in ctx.manifests.by_type.get(type_, ())}
        if not declared and type_ not in wanted:
            continue
        kept = {*wanted.get(type_, ()), ctx.manifests.declared_queue(type_)}
        for queue in empty.intersection(routes) - kept:
            newest = routes[queue][-1]
            if not newest.sessions and not ctx.hooks.is_hidden(type_, queue, scope):
                yield (queue in declared, newest.position), type_, queue


def _has_unfinished_tasks(ctx: ApplyContext, queue: str) -> bool:
    number = ctx.queues.numbers.get(queue)
    return number is not None and any(
        ctx.counts.value(keys.count_state(number, state, band))
        for state in State
        if state not in FINAL_STATES
        for band in range(3)
    )
