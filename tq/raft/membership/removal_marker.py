"""The stored fact that this node was removed from its cluster.

A removed node may never receive the log entry that removes it. Without this file, it would serve its outdated state
after a restart during which no member is reachable. The fact has a file of its own because older releases reject
additional fields in the identity file. The file names an incarnation, so it does not apply to a node that was added
again.
"""

from typing import Final

from tq.errors import StorageFailed
from tq.raft.log import checksummed_file
from tq.system import Disk

FILE_NAME: Final = "removed"


def is_stored(disk: Disk, incarnation: bytes) -> bool:
    """Return whether the marker file records that the data directory with the id ``incarnation`` was removed.

    Raises StorageFailed.
    """
    try:
        return checksummed_file.read(disk, FILE_NAME) == incarnation
    except OSError as error:
        raise StorageFailed(
            f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
        ) from error


def store(disk: Disk, incarnation: bytes, *, is_removed: bool) -> None:
    """Create or delete the marker file that shows that this node was removed from its cluster.

    The change is durable. Raises StorageFailed.
    """
    if is_removed == is_stored(disk, incarnation):
        return
    try:
        if is_removed:
            checksummed_file.replace(disk, FILE_NAME, incarnation)
        else:
            disk.remove(FILE_NAME)
            disk.sync_directory()
    except OSError as error:
        raise StorageFailed(
            f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
        ) from error
