"""Reads the tasks in a data directory without a broker, such as one that was moved aside during a rebuild.

The store is opened as a broker would open it. Log entries after its last checkpoint are applied in a transaction that
is never committed. This shows everything that the directory contains, including entries that no other node had, and
leaves it unchanged.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from tq import limits
from tq.errors import ConfigError, DataDamaged, StorageFailed
from tq.model.views import TaskView
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.offline_reader import OfflineLogReader
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.views import queries
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY, StoreFull
from tq.store.txn import ReadTxn
from tq.system import RealClock, RealDisk


@contextmanager
def lock_data_dir(root: str) -> Iterator[RealDisk]:
    """Lock a data directory, so that no broker can start on it.

    Raises:
        ConfigError: ``root`` is not a data directory, or a broker is using it.
        StorageFailed: The directory cannot be locked.
    """
    if not os.path.isdir(os.path.join(root, STORE_DIRECTORY)):
        raise ConfigError(f'"{root}" is not a tq data directory: it has no "{STORE_DIRECTORY}" subdirectory')
    # A broker rejects a new directory on a network file system. That check is not wanted for offline use.
    disk = RealDisk(root, may_be_remote=True)
    try:
        disk.lock()
    except BlockingIOError as error:
        raise ConfigError(
            f'"{root}" is in use by a running broker. Connect to that broker instead, or stop it first'
        ) from error
    except OSError as error:
        raise StorageFailed(f'cannot use the data directory "{root}": {error.strerror}') from error
    try:
        yield disk
    finally:
        disk.unlock()


@contextmanager
def open_state(root: str) -> Iterator[ReadTxn]:
    """Yield a read-only view of the state in a data directory, for the state machine's queries.

    Raises:
        ConfigError: ``root`` is not a data directory, or a broker is using it.
        DataDamaged: The store is corrupt, or entries between the store and the log are missing.
        StorageFailed, Unsupported: The store cannot be opened.
    """
    with lock_data_dir(root) as disk, closing(LmdbStore.open(disk, STORE_DIRECTORY, RealClock())) as store:
        log = OfflineLogReader(disk)
        if gap := describe_gap(root, store.checkpointed_index, log):
            raise DataDamaged(gap)
        apply_log(log, store)
        yield store.txn


def describe_gap(root: str, state_index: int, log: OfflineLogReader) -> str | None:
    """Describe the entries that are missing between the store and the log, or return None if there is no gap."""
    # The log starts after `base_index`. A log that was never compacted has `FIRST_BASE_INDEX`, and lacks nothing.
    if log.base_index <= max(state_index, FIRST_BASE_INDEX):
        return None
    return (
        f"the data in {root} is incomplete: its store ends at entry {state_index}, but its Raft log starts after "
        f"entry {log.base_index}. All changes after entry {state_index} are missing. A backup may contain more"
    )


def iter_tasks(txn: ReadTxn, filter: dict[str, Any], parts: int = 0) -> Iterator[TaskView]:
    """Yield the tasks that match ``filter``, as the broker would return them to a client.

    ``filter`` is a filter map as a client sends it. ``parts`` is a bit mask of optional task data to include, such as
    the result or the attempt history. Raises InvalidRequest if the filter is invalid.
    """
    cursor: bytes | None = None
    while True:
        rows, cursor = queries.list_tasks(txn, filter, limits.LIST_TASKS_MAX, cursor)
        for row in rows:
            yield queries.get_task(txn, row["id"], parts) if parts else row
        if cursor is None:
            return


def apply_log(log: OfflineLogReader, store: LmdbStore, *, persist: bool = False) -> None:
    """Bring the store up to date by applying the log entries that it does not contain yet.

    An LMDB store has a fixed maximum size. If the store fills up, the uncommitted changes are rolled back, the size is
    increased, and the entries are applied again. The changes are written to disk only if ``persist`` is true.
    """
    while not _try_apply_log(log, store, persist=persist):
        store.rollback()
        store.grow()


def _try_apply_log(log: OfflineLogReader, store: LmdbStore, *, persist: bool) -> bool:
    """Apply the log entries after the store's checkpoint. Return False if the store's memory map is too small.

    The changes are written to disk only if ``persist`` is true.
    """
    machine, last_index = StateMachine(store.txn, Settings()), store.checkpointed_index
    try:
        for index, data in log.read_entries(last_index):
            # An entry without data holds no command for the state machine.
            if data:
                machine.apply(index, data)
            last_index = index
            if persist and store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
                store.checkpoint(last_index)
        if persist:
            store.checkpoint(last_index)
    except StoreFull:
        return False
    return True
