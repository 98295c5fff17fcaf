"""Locks the data directory of a stopped node, and applies the log entries that follow its store's last checkpoint."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tq import limits
from tq.broker.replica.entry_failure import EntryFailed, apply_entry
from tq.errors import ConfigError, DataDamaged, StorageFailed, Unsupported
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.offline_reader import OfflineLogReader
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.format_version import UnsupportedFormat
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY, Store, StoreFull
from tq.system import RealDisk


@contextmanager
def lock_data_dir(root: str, *, create: bool = True) -> Iterator[RealDisk]:
    """Lock a data directory, so that no broker can start on it.

    Without ``create``, a directory that has no lock file, and is therefore not in use, stays unlocked.

    Raises:
        ConfigError: ``root`` is not a data directory, or a broker is using it.
        StorageFailed: The directory cannot be locked.
    """
    try:
        os.stat(os.path.join(root, STORE_DIRECTORY))
    except PermissionError as error:
        raise StorageFailed(
            f'cannot open the data directory "{root}": {error.strerror}. Check its owner and its parent '
            "directories, or run this command with the broker's user and groups, as with `docker exec -u`"
        ) from error
    except OSError:
        pass  # The next check reports it.
    if not os.path.isdir(os.path.join(root, STORE_DIRECTORY)):
        raise ConfigError(f'"{root}" is not a tq data directory: it has no "{STORE_DIRECTORY}" subdirectory')
    # A broker rejects a new directory on a network file system. That check is not wanted for offline use.
    try:
        disk = RealDisk(root, may_be_remote=True)
        disk.lock(create=create)
    except BlockingIOError as error:
        raise ConfigError(
            f'"{root}" is in use by a running broker. Connect to that broker instead, or stop it first'
        ) from error
    except OSError as error:
        if create or not isinstance(error, FileNotFoundError):
            raise StorageFailed(f'cannot use the data directory "{root}": {error.strerror}') from error
    try:
        yield disk
    finally:
        disk.unlock()


def describe_gap(root: str, state_index: int, log: OfflineLogReader) -> str | None:
    """Describe the entries that are missing between the store and the log, or return None if there is no gap."""
    # The log starts after `base_index`. A log that was never compacted has `FIRST_BASE_INDEX`, and lacks nothing.
    if log.base_index <= max(state_index, FIRST_BASE_INDEX):
        return None
    return (
        f"the data in {root} is incomplete: its store ends at entry {state_index}, but its Raft log starts after "
        f"entry {log.base_index}. All changes after entry {state_index} are missing. A backup may contain more"
    )


def retry_if_full[T](store: Store, change: Callable[[], T]) -> T:
    """Call ``change``. If the store's memory map fills up, roll back, enlarge the map, and call it again."""
    while True:
        try:
            return change()
        except StoreFull:
            store.rollback()
            store.grow()


def apply_log(log: OfflineLogReader, store: LmdbStore, *, persist: bool = False, before: int | None = None) -> None:
    """Apply the log entries that the store does not contain yet, up to but excluding the entry ``before``.

    The changes are written to disk only if ``persist`` is true.

    Raises:
        DataDamaged: The store is corrupt, or the state machine fails on an entry.
        Unsupported: A newer version wrote the store or an entry.
    """
    try:
        retry_if_full(store, lambda: _apply_entries(log, store, persist=persist, before=before))
    except UnsupportedFormat as error:
        raise Unsupported(str(error)) from error
    except EntryFailed as error:
        raise DataDamaged(
            f"{error.summary}. To continue without this entry and the later ones, run `tq restore` on the data "
            f"directory with `--before-entry {error.index}`"
        ) from error


def _apply_entries(log: OfflineLogReader, store: LmdbStore, *, persist: bool, before: int | None) -> None:
    machine, last_index = StateMachine(store.txn, Settings()), store.checkpointed_index
    for index, data in log.read_entries(last_index):
        if before is not None and index >= before:
            break
        # An entry without data holds no command for the state machine.
        if data:
            old_format = machine.format
            apply_entry(machine, index, data)
            if old_format < OLDEST_LIVE <= machine.format:
                store.add_checksums_if_small()
        last_index = index
        if persist and store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
            store.checkpoint(last_index)
    if persist:
        store.checkpoint(last_index)
