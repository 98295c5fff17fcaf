"""What a node has learned about clusters that it does not belong to. ``bootstrap.py`` has the rules that use it.

The facts are stored because they must outlive a restart during which the other nodes are unreachable. They have a file
of their own because older releases reject additional fields in the identity file. The file exists only while there is
something to store.
"""

from typing import Final

import attrs

from tq.errors import DataDamaged, StorageFailed
from tq.model import cbor
from tq.raft.log import checksummed_file
from tq.system import Disk

FILE_NAME: Final = "other-clusters"
MAGIC: Final = b"tqOC"


@attrs.frozen
class ClusterMember:
    """A node that introduced itself with a cluster id while this node belonged to no cluster."""

    node_id: str
    cluster_id: bytes


class OtherClusters:
    """The durable record of other clusters that have contacted this node. Every change is synced before it returns.

    Attributes:
        known_member: the node that proved that a cluster already exists, if any.
        foreign_peers: configured peers that belonged to another cluster when they were last seen.

    Raises:
        DataDamaged: the file is corrupt.
        StorageFailed: the file cannot be read or written.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.known_member: ClusterMember | None = None
        self.foreign_peers: frozenset[str] = frozenset()
        try:
            data = checksummed_file.read(disk, FILE_NAME)
            if data is not None:
                known_member, foreign_peers, *_ = cbor.loads(checksummed_file.verify_checksum(MAGIC, data))
                self.known_member = None if known_member is None else ClusterMember(*known_member)
                self.foreign_peers = frozenset(foreign_peers)
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error
        except (ValueError, TypeError) as error:
            raise DataDamaged(
                f"cannot read the file {FILE_NAME} in the data directory: {error}. It holds no tasks, but it records "
                "that another cluster exists. Make sure that the nodes of that cluster are running, "
                "then delete the file"
            ) from error

    def set_known_member(self, known_member: ClusterMember | None) -> None:
        """Store the node that showed that a cluster already exists, or forget it if ``known_member`` is None."""
        self._store(known_member, self.foreign_peers)

    def set_foreign(self, peer: str, *, is_foreign: bool) -> None:
        """Store whether the configured ``peer`` belongs to a different cluster."""
        self._store(self.known_member, self.foreign_peers | {peer} if is_foreign else self.foreign_peers - {peer})

    def _store(self, known_member: ClusterMember | None, foreign_peers: frozenset[str]) -> None:
        """Durably store any change, and delete the file if there is nothing to store. Raises StorageFailed."""
        if (known_member, foreign_peers) == (self.known_member, self.foreign_peers):
            return
        try:
            if known_member is None and not foreign_peers:
                self._disk.remove(FILE_NAME)
                self._disk.sync_directory()
            else:
                fields = [
                    None if known_member is None else [known_member.node_id, known_member.cluster_id],
                    sorted(foreign_peers),
                ]
                checksummed_file.replace(
                    self._disk, FILE_NAME, checksummed_file.add_checksum(MAGIC, cbor.dumps(fields))
                )
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error
        self.known_member, self.foreign_peers = known_member, foreign_peers
