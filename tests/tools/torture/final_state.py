"""Compares the stores of stopped nodes.

Timers such as retention keep adding entries to the log of an idle cluster, so its nodes can stop at different indexes.
"""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from tests.tools.torture.failed import TortureFailed
from tq.broker.offline.read_tasks import apply_log, describe_gap, lock_data_dir
from tq.raft.offline_reader import OfflineLogReader
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY
from tq.system import RealClock


def digest_at_newest_index(directories: Sequence[Path]) -> tuple[int, set[bytes]]:
    """Return the highest index that any node has applied, and the set of the nodes' digests at that index.

    A store that is behind gets the missing entries from the node that has applied them. They are not written to disk.
    """
    with ExitStack() as stack:
        disks = {root: stack.enter_context(lock_data_dir(str(root))) for root in directories}
        stores = {
            root: stack.enter_context(closing(LmdbStore.open(disk, STORE_DIRECTORY, RealClock())))
            for root, disk in disks.items()
        }
        newest = max(directories, key=lambda root: stores[root].checkpointed_index)
        index, log = stores[newest].checkpointed_index, OfflineLogReader(disks[newest])
        for root, store in stores.items():
            if store.checkpointed_index < index:
                if gap := describe_gap(str(newest), store.checkpointed_index, log):
                    raise TortureFailed(f"{root} is too far behind for a comparison: {gap}")
                apply_log(log, store, before=index + 1)
        return index, {state_digest(store.txn) for store in stores.values()}
