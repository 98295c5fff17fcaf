"""The tasks of a data directory that no broker runs on, such as one that was put aside when its node was rebuilt.

It is opened as a broker would open its store, and what stands in the log behind the last checkpoint is
applied to a transaction that is never committed. So all is shown that this directory knows, also what only
its own node had, and it stays as it is.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from tq import limits
from tq.errors import ConfigError, DataDamaged, StorageFailed
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.offline_reader import OfflineLogReader
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.views import queries
from tq.store.lmdb_store import LmdbStore
from tq.store.store import StoreFull
from tq.store.txn import ReadTxn
from tq.system import RealClock, RealDisk

STORE_DIRECTORY = "store"


@contextmanager
def lock_data_dir(root: str) -> Iterator[RealDisk]:
    """The data directory ``root``, and no broker starts on it meanwhile. Raises ConfigError: there is none, or one
    runs; StorageFailed."""
    if not os.path.isdir(os.path.join(root, STORE_DIRECTORY)):
        raise ConfigError(f'"{root}" is not a tq data directory: it has no "{STORE_DIRECTORY}" subdirectory')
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
    """The state that ``root`` holds, for ``tq.statemachine.views.queries``.

    Raises:
        ConfigError: there is no data directory, or a broker runs on it.
        DataDamaged: what came after its store is missing. Of its store, too, as StorageFailed and Unsupported.
    """
    with lock_data_dir(root) as disk, closing(LmdbStore.open(disk, STORE_DIRECTORY, RealClock())) as store:
        log = OfflineLogReader(disk)
        if gap := describe_gap(root, store.checkpointed_index, log):
            raise DataDamaged(gap)
        apply_log(log, store)
        yield store.txn


def describe_gap(root: str, state_index: int, log: OfflineLogReader) -> str | None:
    """What is missing between its state and its log; None: nothing."""
    if log.base_index <= max(state_index, FIRST_BASE_INDEX):
        return None
    return (
        f"the data in {root} is incomplete: its store ends at entry {state_index}, but its Raft log starts after "
        f"entry {log.base_index}. All changes after entry {state_index} are missing. A backup may contain more"
    )


def iter_tasks(txn: ReadTxn, filter: dict[str, Any], parts: int = 0) -> Iterator[dict[str, Any]]:
    """All that match, as GET_TASK shows them; filter and parts as on the wire. Raises InvalidRequest."""
    cursor: bytes | None = None
    while True:
        rows, cursor = queries.list_tasks(txn, filter, limits.LIST_TASKS_MAX, cursor)
        for row in rows:
            yield queries.get_task(txn, row["id"], parts) if parts else row
        if cursor is None:
            return


def apply_log(log: OfflineLogReader, store: LmdbStore, *, persist: bool = False) -> None:
    """What came after the store's checkpoint. is_kept: make it durable."""
    while not _try_apply_log(log, store, persist=persist):
        store.rollback()
        store.grow()


def _try_apply_log(log: OfflineLogReader, store: LmdbStore, *, persist: bool) -> bool:
    """False: the map of the store is too small."""
    machine, last = StateMachine(store.txn, Settings()), store.checkpointed_index
    try:
        for index, data in log.read_entries(last):
            if data:
                machine.apply(index, data)
            last = index
            if persist and store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
                store.checkpoint(last)
        if persist:
            store.checkpoint(last)
    except StoreFull:
        return False
    return True
