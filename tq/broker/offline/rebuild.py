"""Prepares the data directory of a node that is rebuilt or added again: moves the old files aside and creates a new
identity.

- Nothing is deleted. The old files move to ``lost-N`` inside the data directory. A rename always works there and needs
  no space, even if the directory is a separate file system.
- The new identity is written before anything moves. The old identity is copied first, and then replaced atomically.
  From then on, no broker starts on the directory until the cluster has admitted it (``raft/membership/bootstrap.py``).
  In the opposite order, an interruption would leave a valid identity without its log: a node that has forgotten its
  votes.
- After an interruption at any point, repeating the call completes the work. The incarnation stays the same, so the
  cluster gives the same response.
- A removed node does all this automatically when it starts and a peer reports its removal. It then waits to be added.
  So does a corrupt node when a peer reports that its directory was replaced (``leader/node_repair.py``).
"""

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
    """Return whether the directory was rebuilt and no broker has started on it since.

    Raises:
        ConfigError: The directory belongs to another node.
        OSError: The disk failed.
    """
    record = bootstrap.read_identity(disk)
    if record is not None and record.node_id != node_id:
        raise ConfigError(
            f'node.id = "{node_id}", but the data directory belongs to "{record.node_id}". Use that node\'s '
            "configuration file"
        )
    if record is None:
        return False
    was_admitted_to_existing_cluster = record.is_joiner and record.is_formed
    has_started = record.has_log or has_journal(disk)  # A broker creates the Raft log when it first starts.
    return was_admitted_to_existing_cluster and not has_started


def begin(
    disk: Disk, random: Random, node_id: str, cluster_id: bytes | None = None, incarnation: bytes | None = None
) -> tuple[bytes, str | None]:
    """Write a new identity and move the old files aside, so that the node can join a cluster again.

    The files move to a ``lost-N`` subdirectory. Calling this again after an interruption completes the work.

    With a ``cluster_id``, a broker can start on the directory and waits to be added to that cluster. ``incarnation``
    defaults to a random one. Raises OSError if the disk fails.

    Returns:
        The directory's new ID (incarnation), and the subdirectory with the old files, or None if there were none.
    """
    record = bootstrap.read_identity(disk)
    # A joining node's identity that was never admitted means that an earlier call has already written it.
    is_resuming = record is not None and record.is_joiner and not record.is_formed
    numbers = [int(match[1]) for name in disk.list() if (match := SET_ASIDE_PATTERN.fullmatch(name))]
    # Use a new `lost-N` subdirectory, unless an interrupted call has already created one.
    number = max(numbers, default=0) + (0 if is_resuming and numbers else 1)
    lost_directory = f"lost-{number}"
    to_move = _files_to_move(disk, is_resuming=is_resuming)
    if to_move or (not is_resuming and disk.exists(bootstrap.FILE_NAME)):
        disk.make_directory(lost_directory)
        disk.sync_directory()
        if not is_resuming:
            # The directory must have an identity file until it is replaced below, so copy it instead of moving it.
            _copy_file(disk, bootstrap.FILE_NAME, f"{lost_directory}/{bootstrap.FILE_NAME}")
            disk.sync_directory(lost_directory)
    # Replace the identity before moving anything. The old identity without its log would forget its Raft votes.
    incarnation = bootstrap.begin_joining(disk, random, node_id, cluster_id, incarnation)
    for name in to_move:
        destination = f"{lost_directory}/{name}"
        while disk.exists(destination):
            destination += "~"
        disk.rename(name, destination)
    if disk.exists(lost_directory):
        disk.sync_directory(lost_directory)
    disk.sync_directory()
    return incarnation, lost_directory if disk.exists(lost_directory) else None


def resume(disk: Disk, random: Random) -> None:
    """Finish moving the old files aside after an interrupted reset. Raises StorageFailed if the disk fails.

    A reset writes the identity before it moves the files, so a waiting node that still has data was interrupted.
    """
    try:
        record = bootstrap.read_identity(disk)
        if record is not None and record.is_waiting and any(map(disk.exists, DATA_DIRECTORIES)):
            begin(disk, random, record.node_id, record.cluster_id)
    except OSError as error:
        raise StorageFailed(
            f"cannot move the old files in the data directory aside: {error.strerror or error}"
        ) from error


def finish(disk: Disk, cluster_id: bytes, members: dict[str, bytes], admitted_index: int) -> None:
    """Complete a rebuild: record in the identity file that the cluster has accepted this data directory as a member's.

    ``admitted_index`` is the log entry that accepted it. A broker can now start on the directory. Raises OSError if the
    disk fails.
    """
    bootstrap.finish_joining(disk, cluster_id=cluster_id, members=members, admitted_index=admitted_index)


def _files_to_move(disk: Disk, *, is_resuming: bool) -> list[str]:
    """Return the names of the files and directories that a rebuild moves into a ``lost-N`` subdirectory.

    ``is_resuming`` means that an interrupted rebuild has already written the new identity. The file of rollback tokens
    then stays in place. Peers may have seen those tokens, and without them would mistake the directory for an older
    copy.
    """
    excluded = {LOCK_NAME, LOST_AND_FOUND, bootstrap.FILE_NAME, bootstrap.TEMPORARY_NAME}
    if is_resuming:
        excluded.add(rollback_detection.FILE_NAME)
    return [name for name in disk.list() if name not in excluded and not SET_ASIDE_PATTERN.fullmatch(name)]


def _copy_file(disk: Disk, source: str, destination: str) -> None:
    """Durably copy a checksummed file, if it exists."""
    data = checksummed_file.read(disk, source)
    if data is None:
        return
    copy = disk.open(destination, create=True)
    try:
        copy.append(data)
        copy.sync()
    finally:
        copy.close()
