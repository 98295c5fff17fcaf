"""The commands that define named limits: LIMITS_DECLARE from workers, and LIMIT_CHANGE from operators.

A changed value keeps the unpaid debt and the pause. It applies to all keys immediately, and their waiting tasks are
moved in slices (the KEYS_SET timer).
"""

from itertools import islice
from typing import Final

from tq import limits
from tq.errors import Conflict, InvalidRequest, NotFound, SessionLost, TqError
from tq.model import cbor
from tq.model.named_limits import check_limit_key, check_limit_name, parse_value
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import LimitChange, LimitsDeclare, Timer
from tq.statemachine.commands.named_limits import SUBMITTER
from tq.statemachine.limits import charges, key_limits, step_requests
from tq.statemachine.limits.definitions import Definition, limit_id, without_key
from tq.statemachine.limits.limit_index import LimitIndex
from tq.statemachine.limits.named_limit import NamedLimit
from tq.store import keys
from tq.store.tables import Table

OFFERED_NAMES_MAX: Final = limits.NAMED_LIMITS_MAX // 2
"""Submitters add no name beyond this number, so that they cannot keep a worker from starting."""


def declare(ctx: ApplyContext, command: LimitsDeclare) -> TqError | None:
    """Replace the limits that a worker session declares."""
    if command.session not in ctx.sessions:
        is_old_format = ctx.state_format < replay_only.OFFERED_LIMITS_FORMAT
        if command.session == SUBMITTER and len(command.declarations) == 1 and not is_old_format:
            return _offer(ctx, *command.declarations[0])
        return SessionLost("cannot declare limits: the worker session has ended. Open a new session")
    if command.session in ctx.fallbacks.workers:  # Its tasks need their limits, but it must not change any.
        undefined = [row for row in command.declarations if limit_id(row[0]) not in ctx.named_limits.definitions]
        return next(filter(None, (_offer(ctx, *row) for row in undefined)), None)
    values: dict[str, tuple[str, str]] = {}
    try:
        for name, kind, text in command.declarations:
            if check_limit_name("limits.name", name) in values:
                raise InvalidRequest.of("limits.name", name, "the app declares two limits with this name")
            values[name] = kind, _check_value(ctx, name, kind, text)
        _make_capacity(ctx, list(values))
    except (InvalidRequest, Conflict) as error:
        return error
    # The new values are counted before the old ones are removed, so that an unchanged value keeps its age.
    for name, (kind, text) in values.items():
        _count_version(ctx, _get_or_create(ctx, name, kind), text, 1)
    on_session_end(ctx, command.session)
    if values:
        row = [[name, text] for name, (_kind, text) in values.items()]
        ctx.txn.put(Table.KEYS, keys.limits_declared_by(command.session), cbor.dumps(row))
    return None


def _offer(ctx: ApplyContext, name: str, kind: str, text: str) -> TqError | None:
    """Let a submitter's value apply, unless a worker or an operator has defined the limit."""
    known = ctx.named_limits.definitions.get(limit_id(name))
    if not (
        count_for_offers(ctx.named_limits, ctx.state_format) < OFFERED_NAMES_MAX if known is None else known.is_offered
    ):
        return None
    try:
        text = _check_value(ctx, check_limit_name("name", name), kind, text)
        _make_capacity(ctx, [name])
    except (InvalidRequest, Conflict) as error:
        return error
    definition = _get_or_create(ctx, name, kind)
    if definition.declared != text:
        old_value, definition.declared, definition.is_offered = definition.value, text, True
        definition.note_replaced(old_value, ctx.time_ms)
        definition.save(ctx.txn)
        _apply_value(ctx, name)
    return None


def count_for_offers(index: LimitIndex, state_format: int) -> int:
    """Return the number of names that count toward ``OFFERED_NAMES_MAX``."""
    if state_format < replay_only.DECLARATION_EVICTION_FORMAT:
        return len(index.definitions)
    return sum([not definition.is_retired for definition in index.definitions.values()])


