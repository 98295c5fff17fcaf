"""Reads the state of a stopped node, as the starting point for a new cluster.

The state includes every entry that the node had synced, whether or not it was committed. A single directory cannot show
which entries were committed, and no accepted task may be lost. The store provides the state up to its checkpoint, and
the log provides the rest. A received snapshot that was not yet installed replaces the store. The directory is not
modified.

Among several directories of a cluster that has lost its quorum, one contains every accepted task that any of them has.
It is the one whose last entry has the highest term, and among those the highest index. The leader of that term had all
those tasks, or it could not have been elected, and this log matches that leader's up to its last entry.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import attrs

from tq.broker.offline.backup_file import BackupHeader
from tq.broker.offline.read_tasks import describe_gap, lock_data_dir
from tq.broker.offline.recover_state import AcceptedLoss, StateRecovery, is_whole_history
from tq.errors import ConfigError, DataDamaged
from tq.model import cbor
from tq.raft.log.voter_lists import MembershipList
from tq.raft.membership import bootstrap
from tq.raft.offline_reader import OfflineLogReader
from tq.raft.snapshots import find_pending_id
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.lmdb_reader import StoreReader, open_reader
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY
from tq.store.tables import Table
from tq.system import RealDisk
from tq.version import VERSION


@attrs.frozen(order=True)
class LogPosition:
    """The position of a log entry. A greater position is newer. The term is 0 if it is unknown."""

    term: int
    index: int

    def __str__(self) -> str:
        return f"entry {self.index} of term {self.term or '?'}"


@attrs.frozen
class StoppedNode:
    """The opened data directory of a stopped node.

    Attributes:
        header: The header that a backup of its store would have, without the size and digest.
        last_entry: The last entry up to which its data is complete.
        cluster_id: The ID of its cluster, or None if that cannot be read.
        data_loss: A description of synced data that is now missing or corrupt, or None.
    """

    header: BackupHeader
    last_entry: LogPosition
    cluster_id: bytes | None
    data_loss: str | None
    _disk: RealDisk
    _reader: StoreReader | None
    _log: OfflineLogReader

    def copy_into(self, store: LmdbStore, accepted: AcceptedLoss) -> tuple[BackupHeader, list[str]]:
        """Durably copy the node's stored state into ``store``, and apply the node's remaining Raft log entries to it.

        Return a header that describes the result, and lines that describe what was repaired or left out. Raises
        ConfigError, DataDamaged, StorageFailed, Unsupported or OSError.
        """
        report = StateRecovery(self._disk, self._reader, self._log, store, accepted).run()
        cluster, name = _decode_cluster(store.txn.get(Table.META, keys.CLUSTER))
        return attrs.evolve(self.header, time_ms=queries.log_time_ms(store.txn), cluster=cluster, name=name), report


@contextmanager
def open_stopped_node(root: str) -> Iterator[StoppedNode]:
    """Lock and open the data directory ``root`` of a stopped node, and determine how much of its data is intact.

    The data consists of the store, or a newer snapshot that was not installed yet, and the Raft log entries after it.
    If there is a gap before the log, the log is unusable, and the data ends with the store or snapshot.

    Raises:
        ConfigError: ``root`` is not a data directory, or a broker is using it.
        DataDamaged, StorageFailed, Unsupported, OSError: The store cannot be opened.
    """
    # A lock file that root created would lock the directory's owner out.
    with lock_data_dir(root, create=False) as disk, ExitStack() as stack:
        pending_snapshot = find_pending_id(disk)
        log = OfflineLogReader(disk, pending_snapshot)
        try:
            reader = stack.enter_context(open_reader(disk, STORE_DIRECTORY))
        except DataDamaged as error:
            if pending_snapshot is None and not is_whole_history(log, None):
                raise DataDamaged(
                    f"cannot restore from {root}: the metadata of its store is corrupt, and its Raft log no longer has "
                    "all entries. Use another node's data directory or a backup"
                ) from error
            reader = None
        meta, store_index = ({}, 0) if reader is None else (reader.meta, reader.applied_index)
        cluster, name = _decode_cluster(meta.get(keys.CLUSTER))
        index = max(log.last_index, store_index)
        members = _read_members(disk, log.read_membership())
        # Describe the data as if it were a backup. There is no backup file, so the size and digest are empty.
        header = BackupHeader(
            index,
            size=0,
            digest=b"",
            time_ms=keys.unpack_u64(meta.get(keys.LOG_TIME)),
            cluster=cluster,
            name=name,
            version=VERSION,
            members=members,
        )
        state_position = LogPosition(0, store_index)
        if pending_snapshot is not None and pending_snapshot.index > state_position.index:
            state_position = LogPosition(pending_snapshot.term, pending_snapshot.index)
        # The data normally ends with the log, but a snapshot that was just received can be newer.
        last_entry = max(state_position, LogPosition(log.last_term, index))
        data_loss = describe_gap(root, state_position.index, log)
        if data_loss is not None:
            last_entry = state_position
        elif not log.is_intact or log.last_index < store_index:
            data_loss = (
                f"the Raft log in {root} is corrupt, and the data ends at entry {index}. Any later changes are missing"
            )
        record = bootstrap.read_identity(disk)
        yield StoppedNode(
            header, last_entry, None if record is None else record.cluster_id, data_loss, disk, reader, log
        )


def rank_by_last_entry(roots: Sequence[str]) -> dict[str, LogPosition]:
    """Return the last complete entry of each data directory, newest first.

    Raises the same errors as ``open_stopped_node``, and ConfigError if the directories belong to different clusters.
    """
    positions: dict[str, LogPosition] = {}
    clusters: dict[bytes, str] = {}
    for root in roots:
        with open_stopped_node(root) as node:
            positions[root] = node.last_entry
            if node.cluster_id is not None:
                clusters[node.cluster_id] = root
    if len(clusters) > 1:
        first, second, *_ = clusters.values()
        raise ConfigError(
            f"{first} and {second} belong to different clusters. Pass only data directories from one cluster"
        )
    return dict(sorted(positions.items(), key=lambda item: item[1], reverse=True))


def _decode_cluster(row: bytes | None) -> tuple[str, str]:
    """Return the cluster's ID in hexadecimal and its name, or ``("", "?")`` if the store has none yet."""
    id, name = cbor.loads(row or cbor.dumps([b"", "?"]))
    return id.hex(), name


def _read_members(disk: RealDisk, voters: MembershipList | None) -> list[list[str]]:
    """Return each cluster member as a list of its node ID and its two addresses, which are empty if unknown.

    ``voters`` is the latest member list in the node's Raft log, or None if the log has none.
    """
    if voters is not None and voters.records:
        return [[id, *(record.addresses or ("", ""))] for id, record in sorted(voters.records.items())]
    # The log has no member list, so the cluster still has the initial members from the node's identity file.
    identity = bootstrap.read_identity(disk)
    initial_members = None if identity is None else identity.members
    return [[id, "", ""] for id in sorted(initial_members or {})]
