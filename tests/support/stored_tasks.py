"""Reads the tasks in a data directory without a broker.

Log entries after the store's last checkpoint are applied in a transaction that is never committed, so the directory
stays unchanged.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from tq import limits
from tq.broker.offline.read_tasks import apply_log, describe_gap, lock_data_dir
from tq.errors import DataDamaged
from tq.model.views import TaskView
from tq.raft.offline_reader import OfflineLogReader
from tq.statemachine.views import queries
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY
from tq.store.txn import ReadTxn
from tq.system import RealClock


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
