"""Copies a stopped node's state into a new store, despite a corrupt store or a log entry that cannot be applied.

A log that still has its first entry replaces a corrupt store without any loss. Every other recovery can lose data, so
it needs an option, and reports what it has left out.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from uuid import UUID

import attrs

from tq.broker.offline.read_tasks import apply_log, retry_if_full
from tq.broker.replica import damage_marker
from tq.broker.replica.entry_failure import EntryFailed, apply_entry, read_commands
from tq.errors import ConfigError, DataDamaged
from tq.model.task_spec import Spec, parse_each
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.offline_reader import OfflineLogReader
from tq.raft.snapshots import find_pending_id, read_verified
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Cancel, Command, Submit, SubmitGroups
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.statemachine.salvage.rehearsal import rehearse
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.store.lmdb_reader import StoreReader
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.store.txn import ReadTxn
from tq.system import RealDisk


@attrs.frozen
class AcceptedLoss:
    """The data that a restore may leave out.

    Attributes:
        before_entry: The first log entry to leave out, or None.
        corrupt_rows: Whether to continue without the rows that are corrupt.
    """

    before_entry: int | None = None
    corrupt_rows: bool = False


NO_LOSS = AcceptedLoss()


def is_whole_history(log: OfflineLogReader, state_index: int | None) -> bool:
    """Return whether the log can replace a state that ends at ``state_index``, which is None if it is unknown."""
    reaches_state = log.is_intact if state_index is None else log.last_index >= state_index
    return log.base_index <= FIRST_BASE_INDEX < log.last_index and reaches_state


@attrs.define
class StateRecovery:
    """One recovery into the empty store ``_store``. ``_reader`` is None if the old store is unreadable."""

    _disk: RealDisk
    _reader: StoreReader | None
    _log: OfflineLogReader
    _store: LmdbStore
    _accepted: AcceptedLoss
    _report: list[str] = attrs.field(factory=list, init=False)

    def run(self) -> list[str]:
        """Fill the store durably, and return lines that describe what was repaired or left out.

        Raises ConfigError, DataDamaged, StorageFailed, Unsupported or OSError.
        """
        store, before = self._store, self._accepted.before_entry
        if before is not None and before > self._log.last_index:
            raise ConfigError(f"--before-entry {before} is beyond the log, which ends at entry {self._log.last_index}")
        has_lost_rows = self._copy_state()
        if before is not None and before <= store.checkpointed_index:
            raise ConfigError(
                f"cannot stop before entry {before}: the store already contains the entries up to "
                f"{store.checkpointed_index}. Use a later entry, another node's data directory, or a backup"
            )
        losses = retry_if_full(store, self._repair) if has_lost_rows else Losses()
        apply_log(self._log, store, persist=True, before=before)
        if has_lost_rows:
            self._finish_salvage(losses)
        if before is not None:
            self._report += _describe_omitted(self._log, before, store.txn)
        return self._report

    def _copy_state(self) -> bool:
        """Copy the pending snapshot or the store, unless the log replaces it. Return whether rows may be missing."""
        reader, pending = self._reader, find_pending_id(self._disk)
        if pending is not None and (reader is None or pending.index > reader.applied_index):
            intake = self._store.intake()
            for data in read_verified(self._disk, pending):
                intake.write(data)
            intake.finish(pending.index)
            self._store.adopt(intake)()
            return False
        if reader is None:
            self._report.append("The store is unreadable, so its state was rebuilt from the complete Raft log")
            return False
        before = self._accepted.before_entry
        if before is not None and before <= reader.applied_index and is_whole_history(self._log, before - 1):
            return False
        return self._copy_rows(reader)

    def _copy_rows(self, reader: StoreReader) -> bool:
        intake = self._store.intake()
        intake.write_rows(reader.read_rows(), with_checksums=True)
        intake.finish(reader.applied_index)
        problems = [f"{'corrected' if damage.is_corrected else 'lost'}: {damage}" for damage in reader.damage]
        if not problems and self._disk.exists(damage_marker.PATH):
            problems.append(f"all rows are readable, but {damage_marker.PATH} records that the state may be wrong")
        # A store without checksums can be corrupt without any sign, so a salvage always prefers the log.
        if (problems or self._accepted.corrupt_rows) and is_whole_history(self._log, reader.applied_index):
            intake.drop()
            self._report += [f"corrupt: {damage}" for damage in reader.damage]
            self._report.append("The state was rebuilt from the complete Raft log, so no row is lost")
            return False
        if problems and not self._accepted.corrupt_rows:
            raise DataDamaged(
                f"the store {reader.path} is corrupt ({(reader.damage or problems)[0]}). Nothing was restored. Use "
                "another node's data directory or a backup, or add --salvage to restore the intact rows and list the "
                "others"
            )
        self._store.adopt(intake)()
        self._report += problems
        return not all(damage.is_corrected for damage in reader.damage)

    def _repair(self) -> Losses:
        losses = repair(self._store.txn)
        self._store.checkpoint(self._store.checkpointed_index)
        return losses

    def _finish_salvage(self, losses: Losses) -> None:
        """Cancel the incomplete tasks, and check that a broker can work with the result."""
        store, incomplete = self._store, losses.incomplete

        def cancel() -> None:
            apply = self._start_applying()
            for id in incomplete:
                apply(Cancel([id], 0), 0)
            store.checkpoint(store.checkpointed_index + len(incomplete))

        try:
            retry_if_full(store, cancel)
            retry_if_full(store, lambda: rehearse(store.txn, self._start_applying()))
        except EntryFailed as error:
            raise DataDamaged(
                f"cannot salvage the store, because other data depends on the lost rows ({error.__cause__!r}). Nothing "
                "was restored. Restore a backup instead.\n" + "\n".join(self._report)
            ) from error
        store.rollback()
        self._report += [
            f"task {UUID(bytes=id)} has lost its {part}, and will not run" for id, part in incomplete.items()
        ]
        self._report += [f"{UUID(bytes=id)} has lost its {part}" for id, part in losses.affected.items()]
        self._report += [f"lost the definition of {name}" for name in sorted(losses.definitions)]
        self._report.append(
            "Workers declare their limits, hooks and schedules again when they start. Check those that you set "
            "manually, and use `tq explain` on any task that keeps waiting"
        )

    def _start_applying(self) -> Callable[[Command, int], object]:
        """Return a function that applies a command as the next entry, at a log time, and returns its response."""
        machine = StateMachine(self._store.txn)

        def apply(command: Command, time_ms: int) -> object:
            index = max(machine.index, self._store.checkpointed_index) + 1
            entry = encode_entry(time_ms, [command], max(OLDEST_LIVE, machine.format))
            return apply_entry(machine, index, entry).responses[0]

        return apply


def _describe_omitted(log: OfflineLogReader, before: int, txn: ReadTxn) -> Iterator[str]:
    """Describe the commands from entry ``before`` on, and the submitted tasks that the state therefore lacks."""
    counts: Counter[str] = Counter()
    tasks: dict[bytes, str] = {}
    for _index, data in log.read_entries(before - 1):
        for command in read_commands(data):
            counts[type(command).__name__] += 1
            if isinstance(command, Submit | SubmitGroups):
                tasks |= {spec.id: spec.type for spec in parse_each(command.specs) if isinstance(spec, Spec)}
    commands = ", ".join(f"{count} {name}" for name, count in counts.items())
    yield f"left out the log entries {before} to {log.last_index}, with these commands: {commands or 'none'}"
    for id, type_ in tasks.items():
        if txn.get(Table.TASKS, id) is None:
            yield f"left out the submission of task {UUID(bytes=id)} ({type_})"