def on_session_end(ctx: ApplyContext, session: bytes) -> None:
    """Withdraw a session's declarations. Its limits may then switch to the values that other workers declare."""
    raw = ctx.txn.get(Table.KEYS, keys.limits_declared_by(session))
    if raw is not None:
        ctx.txn.delete(Table.KEYS, keys.limits_declared_by(session))
        for name, text in cbor.loads(raw):
            _count_version(ctx, ctx.named_limits.definitions[limit_id(name)], text, -1)


def retire(ctx: ApplyContext, name: str) -> None:
    """Stop enforcing a limit that a deploy has removed, as soon as no session declares it."""
    definition = ctx.named_limits.definitions.get(limit_id(name))
    if definition is not None:
        definition.is_removed = True
        definition.removed_ms = 0 if ctx.state_format < replay_only.DECLARATION_EVICTION_FORMAT else ctx.time_ms
        definition.save(ctx.txn)
        _apply_value(ctx, name)


def change(ctx: ApplyContext, command: LimitChange) -> TqError | None:
    """Set, unset, pause or resume a limit or one of its keys."""
    try:
        text = _check_change(ctx, command)
        if text is not None:
            _make_capacity(ctx, [command.name])
    except (InvalidRequest, Conflict, NotFound) as error:
        return error
    limit = charges.load(ctx, command.name, command.key)
    if command.change == "pause":
        limit.paused_until_ms = max(limit.paused_until_ms, ctx.time_ms + command.duration_ms)
    elif command.change == "resume":
        limit.paused_until_ms = limit.debt = limit.charged_ms = 0
    elif command.key is not None:
        limit.pay_off(limit.value, ctx.time_ms)
        limit.override = None if text is None else [str(command.kind), text]
        limit.use_definition(ctx.named_limits.definitions.get(without_key(limit.id)))
        ctx.result.recalled_limits.append(limit.id)
    elif text is not None:
        _set_override(ctx, _get_or_create(ctx, command.name, str(command.kind)), text)
    elif limit.id in ctx.named_limits.definitions:
        _unset(ctx, ctx.named_limits.definitions[limit.id])
    limit.is_announced = False
    key_limits.reevaluate_heads(ctx, limit)
    if command.change == "resume":
        step_requests.wake_rejected_calls(ctx, limit.id)
    return None


def _set_override(ctx: ApplyContext, definition: Definition, text: str | None) -> None:
    old_value, definition.override = definition.value, text
    definition.note_replaced(old_value, ctx.time_ms)
    definition.save(ctx.txn)
    _apply_value(ctx, definition.name)


def _unset(ctx: ApplyContext, definition: Definition) -> None:
    """Remove a limit's override, or delete a limit that neither a session nor a stored manifest declares."""
    name = definition.name
    if not definition.versions and name not in ctx.manifests.limits:
        _delete(ctx, name)
    elif not definition.versions and definition.override is None:
        retire(ctx, name)  # The manifest may belong to an app that will never run again.
    else:
        _set_override(ctx, definition, None)


def _delete(ctx: ApplyContext, name: str) -> None:
    del ctx.named_limits.definitions[limit_id(name)]
    ctx.txn.delete(Table.KEYS, keys.limit_definition(limit_id(name)))
    _apply_value(ctx, name)


def not_found(name: str) -> NotFound:
    return NotFound(
        f"limit {name!r} does not exist: no worker has declared it, and no task is waiting for it. `tq limits` lists "
        "the limits",
        detail={"name": name},
    )


def _check_change(ctx: ApplyContext, command: LimitChange) -> str | None:
    """Validate a change, and return the canonical text of the value that it sets."""
    name = check_limit_name("name", command.name)
    check_limit_key("key", command.key)
    is_defined = limit_id(name) in ctx.named_limits.definitions
    if command.change == "set":
        text = _check_value(ctx, name, str(command.kind), command.value, may_replace=command.key is None)
        if command.key is not None and not is_defined:
            raise not_found(name)
        return text
    if command.change == "pause" and not 1 <= command.duration_ms <= limits.LIMIT_PAUSE_MS_MAX:
        raise InvalidRequest.of("duration_ms", command.duration_ms, "a pause must last from 1 ms to one day")
    # A task can pause an undeclared limit, and a key's override outlasts its limit. Both can be undone.
    states = [key_limits.gates(ctx).limit(limit_id(name, key)) for key in (None, command.key)]
    if not is_defined and not any(state.waiting or state.paused_until_ms or state.override for state in states):
        raise not_found(name)
    return None


