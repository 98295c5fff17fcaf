"""The state of a node that does not run, for a new cluster to begin with: all that was synced there, whether it was
committed or not. Who has only this one directory left cannot know what was, and an accepted task must not be missing.

Theory. Its store is as of a checkpoint, its log has what came then. A snapshot that it was about to take counts in the
place of the store. The directory stays as it is.

Of several directories of a cluster that lost its majority, one has all accepted tasks that any of them has: the one
whose last entry is of the latest term, and of those the one with the most entries. Whoever led that term had them, or
could not have been elected, and up to its last entry this log is a copy of that leader's.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

import attrs

from tq import limits
from tq.broker.offline.backup_file import BackupHeader
from tq.broker.offline.read_tasks import STORE_DIRECTORY, apply_log, describe_gap, lock_data_dir
from tq.broker.replica.snapshot_install import SnapshotLoader
from tq.errors import ConfigError
from tq.model import cbor
from tq.raft.log.voter_lists import MembershipList
from tq.raft.membership import bootstrap
from tq.raft.offline_reader import OfflineLogReader
from tq.raft.snapshots import find_pending_id, open_pending_snapshot
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.lmdb_store import LmdbStore
from tq.store.store import CopyFailed
from tq.store.tables import Table
from tq.store.txn import ReadTxn
from tq.system import Clock, RealDisk
from tq.version import VERSION


@attrs.frozen(order=True)
class LogPosition:
    """An entry of the log; the highest one is the newest. term: 0 if nobody knows it."""

    term: int
    index: int

    def __str__(self) -> str:
        return f"entry {self.index} of term {self.term or '?'}"


@attrs.frozen
class StoppedNode:
    """
    Attributes:
        last: up to which entry it has all.
        cluster_id: as it was when it last ran; None: that cannot be read.
        head: as a backup of its store would say; without size and digest.
        missing: what was synced and is not whole any more, for people; None: nothing.
    """

    header: BackupHeader
    last_entry: LogPosition
    cluster_id: bytes | None
    data_loss: str | None
    _disk: RealDisk
    _store: LmdbStore
    _log: OfflineLogReader

    def copy_into(self, store: LmdbStore) -> BackupHeader:
        """``store`` has all of it, durably. Returns ``head`` as of then: the log may know a later time, and the name of
        the cluster. Raises ConfigError, DataDamaged, StorageFailed, Unsupported, OSError."""
        self._copy_state(store)
        apply_log(self._log, store, persist=True)
        cluster, name = _read_cluster(store.txn)
        return attrs.evolve(self.header, time_ms=queries.log_time_ms(store.txn), cluster=cluster, name=name)

    def _copy_state(self, store: LmdbStore) -> None:
        intake = store.intake()
        pending = open_pending_snapshot(self._disk)
        if pending is not None:
            with closing(pending):
                if pending.id.index > self._store.checkpointed_index:
                    SnapshotLoader(pending, intake).run()
                    store.adopt(intake)
                    return
        try:
            with closing(self._store.copy(limits.DAY_MS)) as copy:
                while data := copy.read():
                    intake.write(data)
        except CopyFailed as error:
            raise ConfigError(f"cannot copy the stopped node's store: {error}") from error
        intake.finish(self._store.checkpointed_index)
        store.adopt(intake)


@contextmanager
def open_stopped_node(root: str, clock: Clock) -> Iterator[StoppedNode]:
    """The node whose data directory is ``root``.

    Raises:
        ConfigError: there is no data directory, or a broker runs on it.
        DataDamaged, StorageFailed, Unsupported: of its store. OSError.
    """
    with lock_data_dir(root) as disk, closing(LmdbStore.open(disk, STORE_DIRECTORY, clock)) as store:
        pending = find_pending_id(disk)
        log = OfflineLogReader(disk, pending)
        cluster, name = _read_cluster(store.txn)
        index = max(log.last_index, store.checkpointed_index)
        members = _read_members(disk, log.read_membership())
        head = BackupHeader(index, 0, b"", queries.log_time_ms(store.txn), cluster, name, VERSION, members)
        state = LogPosition(0, store.checkpointed_index)
        if pending is not None and pending.index > state.index:
            state = LogPosition(pending.term, pending.index)
        last = max(state, LogPosition(log.last_term, max(log.last_index, store.checkpointed_index)))
        missing = describe_gap(root, state.index, log)
        if missing is not None:
            last = state
        elif not log.is_intact or log.last_index < store.checkpointed_index:
            missing = (
                f"the Raft log in {root} is corrupt after entry {log.last_index}, so all later changes are missing"
            )
        record = bootstrap.read_identity(disk)
        yield StoppedNode(head, last, None if record is None else record.cluster_id, missing, disk, store, log)


def rank_by_last_entry(roots: Sequence[str], clock: Clock) -> dict[str, LogPosition]:
    """How far each has all, the newest first. Raises as ``stopped``; ConfigError: they are of different clusters."""
    found: dict[str, LogPosition] = {}
    clusters: dict[bytes, str] = {}
    for root in roots:
        with open_stopped_node(root, clock) as node:
            found[root] = node.last_entry
            if node.cluster_id is not None:
                clusters[node.cluster_id] = root
    if len(clusters) > 1:
        first, second, *_ = clusters.values()
        raise ConfigError(
            f"{first} and {second} belong to different clusters. Pass only data directories from one cluster"
        )
    return dict(sorted(found.items(), key=lambda item: item[1], reverse=True))


def _read_cluster(txn: ReadTxn) -> tuple[str, str]:
    """Its id and name."""
    id, name = cbor.loads(txn.get(Table.META, keys.CLUSTER) or cbor.dumps([b"", "?"]))
    return id.hex(), name


def _read_members(disk: RealDisk, voters: MembershipList | None) -> list[list[str]]:
    """As ``Head`` has them; without addresses where the log has none."""
    if voters is not None and voters.records:
        return [[id, *(seat.addresses or ("", ""))] for id, seat in sorted(voters.records.items())]
    record = bootstrap.read_identity(disk)
    return [[id, "", ""] for id in sorted((record and record.members) or {})]
