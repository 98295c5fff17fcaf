"""The data directory of a node that is rebuilt, or added again after it was removed: what was there is put aside, and
another identity takes its place.

Theory
- Nothing is removed. What was there goes to ``lost-N`` inside the data directory: a rename always works there, and
  takes no room, even if the directory is a disk of its own.
- **The new identity is written before anything moves**, in the place of the old one by one rename, after a copy of
  that. From then on no broker starts on the directory (``identity.py``) until the cluster has admitted it. The other
  way round, a stop in between would leave a formed identity without its log: the very node that forgot its votes.
- So a stop at any point is made good by the same call again. The incarnation stays
  the same, and the cluster answers the same.
- **A node that was removed** does so by itself when it starts and one of the others says so. It then waits to be added.
"""

from __future__ import annotations

from typing import Final

from tq.errors import ConfigError, StorageFailed
from tq.raft.log import checksummed_file
from tq.raft.log.recovery import has_journal
from tq.raft.log.segments import DIRECTORY as JOURNAL_DIRECTORY
from tq.raft.membership import bootstrap, rollback_detection
from tq.raft.membership.bootstrap import SET_ASIDE_PATTERN
from tq.system import LOCK_NAME, Disk, Random

DATA_DIRECTORIES: Final = (JOURNAL_DIRECTORY, "store")
LOST_AND_FOUND: Final = "lost+found"
"""Exists at the root of a file system and belongs to root, so the broker's user cannot move it."""


def is_rebuilt(disk: Disk, node_id: str) -> bool:
    """Whether the directory is rebuilt, and no broker has been started on it since.

    Raises:
        ConfigError: it is another node's. OSError.
    """
    record = bootstrap.read_identity(disk)
    if record is not None and record.node_id != node_id:
        raise ConfigError(
            f'node.id = "{node_id}", but the data directory belongs to "{record.node_id}". Use that node\'s '
            "configuration file"
        )
    return record is not None and record.is_joiner and record.is_formed and not (record.has_log or has_journal(disk))


def begin(disk: Disk, random: Random, node_id: str, cluster_id: bytes | None = None) -> tuple[bytes, str | None]:
    """Put aside what is there. Returns the new incarnation, and the directory below the data directory that has the old
    files, if there were any. cluster_id: a broker may start, and waits to be added there. Raises OSError."""
    record = bootstrap.read_identity(disk)
    is_begun = record is not None and record.is_joiner and not record.is_formed
    numbers = [int(found[1]) for name in disk.list() if (found := SET_ASIDE_PATTERN.fullmatch(name))]
    number = max(numbers, default=0) + (0 if is_begun and numbers else 1)
    aside = f"lost-{number}"
    to_move = _files_to_move(disk, is_resuming=is_begun)
    if to_move or (not is_begun and disk.exists(bootstrap.FILE_NAME)):
        disk.make_directory(aside)
        disk.sync_directory()
        if not is_begun:
            _copy_file(disk, bootstrap.FILE_NAME, f"{aside}/{bootstrap.FILE_NAME}")
            disk.sync_directory(aside)
    incarnation = bootstrap.begin_joining(disk, random, node_id, cluster_id)
    for name in to_move:
        place = f"{aside}/{name}"
        while disk.exists(place):
            place += "~"
        disk.rename(name, place)
    if disk.exists(aside):
        disk.sync_directory(aside)
    disk.sync_directory()
    return incarnation, aside if disk.exists(aside) else None


def resume(disk: Disk, random: Random) -> None:
    """Who waits to be added has no data: what a stop has left there follows the rest. Raises StorageFailed."""
    try:
        record = bootstrap.read_identity(disk)
        if record is not None and record.is_waiting and any(map(disk.exists, DATA_DIRECTORIES)):
            begin(disk, random, record.node_id, record.cluster_id)
    except OSError as error:
        raise StorageFailed(
            f"cannot move the old files in the data directory aside: {error.strerror or error}"
        ) from error


def finish(disk: Disk, cluster_id: bytes, members: dict[str, bytes], admitted_index: int) -> None:
    """The cluster has admitted it: a broker may start. Raises OSError."""
    bootstrap.finish_joining(disk, cluster_id=cluster_id, members=members, admitted_index=admitted_index)


def _files_to_move(disk: Disk, *, is_resuming: bool) -> list[str]:
    """is_begun: it has its new identity. The others may have heard the marks of that: without them they would take it
    for an older copy."""
    stays = {LOCK_NAME, LOST_AND_FOUND, bootstrap.FILE_NAME, bootstrap.TEMPORARY_NAME}
    if is_resuming:
        stays.add(rollback_detection.FILE_NAME)
    return [name for name in disk.list() if name not in stays and not SET_ASIDE_PATTERN.fullmatch(name)]


def _copy_file(disk: Disk, old: str, new: str) -> None:
    data = checksummed_file.read(disk, old)
    if data is None:
        return
    copy = disk.open(new, create=True)
    try:
        copy.append(data)
        copy.sync()
    finally:
        copy.close()
