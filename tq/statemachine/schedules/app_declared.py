"""CRONS_DECLARE: the schedules that apps have in their code, as their workers say.

Theory. While a new version is rolled out, workers of both are there, and say different things. In force is, among the
plans that open sessions have declared, the one that was first declared last: the new version's, though old workers
still start; and the old one's after a rollback, though new workers still run. When nobody is there any more, the last
one stays: a schedule ends only by hand.

One that was made by hand is nobody's else: what is declared for it is noted, and not in force.

| KEYS                           | value                                                      |
|--------------------------------|------------------------------------------------------------|
| "ts", session                  | CBOR, [id of the schedule, digest of the plan] each        |
| "tp", id of the schedule, digest | CBOR [name, plan, place at which it was first declared, by, sessions that declare it] |
"""  # noqa: W505 - a table

from __future__ import annotations

from hashlib import blake2b
from operator import itemgetter
from typing import Any, cast

from tq.errors import InvalidRequest, PayloadTooLarge, SessionLost, TqError, Unsupported, to_wire
from tq.model import cbor
from tq.model.task_spec import check_name
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import CronsDeclare
from tq.statemachine.schedules import crons
from tq.statemachine.schedules.schedule_spec import ScheduleSpec
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def declare_schedules(entry: ApplyContext, command: CronsDeclare) -> list[Any] | TqError:
    """All that this session declares: what it has said before is replaced."""
    session = entry.sessions.get(command.session)
    if session is None:
        return SessionLost("cannot declare schedules: the worker session has ended. Open a new session")
    txn = entry.txn
    answers: list[Any] = [None] * len(command.crons)
    said: dict[bytes, bytes] = {}
    places: dict[bytes, int] = {}
    for place, (name, fields) in enumerate(command.crons):
        try:
            id = keys.cron_id(check_name("name", name))
            if id in said:
                raise InvalidRequest.of("name", name, "the app declares two schedules with this name")
            plan = ScheduleSpec.from_map(cast("dict[str, Any]", fields)).to_map()
        except (InvalidRequest, PayloadTooLarge, Unsupported) as error:  # it costs this one alone
            answers[place] = to_wire(error)
            continue
        places[id] = place
        said[id] = blake2b(cbor.dumps(plan), digest_size=16).digest()
        _add_to_refcount(txn, id, said[id], 1, [name, plan, list(entry.next_position()), session.name, 0])
    before = _read_declarations(txn, command.session)
    txn.put(Table.KEYS, keys.declared_by(command.session), cbor.dumps([[id, plan] for id, plan in said.items()]))
    _withdraw(entry, before)
    for id, place in places.items():
        refused = _activate_newest(entry, id, may_create=True)
        if refused is not None:
            answers[place] = to_wire(refused)
    return answers


def on_session_end(entry: ApplyContext, session: bytes) -> None:
    said = _read_declarations(entry.txn, session)
    if said:
        entry.txn.delete(Table.KEYS, keys.declared_by(session))
        _withdraw(entry, said)


def _read_declarations(txn: Txn, session: bytes) -> list[Any]:
    raw = txn.get(Table.KEYS, keys.declared_by(session))
    return [] if raw is None else list(cbor.loads(raw))


def _withdraw(entry: ApplyContext, said: list[Any]) -> None:
    for id, digest in said:
        if not _add_to_refcount(entry.txn, id, digest, -1, None):  # else the same ones are there
            _activate_newest(entry, id)


def _add_to_refcount(txn: Txn, id: bytes, digest: bytes, change: int, new: list[Any] | None) -> bool:
    """One session more, or less, declares this plan. Whether some do now."""
    key = keys.declared(id, digest)
    raw = txn.get(Table.KEYS, key)
    row = new if raw is None else cbor.loads(raw)
    assert row is not None, f"a session's declaration of schedule {id.hex()} is missing from the store"
    row[4] += change
    if row[4]:
        txn.put(Table.KEYS, key, cbor.dumps(row))
    else:
        txn.delete(Table.KEYS, key)
    return bool(row[4])


def _activate_newest(entry: ApplyContext, id: bytes, *, may_create: bool = False) -> TqError | None:
    """Put in force what is to be. One that was removed is made again only by who declares it then."""
    rows = [cbor.loads(raw) for _, raw in scan(entry.txn, Table.KEYS, keys.declared(id))]
    if not rows:
        return None
    name, fields, _place, by, _sessions = max(rows, key=itemgetter(2))
    known = crons.find_by_id(entry.txn, id)
    if not may_create if known is None else known.is_manual:
        return None
    made = crons.upsert(entry, name, ScheduleSpec(**fields), by, is_manual=False)
    return made if isinstance(made, TqError) else None
