"""Finds the situations that the broker cannot tell from a deploy, and the declaration tables that are filling up.

The generators yield None for each item without a note. The caller may apply log entries between any two items.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Final

from tq import limits
from tq.auth.permissions import QueueScope
from tq.model import cbor
from tq.model.declaration_notes import DeclarationNote
from tq.model.task_spec import parse
from tq.statemachine.limits import limit_changes
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.schedules import crons
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

if TYPE_CHECKING:
    from tq.statemachine.apply import StateMachine

UNENFORCED_AGE_MS_MAX: Final = limits.DAY_MS  # This covers a nightly job.
NEARLY_FULL_SHARE: Final = 0.8


def scan_notes(machine: StateMachine, txn: ReadTxn, scope: QueueScope, now_ms: int) -> Iterator[DeclarationNote | None]:
    """Yield the notes about the queues and limits in ``scope``."""
    if scope.is_unrestricted:
        yield from _check_tables(machine, txn)
    yield from [note for note in _check_limits(machine, now_ms) if note["name"] in scope]
    yield from _check_schedules(txn, scope)
    for type_ in sorted(machine.hooks.by_type):
        yield _check_hook(machine, type_, scope)
    for type_ in sorted(machine.manifests.published):
        yield _check_task(machine, type_, scope)


def _check_tables(machine: StateMachine, txn: ReadTxn) -> Iterator[DeclarationNote]:
    index, versions = machine.named_limits, machine.manifests.versions.values()
    usage = {
        "hooks": (machine.hooks.route_count, limits.HOOKS_MAX),
        "limits": (len(index.definitions), limits.NAMED_LIMITS_MAX),
        "schedules": (keys.unpack_u64(txn.get(Table.KEYS, keys.CRONS)), limits.CRONS_MAX),
        "manifests": (len(versions), limits.MANIFESTS_MAX),
        "manifest_bytes": (sum([version.size for version in versions]), limits.MANIFESTS_BYTES_MAX),
    }
    if any(definition.is_offered for definition in index.definitions.values()):
        usage["offers"] = limit_changes.count_for_offers(index, machine.format), limit_changes.OFFERED_NAMES_MAX
    for name, (used, maximum) in usage.items():
        if used >= NEARLY_FULL_SHARE * maximum:
            yield DeclarationNote(kind="table", name=name, used=used, maximum=maximum)


def _check_limits(machine: StateMachine, now_ms: int) -> Iterator[DeclarationNote]:
    index = machine.named_limits
    for definition in index.definitions.values():
        if len(definition.versions) > 1 and definition.override is None:
            yield DeclarationNote(kind="limit", name=definition.name, values=list(definition.versions))
    for name, time_ms in index.unenforced_ms.items():
        if now_ms - time_ms < UNENFORCED_AGE_MS_MAX and not index.is_enforced(name):
            kind = "retired_limit" if limit_id(name) in index.definitions else "undeclared_limit"
            yield DeclarationNote(kind=kind, name=name, age_ms=max(0, now_ms - time_ms))


def _check_schedules(txn: ReadTxn, scope: QueueScope) -> Iterator[DeclarationNote | None]:
    rows = (cbor.loads(raw) for _key, raw in scan(txn, Table.KEYS, keys.declared(b"")))
    for name, definitions in groupby(rows, key=lambda row: row[0]):
        queues = [queue for _name, plan, *_ in definitions if (queue := parse(plan["task"]).queue) in scope]
        is_conflict = len(queues) > 1 and (schedule := crons.find(txn, name)) is not None and not schedule.is_manual
        yield DeclarationNote(kind="schedule", name=name, queues=sorted(set(queues))) if is_conflict else None


def _check_hook(machine: StateMachine, type_: str, scope: QueueScope) -> DeclarationNote | None:
    queues = sorted(
        queue
        for queue, versions in machine.hooks.by_type.get(type_, {}).items()
        if len(versions) > 1 and not scope.find_hidden([queue, *[parse(one.template).queue for one in versions]])
    )
    return DeclarationNote(kind="hook", name=type_, queues=queues) if queues else None


def _check_task(machine: StateMachine, type_: str, scope: QueueScope) -> DeclarationNote | None:
    """Report connected versions with different options, unless their API keys keep them out of each other's queues."""
    variants = {
        (task.queue, task.options, version.scope)
        for version in machine.manifests.by_type.get(type_, ())
        if version.is_connected and (task := version.tasks[type_]).queue in scope
    }
    queues: set[str] = set()
    for queue, options, _scope in variants:
        for other_queue, other_options, other_scope in variants:
            if options != other_options and queue in other_scope:
                queues |= {queue, other_queue}
    return DeclarationNote(kind="task", name=type_, queues=sorted(queues)) if queues else None
