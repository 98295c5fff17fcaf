"""The stored reason why a cluster node's store must not be used again.

A node may not notice the same damage again for a long time. Without this file, a supervisor's restart would return it
to service, and nobody would repair it. The file is in the store's directory, so replacing the store removes it.
"""

from typing import Final

from tq.errors import DataDamaged, StorageFailed
from tq.raft.log import checksummed_file
from tq.store.store import STORE_DIRECTORY
from tq.system import Disk

PATH: Final = f"{STORE_DIRECTORY}/corrupt"


def store(disk: Disk, damage: DataDamaged) -> None:
    """Durably record the damage. Raises DataDamaged with both reasons if the disk fails."""
    try:
        checksummed_file.replace(disk, PATH, damage.message.encode(errors="replace"))
        disk.sync_directory(STORE_DIRECTORY)
    except OSError as error:
        raise DataDamaged(f"{damage.message}. The node also cannot write {PATH}: {error.strerror or error}") from error


def check(disk: Disk) -> None:
    """Raise DataDamaged if damage was recorded, or StorageFailed if the disk fails."""
    try:
        reason = checksummed_file.read(disk, PATH)
    except OSError as error:
        raise StorageFailed(f"cannot read {PATH} in the data directory: {error.strerror or error}") from error
    if reason is not None:
        raise DataDamaged(f"the file {PATH} records why this node stopped: {reason.decode(errors='replace')}")
