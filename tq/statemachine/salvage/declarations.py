"""Makes the definitions of limits, hooks and schedules agree with the sessions that declare them."""

from collections import Counter

from tq.model import cbor
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.commands import Timer
from tq.statemachine.hooks.hook_index import HookIndex
from tq.statemachine.limits.definitions import limit_id, read_definitions
from tq.statemachine.salvage.rows import Losses, read_suffixes, replace_timers
from tq.statemachine.schedules import crons, pools
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def rebuild(txn: Txn, losses: Losses) -> None:
    """Count the declarations again, and drop those whose definitions are lost."""
    for prefix in (keys.limits_declared_by(b""), keys.hooks_declared_by(b""), keys.declared_by(b"")):
        for session, raw in read_suffixes(txn, prefix):
            if cbor.loads(raw) and txn.get(Table.SESSIONS, session) is None:
                Session(session, "lost", [], []).save(txn)  # The restore closes it, which withdraws its declarations.
    _recount_limits(txn, losses)
    _recount_hooks(txn)
    _recount_schedules(txn, losses)
    pools.recount(txn)


def _recount_limits(txn: Txn, losses: Losses) -> None:
    definitions = read_definitions(txn)
    sessions: Counter[tuple[str, str]] = Counter()
    for key, raw in scan(txn, Table.KEYS, keys.limits_declared_by(b"")):
        declared = cbor.loads(raw)
        losses.definitions |= {f"limit {name!r}" for name, _value in declared if limit_id(name) not in definitions}
        kept = [(name, value) for name, value in declared if limit_id(name) in definitions]
        txn.put(Table.KEYS, key, cbor.dumps(kept))
        sessions.update(kept)
    for definition in definitions.values():
        definition.versions = {
            value: total for value in definition.versions if (total := sessions[definition.name, value])
        }
        definition.save(txn)


def _recount_hooks(txn: Txn) -> None:
    sessions = Counter(
        (type_, queue, position)
        for _, raw in scan(txn, Table.KEYS, keys.hooks_declared_by(b""))
        for type_, routes in cbor.loads(raw)
        for queue, position in routes
    )
    hooks = HookIndex(txn)
    for type_, routes in hooks.by_type.items():
        for queue, versions in routes.items():
            for version in versions:
                version.sessions = sessions[type_, queue, version.position]
            routes[queue] = [version for version in versions if version.sessions] or versions[-1:]
        hooks.mark_changed(type_)
    hooks.flush(txn)


def _recount_schedules(txn: Txn, losses: Losses) -> None:
    sessions: Counter[bytes] = Counter()
    for key, raw in scan(txn, Table.KEYS, keys.declared_by(b"")):
        kept = [pair for pair in cbor.loads(raw) if txn.get(Table.KEYS, keys.declared(*pair))]
        txn.put(Table.KEYS, key, cbor.dumps(kept))
        sessions.update(keys.declared(*pair) for pair in kept)
    for key, raw in scan(txn, Table.KEYS, keys.declared(b"")):
        *fields, _session_count = cbor.loads(raw)
        if sessions[key]:
            txn.put(Table.KEYS, key, cbor.dumps([*fields, sessions[key]]))
        else:
            txn.delete(Table.KEYS, key)
    timers = {schedule.id: schedule.timer_ms for schedule in crons.iter_all(txn)}
    replace_timers(txn, Timer.CRON, timers)
    lost_count = keys.unpack_u64(txn.get(Table.KEYS, keys.CRONS)) - len(timers)
    if lost_count:
        txn.put(Table.KEYS, keys.CRONS, keys.pack_u64(len(timers)))
    if lost_count > 0:
        losses.definitions.add(f"{lost_count} of the schedules")
