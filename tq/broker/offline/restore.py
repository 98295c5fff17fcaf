"""Starts a new cluster from a backup or from the data directory of a stopped node.

- The old cluster may have committed entries after the backup, and its workers may still be acting on them. The new log
  therefore starts at an index that the old one cannot have reached: the wall clock in microseconds. Fencing tokens are
  derived from log indexes, so every new token is higher than all old ones.
- The old workers' sessions are closed by entries that are applied here, once, as if the workers had deregistered. Their
  tasks are queued again, without counting an attempt or a crash.
- Only one node is restored. The nodes that form the new cluster with it receive its state
  (``raft/membership/bootstrap.py``).
- The directory is marked before anything is written, and the mark is removed last. No broker starts on an interrupted
  restore, and the next restore starts it from scratch.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import attrs

from tq import limits
from tq.broker.offline import rebuild
from tq.broker.offline.backup_file import BackupHeader, Stream, read_header, read_state
from tq.broker.offline.read_tasks import retry_if_full
from tq.broker.offline.recover_state import NO_LOSS, AcceptedLoss
from tq.broker.offline.stopped_node import LogPosition, open_stopped_node
from tq.broker.server.addresses import UNIX_SOCKET_NAME
from tq.errors import ConfigError
from tq.raft.log import checksummed_file
from tq.raft.log.recovery import create_restored_journal
from tq.raft.membership import bootstrap, other_clusters, rollback_detection
from tq.raft.membership.bootstrap import SET_ASIDE_PATTERN
from tq.statemachine.access.keyring import Keyring
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.attempts.session_state import load_sessions
from tq.statemachine.commands import SessionClose
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store import keys
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY, Store
from tq.store.tables import Table
from tq.system import LOCK_NAME, Clock, Disk, Random, RealDisk

DIRECTORIES = ("raft", "store", "store.new", "store.next")
WAITING_NODE_FILES = frozenset(
    {bootstrap.FILE_NAME, other_clusters.FILE_NAME, rollback_detection.FILE_NAME, UNIX_SOCKET_NAME}
)
"""The files that a broker writes before it belongs to a cluster. They hold neither tasks nor votes."""


@attrs.frozen
class RestoreResult:
    """The result of a restore.

    Attributes:
        tasks: The number of tasks in each state.
        keys: The names of the valid API keys.
        data_loss: For a stopped node, a description of the data that its directory has lost, or None.
        last_entry: For a stopped node, the last entry up to which its data is complete, unless entries were left out.
        report: For a stopped node, lines that describe what was repaired or left out.
    """

    header: BackupHeader
    tasks: dict[str, int]
    keys: list[str]
    data_loss: str | None = None
    last_entry: LogPosition | None = None
    report: Sequence[str] = ()


def begin(disk: Disk, random: Random, node_id: str) -> None:
    """Mark a data directory as being restored, so that no broker starts on it until the restore has finished.

    The remains of an interrupted restore are deleted first. Otherwise, the directory must have no data. The identity of
    a node that was never admitted to a cluster does not count as data, and neither do ``lost-N`` subdirectories, which
    hold data that was moved aside earlier.

    Raises:
        ConfigError: The directory holds data.
        OSError: The disk failed.
    """
    record = bootstrap.read_identity(disk)
    is_unadmitted = record is not None and not record.is_formed and not record.is_restored
    if _is_interrupted(record):
        _clear(disk)
    elif (names := _data_files(disk)) and not (is_unadmitted and set(names) <= WAITING_NODE_FILES):
        check_not_restored(disk)
        raise ConfigError(
            f"cannot restore: the data directory is not empty ({', '.join(names[:4])}), and a restore never "
            "overwrites data. Stop the broker, move the files elsewhere, and run this command again"
        )
    bootstrap.begin_restoring(disk, random, node_id)


def check_not_restored(disk: Disk) -> None:
    """Raise ConfigError if the directory holds a completed restore whose cluster has not formed yet."""
    record = bootstrap.read_identity(disk)
    # The directory's identity record has ``is_restored`` from the start of a restore until the new cluster forms. Its
    # ``admitted_index`` is set only when the restore finishes, so it tells a completed restore from an interrupted one.
    if record is not None and record.is_restored and record.admitted_index:
        raise ConfigError(
            "the data directory was already restored, and a restore never overwrites data. Nothing was changed. "
            "Start the brokers to use the restored state. To restore something else, first move the files elsewhere"
        )


def prepare_new_cluster(store: Store, wall_ms: int, *, with_keys: bool = True) -> int:
    """Durably turn a restored state into that of a new cluster, and return the index after which the new log starts.

    Without ``with_keys``, the API keys are deleted. If the store is full, it is enlarged and the work is repeated.
    """
    return retry_if_full(store, lambda: _try_prepare_new_cluster(store, wall_ms, with_keys=with_keys))


def restore(
    disk: RealDisk, clock: Clock, random: Random, node_id: str, stream: Stream, *, with_keys: bool = True
) -> RestoreResult:
    """Restore a backup into a data directory, so that a broker can start on it. A failure leaves the directory
    unchanged.

    Raises:
        ConfigError, DataDamaged, StorageFailed, Unsupported, OSError: The restore failed.
    """
    header = read_header(stream)

    def fill(store: LmdbStore) -> tuple[BackupHeader, list[str]]:
        """Copy the backup's data into a staging file (``intake``), and then make that file the store's state."""
        intake = store.intake()
        for data in read_state(stream, header):
            intake.write(data)
        intake.finish(header.index)
        intake.add_checksums(lambda _size: None)
        store.adopt(intake)()
        return header, []

    return _restore(disk, clock, random, node_id, header, fill, with_keys=with_keys)


def restore_node(
    disk: RealDisk,
    clock: Clock,
    random: Random,
    node_id: str,
    root: str,
    *,
    with_keys: bool = True,
    accepted: AcceptedLoss = NO_LOSS,
) -> RestoreResult:
    """Restore a cluster from the data directory ``root`` of a stopped node, instead of from a backup file.

    The data is copied into ``disk``, and a failure leaves ``disk`` unchanged. The result also reports up to which log
    entry the stopped node's data was complete, and any data that it had lost.
    """
    with open_stopped_node(root) as node:
        fill = partial(node.copy_into, accepted=accepted)
        result = _restore(disk, clock, random, node_id, node.header, fill, with_keys=with_keys)
        last_entry = node.last_entry if accepted.before_entry is None else None
        return attrs.evolve(result, data_loss=node.data_loss, last_entry=last_entry)


@contextmanager
def move_aside(disk: Disk, random: Random, node_id: str) -> Iterator[str]:
    """Move the node's own data into a ``lost-N`` subdirectory to restore from there, and yield its name.

    If the block fails, the data is moved back. If the process is killed, no broker starts on the directory, and the
    next call yields the same subdirectory.

    Raises:
        ConfigError: the directory holds nothing to restore.
        OSError: the disk failed.
    """
    record, names = bootstrap.read_identity(disk), disk.list()
    with ExitStack() as undo:
        if _is_interrupted(record):  # An earlier call has moved the data, into the subdirectory with the highest N.
            # Comparing the lengths first sorts "lost-10" after "lost-9".
            subdirectory = max(
                filter(SET_ASIDE_PATTERN.fullmatch, names), key=lambda name: (len(name), name), default=None
            )
        elif record is not None or STORE_DIRECTORY in names:
            old_identity = checksummed_file.read(disk, bootstrap.FILE_NAME)
            undo.callback(_move_back, disk, names, old_identity)
            # This moves the files, and writes a new identity with which no broker starts on the directory.
            _incarnation, subdirectory = rebuild.begin(disk, random, node_id)
        else:
            subdirectory = None
        if subdirectory is None:
            raise ConfigError("the data directory contains no data to restore. Check that its disk is mounted")
        yield subdirectory
        undo.pop_all()


def _move_back(disk: Disk, names: Collection[str], old_identity: bytes | None) -> None:
    """Undo ``rebuild.begin`` after a failed restore.

    ``names`` lists the directory's original entries. ``old_identity`` is the original content of its identity file.
    That file is restored after the data, so that no broker can start on an incomplete directory.
    """
    if _is_interrupted(bootstrap.read_identity(disk)):
        # The directory is still marked as holding an unfinished restore. The next restore clears such a directory, so
        # the original files are safer where they are.
        return
    created = [name for name in disk.list() if SET_ASIDE_PATTERN.fullmatch(name) and name not in names]
    for subdirectory in created:
        for name in disk.list(subdirectory):
            if name != bootstrap.FILE_NAME:
                disk.rename(f"{subdirectory}/{name}", name)
        disk.sync_directory(subdirectory)
    disk.sync_directory()
    _reset_identity(disk, old_identity)
    for subdirectory in created:
        for name in disk.list(subdirectory):
            disk.remove(f"{subdirectory}/{name}")
        disk.remove(subdirectory)


def _is_interrupted(record: bootstrap.IdentityRecord | None) -> bool:
    """Return whether a data directory's identity record marks a restore that was started but not finished.

    A restore sets ``is_restored`` when it starts, and ``admitted_index`` only when it finishes.
    """
    return record is not None and record.is_restored and not record.admitted_index


def _clear(disk: Disk) -> None:
    """Remove the log and store that an unfinished restore has written.

    The identity file stays. It marks the restore as unfinished, so that no broker starts on the directory.
    """
    for name in _data_files(disk):
        # These directories hold the log and the store. Each must be emptied before it can be removed.
        if name in DIRECTORIES:
            for part in disk.list(name):
                disk.remove(f"{name}/{part}")
            disk.remove(name)
    disk.sync_directory()


def _abandon(disk: Disk, old_identity: bytes | None) -> None:
    """Undo a failed restore: delete what it wrote, then put the previous identity file back.

    If the deletion fails, the directory stays marked as being restored, so that no broker starts on it.
    """
    _clear(disk)
    _reset_identity(disk, old_identity)


def _reset_identity(disk: Disk, data: bytes | None) -> None:
    """Put back the identity file's earlier content, or delete the file if ``data`` is None."""
    if data is not None:
        checksummed_file.replace(disk, bootstrap.FILE_NAME, data)
    elif disk.exists(bootstrap.FILE_NAME):
        disk.remove(bootstrap.FILE_NAME)
        disk.sync_directory()


