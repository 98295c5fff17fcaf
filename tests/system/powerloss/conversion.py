"""A recorded process that adds checksums to a store: ``python -m tests.system.powerloss.conversion ROOT ACK_LOG HOW``.

It writes a line to the acknowledgement log before and after the conversion.
"""

import os
import sys
from contextlib import closing

from tq.broker.offline.compact import compact
from tq.statemachine import format_version
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealClock, RealDisk

ROWS = [(b"%03d" % number, b"value" * number) for number in range(0, 1_000, 50)]
INDEX = 9


def main(root: str, ack_log: str, how: str) -> None:
    descriptor = os.open(ack_log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    with closing(LmdbStore.open(RealDisk(root), "store", RealClock())) as store:
        format_version.save(store.txn, OLDEST_LIVE)
        store.txn.put_many(Table.SPECS, ROWS)
        store.checkpoint(INDEX)
        os.write(descriptor, b"filled\n")
        if how == "online":
            store.add_checksums_if_small()
            store.checkpoint(INDEX)
    if how == "compact":
        compact(root, RealClock(), lambda _done, _total: None)
    os.write(descriptor, b"converted\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
