"""The replicated state machine: entries of the log in, state and answers out. The
same bytes give the same on every node.

Theory. ``Machine`` uses no clock, no randomness and no I/O: time and draws stand in the entry, all state is in
the store's transaction. What the object keeps beside it (names, counts, which lines have tasks, open sessions) follows
from the store alone; after a rollback a new machine is made from it, and nothing has to be undone here.

Rules
- A command is judged here and only here. What is wrong with it is its answer; ``apply`` never raises on what a user
  sent. An exception out of ``apply`` is a bug or damage, and stops the node before anybody is answered.
- Each command is all or nothing: it is judged before it writes.
- Log time never runs backwards. An entry that a new leader stamped before it had applied all of its predecessor's may
  carry an earlier time; it is applied at the latest time known.
- Counters are written once per entry.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

import attrs

from tq.errors import InvalidRequest, TqError, Unsupported
from tq.model import cbor
from tq.model.enums import STATE_NAMES
from tq.statemachine import commands as c
from tq.statemachine import key_values, timers
from tq.statemachine.access import audit, keyring
from tq.statemachine.access.keyring import Keyring
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import checkpoint, claim, feature_queues, report, session_lifecycle
from tq.statemachine.attempts.ready_index import ReadyIndex
from tq.statemachine.attempts.session_state import load_sessions
from tq.statemachine.decode import decode, encode
from tq.statemachine.durable import promises, run_again, step_log
from tq.statemachine.format_version import check_format, required_format
from tq.statemachine.format_version import load as format_stored
from tq.statemachine.format_version import save as format_store
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.limits.queue_limits import QueueLimits
from tq.statemachine.queues import interning_gc, update_settings
from tq.statemachine.queues.counts import TaskCounts
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.queues.queue_settings import QueueSettingsIndex
from tq.statemachine.results import NO_QUEUE, NO_TYPE, ApplyResult
from tq.statemachine.schedules import app_declared, crons
from tq.statemachine.settings import Settings
from tq.statemachine.settings import load as settings_stored
from tq.statemachine.settings import save as settings_store
from tq.statemachine.tasks import bulk_jobs, cancel, retry_purge, submit
from tq.statemachine.workflows import dependencies, group_transitions
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn

__all__ = ["Settings", "StateMachine", "encode_entry"]

_SETTINGS_DEFAULT: Final = Settings()


def encode_entry(time_ms: int, commands: Iterable[c.Command], format_: int | None = None) -> bytes:
    """The bytes of a log entry. ``time_ms``: log time, by the leader. ``format_``: None: the least that it needs."""
    commands = list(commands)
    return b"".join(
        (
            cbor.dumps([format_ or required_format(commands), time_ms, None])[:-1],
            cbor.array_header(len(commands)),
            *map(encode, commands),
        )
    )


class StateMachine:
    """On one transaction of a store. ``settings``: in force until the log sets others. ``ready``: {(queue number, type
    number): tasks that are ready to run}. ``cron_changes``: rises when a schedule comes or goes."""

    def __init__(self, txn: Txn, settings: Settings = _SETTINGS_DEFAULT) -> None:
        self._format = format_stored(txn)
        self.settings = settings_stored(txn) or settings
        self.index = 0  # of the last entry that this object applied
        self.time_ms = keys.unpack_u64(txn.get(Table.META, keys.LOG_TIME))
        self._txn = txn
        sweep = interning_gc.current_sweep(txn)
        self._queues = NameTable(txn, keys.KIND_QUEUE, sweep)
        self._types = NameTable(txn, keys.KIND_TYPE, sweep)
        self._queue_settings = QueueSettingsIndex(txn)
        self._counts = TaskCounts(txn)
        self._ready_index = ReadyIndex(txn, self._counts)
        self._sessions = load_sessions(txn)
        self.ready_counts = self._ready_index.counts_by_lane
        self.keyring = Keyring(txn)
        self._queue_limits = QueueLimits(txn, self._queue_settings, self._counts)
        self.cron_changes = 0

    @property
    def format(self) -> int:
        """The highest of an entry that was applied."""
        return self._format

    @property
    def task_counts(self) -> dict[str, int]:
        """By the name of their state; every state is there."""
        return dict(zip(STATE_NAMES, self._counts.by_state, strict=True))

    @property
    def name_counts(self) -> dict[str, int]:
        """How many there are, of NAMES_MAX each."""
        return {"queues": len(self._queues.names), "types": len(self._types.names)}

    @property
    def is_sweeping(self) -> bool:
        """NAMES_FORGET has begun and is not over."""
        return self._queues.sweep != 0

    def take_changed_queues(self) -> set[int]:
        """Numbers of the queues that may look otherwise than when somebody asked last
        (``queries.queue_pages``); at first, all."""
        return self._counts.take_changed_queues() | self._queue_settings.take_changed_queues()

    def queue_name(self, number: int) -> str:
        """Empty for NO_QUEUE, which events of a group have."""
        return self._queues.name_of(number) if number != NO_QUEUE else ""

    def type_name(self, number: int) -> str:
        """Empty for NO_TYPE, which events of a queue have."""
        return self._types.name_of(number) if number != NO_TYPE else ""

    def queue_number(self, name: str) -> int | None:
        """None: it has neither tasks nor settings."""
        return self._queues.numbers.get(name)

    def lane_name(self, number: int) -> str:
        """Of a type as in ``ready``: behind the features that its tasks need, if they do."""
        return feature_queues.format_name(number, self._types.name_of(feature_queues.type_of(number)))

    def lane_number(self, name: str) -> int | None:
        """Of a name that ``line_name`` gives, or of a plain type. None: no task has it."""
        type_, needs = feature_queues.parse_name(name)
        number = self._types.numbers.get(type_)
        return None if number is None else number | needs

    def has_ready(self, queues: Iterable[str], types: Iterable[str], features: Collection[str] = ()) -> bool:
        """Whether a task of one of these types may be claimed from one of these
        queues now, by who knows these features."""
        if not self.ready_counts:
            return False
        queue_numbers = [
            number for name in queues if (number := self._queues.numbers.get(name)) is not None and self.queue_capacity(number)
        ]  # fmt: skip
        type_numbers = [number for name in types if (number := self._types.numbers.get(name)) is not None]
        return bool(
            self._ready_index.find_candidates(queue_numbers, feature_queues.claimable_lanes(type_numbers, features))
        )

    def queue_capacity(self, queue: int) -> int:
        """How many tasks may be claimed from it; 0: it is paused, or its limits are reached."""
        return self._queue_limits.capacity(queue, self.time_ms)

    @property
    def session_count(self) -> int:
        """The number of open worker sessions."""
        return len(self._sessions)

    def should_drain(self, session: bytes) -> bool:
        """An operator has asked its worker to end."""
        known = self._sessions.get(session)
        return known is not None and known.should_drain

    def apply(self, index: int, data: bytes) -> ApplyResult:
        """Apply one entry, made by ``encode_entry``."""
        assert index > self.index, f"log entry {index} is out of order: entry {self.index} was already applied"
        format_, time_ms, arrays = cbor.loads_entry(data)
        check_format(format_, index)
        if format_ > self._format:
            self._format = format_
            format_store(self._txn, format_)
        self.index = index
        if time_ms > self.time_ms:
            self.time_ms = time_ms
            self._txn.put(Table.META, keys.LOG_TIME, keys.pack_u64(time_ms))
        entry = ApplyContext(
            self._txn, format_, self._format, self.settings, index, self.time_ms, self._queues, self._types, self._queue_settings, self._counts, self._ready_index,
            self._sessions, self.keyring, self._queue_limits,
        )  # fmt: skip
        answers = [_apply_command(entry, array, format_) for array in arrays]
        if entry.has_workflow_work:
            group_transitions.finish_entry(entry)
        if entry.key_limits:
            key_limits.flush(entry)
        if self._queue_settings.limited or entry.changed_limit_queues:
            queue_limits.wake_claims(entry)
        self.settings = entry.settings
        self.cron_changes += entry.crons_changed
        self._counts.flush(self._txn)
        return ApplyResult(
            index,
            self.time_ms,
            answers,
            entry.events,
            queue_limits.count_claimable(entry),
            entry.grant_runs,
            entry.released,
            entry.cancels,
            entry.sessions_opened,
            entry.sessions_ended,
            entry.api_keys_changed,
            entry.values_changed,
        )


def _apply_command(entry: ApplyContext, array: Any, format_: int) -> object:
    command = decode(array, format_)
    return command if isinstance(command, TqError) else _HANDLERS[command.__class__](entry, command)


def _form_cluster(entry: ApplyContext, command: c.ClusterForm) -> bytes:
    """The first one wins."""
    known = entry.txn.get(Table.META, keys.CLUSTER)
    if known is not None:
        return bytes(cbor.loads(known)[0])
    entry.txn.put(Table.META, keys.CLUSTER, cbor.dumps([command.cluster_id, command.name]))
    return command.cluster_id


def _apply_audited(entry: ApplyContext, command: c.Audited) -> object:
    wanted = decode(command.command, entry.format)
    if isinstance(wanted, TqError):
        return wanted
    if wanted.__class__ not in audit.AUDITED_COMMANDS:
        return Unsupported(f"{wanted.__class__.__name__} commands cannot be recorded in the audit log")
    answer = _HANDLERS[wanted.__class__](entry, wanted)
    if not isinstance(answer, (InvalidRequest, Unsupported)):  # else it makes no sense, and did nothing
        what, facts = audit.describe(wanted)
        audit.write(entry, command.by, command.address, what, facts, audit.error_code(answer))
    return answer


def _set_settings(entry: ApplyContext, command: c.SettingsSet) -> None:
    entry.settings = Settings(*attrs.astuple(command))
    settings_store(entry.txn, entry.settings)


_HANDLERS: Final[dict[type[c.Command], Callable[[ApplyContext, Any], object]]] = {
    c.Submit: submit.submit,
    c.SubmitGroups: submit.submit_groups,
    c.SessionOpen: session_lifecycle.open_session,
    c.SessionClose: session_lifecycle.close_session,
    c.SessionDrain: session_lifecycle.drain_session,
    c.Claim: claim.claim,
    c.ClaimAhead: claim.claim_ahead,
    c.Report: report.report,
    c.Settle: promises.settle,
    c.RunAgain: run_again.run_again,
    c.LeasesExpire: session_lifecycle.expire_leases,
    c.SessionsEnd: session_lifecycle.end_sessions,
    c.Cancel: cancel.cancel,
    c.Advance: timers.advance,
    c.Retry: retry_purge.retry,
    c.RetryAlone: retry_purge.retry_alone,
    c.DependentsStep: dependencies.request_delivery,
    c.Purge: retry_purge.purge,
    c.JobStart: bulk_jobs.start_job,
    c.JobBegin: bulk_jobs.start_job,
    c.JobStep: bulk_jobs.step_job,
    c.JobStop: bulk_jobs.stop_job,
    c.ClusterForm: _form_cluster,
    c.SettingsSet: _set_settings,
    c.QueueSet: update_settings.update_settings,
    c.Checkpoint: checkpoint.save_checkpoints,
    c.Remember: step_log.append_steps,
    c.NamesForget: interning_gc.collect_names,
    c.KeyCreate: keyring.create_key,
    c.KeyRevoke: keyring.revoke_key,
    c.KeyRotate: keyring.rotate_key,
    c.KeySessionOpen: session_lifecycle.open_session_with_key,
    c.CronSet: crons.set_schedule,
    c.CronRemove: crons.remove_schedule,
    c.CronPause: crons.pause_schedule,
    c.CronRun: crons.run_now,
    c.CronTick: crons.tick,
    c.CronMove: crons.move_next_run,
    c.CronsDeclare: app_declared.declare_schedules,
    c.NotesChange: key_values.apply_changes,
    c.NotesExpire: key_values.expire,
    c.Audited: _apply_audited,
    c.AuditNote: audit.write_note,
}