def _restore(
    disk: RealDisk,
    clock: Clock,
    random: Random,
    node_id: str,
    header: BackupHeader,
    fill: Callable[[LmdbStore], tuple[BackupHeader, list[str]]],
    *,
    with_keys: bool,
) -> RestoreResult:
    """Mark a data directory as being restored, let ``fill`` populate its store, and make it ready for a new cluster.

    ``header`` describes the data to restore. ``fill`` returns the final header, which may be more recent if it has
    applied log entries, and a report. Without ``with_keys``, the API keys in the data are deleted. Everything is undone
    if any step fails.
    """
    if clock.wall_ms() < header.time_ms - limits.CLOCK_OFFSET_LEAD_MS_MAX:
        raise ConfigError(
            "cannot restore: this machine's clock is earlier than the time when the backup was created. Correct the "
            "clock, and run this command again"
        )
    with ExitStack() as undo:
        # `begin` overwrites the file that identifies the node and its cluster, so save its content for the undo.
        old_identity = checksummed_file.read(disk, bootstrap.FILE_NAME)
        begin(disk, random, node_id)
        undo.callback(_abandon, disk, old_identity)
        with closing(LmdbStore.open(disk, STORE_DIRECTORY, clock)) as store:
            header, report = fill(store)
            last_index = prepare_new_cluster(store, clock.wall_ms(), with_keys=with_keys)
            task_counts, key_names = StateMachine(store.txn).task_counts, sorted(Keyring(store.txn).active)
        finish(disk, random, last_index)
        undo.pop_all()
    return RestoreResult(header, task_counts, key_names, report=report)