def _check_value(ctx: ApplyContext, name: str, kind: str, text: str | None, *, may_replace: bool = True) -> str:
    value = parse_value(kind, text)
    definition = ctx.named_limits.definitions.get(limit_id(name))
    if definition is not None and definition.kind != kind and not (may_replace and definition.may_change_kind):
        raise Conflict(
            f"limit {name!r} is a {definition.kind} limit and cannot become a {kind} limit. Use another name, or stop "
            "the workers that declare it and delete it with `tq limits unset`",
            detail={"name": name, "kind": definition.kind},
        )
    return str(value)


def _make_capacity(ctx: ApplyContext, names: list[str]) -> None:
    """Delete the longest retired limits until these names fit, or change nothing and raise ``InvalidRequest``."""
    definitions = ctx.named_limits.definitions
    new_names = [name for name in names if limit_id(name) not in definitions]
    excess = len(definitions) + len(new_names) - limits.NAMED_LIMITS_MAX
    if excess <= 0:
        return
    retired = sorted((one.removed_ms, one.name) for one in definitions.values() if one.is_retired)
    unused = (name for _removed_ms, name in retired if name not in names and not _is_in_use(ctx, name))
    evicted = [] if ctx.state_format < replay_only.DECLARATION_EVICTION_FORMAT else list(islice(unused, excess))
    if len(evicted) < excess:
        raise InvalidRequest.of(
            "name",
            new_names[-1],
            f"a cluster can have at most {limits.NAMED_LIMITS_MAX:,} named limits. Use one limit with keys, or delete "
            "unused limits with `tq limits unset`",
        )
    for name in evicted:
        _delete(ctx, name)


def _is_in_use(ctx: ApplyContext, name: str) -> bool:
    """Return whether pending tasks need a limit, or one of its keys has an override or a pause."""
    id = limit_id(name)
    prefix = keys.ranked_keys(id)
    return bool(key_limits.gates(ctx).limit(id).waiting or ctx.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1))


def _get_or_create(ctx: ApplyContext, name: str, kind: str) -> Definition:
    """Return a limit's definition. One of another kind is replaced."""
    definitions, id = ctx.named_limits.definitions, limit_id(name)
    if id in definitions and definitions[id].kind != kind:
        definitions[id] = Definition(name, kind, kind_changed_ms=ctx.time_ms)
    return definitions.setdefault(id, Definition(name, kind))


def _count_version(ctx: ApplyContext, definition: Definition, text: str, count: int) -> None:
    """Change the number of sessions that declare a value, and let the newest declared value apply."""
    old_value, was_retired, versions = definition.value, definition.is_retired, definition.versions
    if count > 0:
        definition.is_removed = definition.is_offered = False
        definition.removed_ms = 0
    versions[text] = versions.get(text, 0) + count
    if not versions[text]:
        del versions[text]
    definition.declared = next(reversed(versions), definition.declared)
    definition.note_replaced(old_value, ctx.time_ms)
    definition.save(ctx.txn)
    if (definition.value, definition.is_retired) != (old_value, was_retired):
        _apply_value(ctx, definition.name)


def _apply_value(ctx: ApplyContext, name: str) -> None:
    id = limit_id(name)
    charges.load(ctx, name).is_announced = False
    ctx.result.recalled_limits.append(id)
    for limit in ctx.key_limits.values():
        if isinstance(limit, NamedLimit) and without_key(limit.id) == id:
            limit.use_definition(ctx.named_limits.definitions.get(id))
    if ctx.txn.first(Table.KEYS, *key_limits.later_keys(id)) or len(ctx.key_limits) > 1:
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.KEYS_SET, ctx.time_ms, id), b"")