def finish(disk: Disk, random: Random, index: int) -> None:
    """Complete a restore by creating an empty Raft log after ``index`` and marking the directory as ready for a broker.

    Raises OSError if the disk fails.
    """
    create_restored_journal(disk, random, index)
    bootstrap.finish_restoring(disk, index)


def _data_files(disk: Disk) -> list[str]:
    """Return the directory's entries, except for empty markers and the directories of files that were moved aside."""
    excluded = (LOCK_NAME, bootstrap.NEW_CLUSTER_FILE, rebuild.LOST_AND_FOUND)
    return [name for name in disk.list() if name not in excluded and not SET_ASIDE_PATTERN.fullmatch(name)]


def _try_prepare_new_cluster(store: Store, wall_ms: int, *, with_keys: bool) -> int:
    """Turn a restored state into that of a new cluster, and return the log index at which it is checkpointed.

    This closes all worker sessions and deletes the old cluster's ID. Without ``with_keys``, it also deletes the API
    keys. Raises StoreFull if the store must grow first.
    """
    txn = store.txn
    if not with_keys:
        Keyring(txn).delete_all(txn)
    sessions = sorted(load_sessions(txn))
    # Fencing tokens derive from log indexes, so the new log must start above every index of the old cluster. No log
    # grows by an entry per microsecond, so the Unix time in microseconds is high enough.
    last_index = max(store.checkpointed_index + len(sessions) + 1, wall_ms * 1000)
    machine = StateMachine(txn)
    # Each session is closed by its own entry. These entries take the indexes just below ``last_index``.
    for index, session in enumerate(sessions, last_index - len(sessions)):
        machine.apply(index, encode_entry(wall_ms, [SessionClose(session)], max(OLDEST_LIVE, machine.format)))
        if store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
            store.checkpoint(index)
    txn.delete(Table.META, keys.CLUSTER)
    store.checkpoint(last_index)
    return last_index
