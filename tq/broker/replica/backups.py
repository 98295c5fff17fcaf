"""Online backups: any node can copy its state and stream the copy to a client.

Like a snapshot, a backup is a copy of a store checkpoint that a background thread writes to its own file
(``SnapshotWriter``). It therefore reflects exactly one log index, and a slow reader occupies only a file and never
blocks the store.

The client requests each chunk after it has received the previous one, which limits memory use at both ends. A new
backup contains everything that this node had applied when it was requested, and everything that the client has seen on
other nodes (``min_index``). The file is deleted when its reader disappears or the disk is nearly full.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.broker.core.background import BackgroundRunner
from tq.broker.core.context import NodeContext
from tq.broker.core.requester import Requester
from tq.broker.replica.snapshot_create import COPY_SUFFIX, LowDiskSpace, SnapshotWriter, remove_copy
from tq.errors import Backpressure, BrokerUnavailable, DiskFull, NotFound, TqError
from tq.protocol import messages as m
from tq.raft.snapshots import DIRECTORY, FileSource
from tq.store.store import CopyAborted, CopyFailed

COPY_ATTEMPTS_MAX: Final = 3
"""How often a copy is attempted. Growing the store aborts all copies in progress."""


class Backup:
    """The state of one backup, from the first request to the last chunk."""

    def __init__(
        self, id: bytes, index: int, started_ms: int, background: BackgroundRunner, *, includes_members: bool
    ) -> None:
        self.id = id
        self.includes_members = includes_members  # Older clients cannot parse the member list.
        self.started_ms = started_ms
        # The log index that the backup must include. Once the copy exists, this is the copy's actual index.
        self.index = index
        self.background = background  # Runs the copying outside the event loop.
        self.copy_attempts = 0
        self.path: str | None = None  # The path of the copy.
        self.writer: SnapshotWriter | None = None  # Writes the copy, while that is in progress.
        self.source: FileSource | None = None  # Reads the copy, once it is finished.
        self.reader: Requester | None = None  # The client that is downloading the backup.
        self.pending_request: tuple[int, int] | None = None  # (request ID, monotonic time of the request)
        self.expires_ms = 0  # When the backup is discarded, unless the client requests more of it.


class BackupManager:
    """Creates backups and serves their chunks."""

    def __init__(self, context: NodeContext, applied_index: Callable[[], int]) -> None:
        """``applied_index`` returns this node's current applied index."""
        self._store, self._disk, self._clock = context.store, context.disk, context.clock
        self._random = context.random
        self._nodes = context.router.address_book.nodes
        self._applied_index = applied_index
        # Creates a runner that executes a job outside the event loop.
        self._new_background = context.new_background
        self._free_bytes_min = context.config.limits.disk_free_min_bytes
        self._log = context.log
        self._backups: dict[bytes, Backup] = {}

    @property
    def is_busy(self) -> bool:
        """Whether any backup is being created or downloaded."""
        return bool(self._backups)

    def handle_request(self, requester: Requester, message: m.Backup) -> None:
        """Start a backup, or send the requested chunk of an existing one.

        Raises:
            Backpressure: Too many backups are in progress.
            BrokerUnavailable: The backup file cannot be read.
            NotFound: The backup does not exist on this node.
        """
        now_ms = self._clock.monotonic_ms()
        if message.backup is None:
            backup = self._create(max(message.min_index, self._applied_index()), includes_members=message.members)
        elif message.backup not in self._backups:
            raise NotFound(
                "cannot continue the backup: this node has discarded it or never created it. Start a new backup"
            )
        else:
            backup = self._backups[message.backup]
        # If an earlier request for this backup is still waiting, respond to it, because this request replaces it.
        self._reply_not_ready(backup)
        backup.reader, backup.expires_ms = requester, now_ms + limits.BACKUP_KEEP_MS
        requester.on_close[backup] = lambda: self._on_reader_closed(backup, requester)
        # The file has no reader (``source``) until the copy is finished, so the request waits. The first request is
        # answered now, to deliver the backup's ID.
        if backup.source is None:
            backup.pending_request = (message.rid, now_ms)
            if message.backup is None:
                self._reply_not_ready(backup)
        else:
            self._send_chunk(backup, backup.source, message.rid, message.offset)

    def tick(self) -> None:
        """Advance every backup. DataDamaged and StorageFailed propagate and stop the node."""
        for backup in list(self._backups.values()):
            self._advance(backup)

    def close(self) -> None:
        """Discard all backups at shutdown."""
        for backup in list(self._backups.values()):
            self._discard(backup)

    # ---- internals --------------------------------------------------------------------------------

    def _create(self, index: int, *, includes_members: bool) -> Backup:
        """Register a new backup that must include the log up to ``index``. Raise Backpressure if too many are in
        progress.

        ``includes_members`` means that the client also wants the list of the cluster's members.
        """
        if len(self._backups) >= limits.BACKUPS_MAX:
            raise Backpressure(
                f"cannot start a backup: this node is already sending {limits.BACKUPS_MAX} backups, which is its "
                "limit. Try again later, or use another node",
                retry_after=5,
            )
        # Each backup gets its own runner, which copies the store without blocking the event loop.
        id, background = self._random.bytes(limits.ID_BYTES), self._new_background()
        backup = Backup(id, index, self._clock.monotonic_ms(), background, includes_members=includes_members)
        self._backups[backup.id] = backup
        return backup

    def _on_reader_closed(self, backup: Backup, requester: Requester) -> None:
        """Keep the backup for a short time, because its reader may reconnect."""
        if backup.reader is requester:
            backup.reader = backup.pending_request = None
            backup.expires_ms = self._clock.monotonic_ms() + limits.BACKUP_ORPHAN_KEEP_MS

    def _advance(self, backup: Backup) -> None:
        """Take the next step of a backup, depending on its stage.

        A backup first waits until the store's checkpoint includes the required log index. The store is then copied to a
        file in the background. The finished file (``source``) is kept until the backup expires or the disk runs low.
        Any failure discards the backup.

        A client that has waited for ``BACKUP_REPLY_MS`` gets a reply that requests a retry.
        """
        now_ms = self._clock.monotonic_ms()
        try:
            if now_ms >= backup.expires_ms:
                self._discard(backup)
            elif backup.source is not None:
                self._check_disk_space(0)
            elif backup.writer is not None:
                self._poll_copy(backup, backup.writer)
            elif self._store.committed_index >= backup.index:
                self._start_copy(backup)
            elif now_ms - backup.started_ms >= limits.CLAIM_WAIT_MS_MAX:
                # The checkpoint has not reached the index. The time limit is the same as for a worker's request for
                # tasks.
                message = (
                    f"cannot create a backup: this node is lagging and did not apply log entry {backup.index} in "
                    "time. Use another node"
                )
                self._fail(backup, BrokerUnavailable(message, retry_after=1))
        except LowDiskSpace:
            self._fail(
                backup,
                DiskFull("cannot create a backup: this node does not have enough free disk space. Use another node"),
            )
        except CopyFailed as error:
            self._fail(
                backup,
                BrokerUnavailable(f"cannot create a backup on this node: {error}. Use another node", retry_after=5),
            )
        except OSError as error:
            reason = error.strerror or error
            self._fail(
                backup,
                BrokerUnavailable(
                    f"cannot write the backup to this node's disk: {reason}. Use another node", retry_after=5
                ),
            )
        if backup.pending_request is not None and now_ms - backup.pending_request[1] >= limits.BACKUP_REPLY_MS:
            self._reply_not_ready(backup)

    def _reply_not_ready(self, backup: Backup) -> None:
        """Tell a waiting reader that the backup is still being created, so that it asks again."""
        if backup.pending_request is not None and backup.reader is not None:
            (rid, _), backup.pending_request = backup.pending_request, None
            # A size of None means "not ready", and the digest and the data are empty.
            backup.reader.send(m.BackupReply(rid, backup.index, backup.id, None, b"", b""))

    def _check_disk_space(self, extra_bytes: int) -> None:
        """Raise LowDiskSpace if writing ``extra_bytes`` would leave less than the configured minimum of free disk
        space.
        """
        if self._disk.free_bytes() - extra_bytes < self._free_bytes_min:
            raise LowDiskSpace

    def _start_copy(self, backup: Backup) -> None:
        """Start a background thread that copies the store's last checkpoint to the backup's file.

        Raises LowDiskSpace if the copy would not fit on the disk.
        """
        self._check_disk_space(self._store.statistics().used_bytes)
        self._disk.make_directory(DIRECTORY)
        try:
            copy = self._store.copy(limits.SNAPSHOT_CREATE_MS_MAX)
        except Backpressure:
            return  # The store has too many open readers. The next tick tries again.
        backup.copy_attempts += 1
        path = backup.path = f"{DIRECTORY}/{backup.id.hex()}-{backup.copy_attempts}{COPY_SUFFIX}"
        try:
            # Unlike a snapshot, a backup needs no Raft term, so pass 0.
            writer = SnapshotWriter(copy, 0, self._disk, path, self._free_bytes_min, self._clock.monotonic_ms())
        except OSError:
            copy.close()
            raise
        backup.writer = writer
        backup.background.start(writer.run)

    def _poll_copy(self, backup: Backup, writer: SnapshotWriter) -> None:
        """If the copy has finished, make it readable and send the first chunk to a waiting reader."""
        try:
            if not backup.background.poll():
                return
        except CopyAborted:
            # The copy took too long, or the store had to grow. The next tick starts another, up to a limit.
            self._remove_file(backup)
            if backup.copy_attempts >= COPY_ATTEMPTS_MAX:
                error = BrokerUnavailable(
                    "cannot create a backup: the store kept growing while it was being copied. Try again, or use "
                    "another node",
                    retry_after=5,
                )
                self._fail(backup, error)
            return
        backup.writer = None
        writer.close()
        backup.index = writer.id.index
        backup.source = FileSource(self._disk, writer.path, writer.id)
        self._log.info("backup created", index=backup.index, bytes=writer.size)
        if backup.pending_request is not None:
            (rid, _), backup.pending_request = backup.pending_request, None
            self._send_chunk(backup, backup.source, rid, 0)

    def _send_chunk(self, backup: Backup, source: FileSource, rid: int, offset: int) -> None:
        """Send the part of the backup file at ``offset`` to its reader. An empty part marks the end of the file.

        The first part also lists the cluster's members, if the client requested them.
        """
        try:
            data = source.read(offset, limits.SNAPSHOT_PART_BYTES)
        except OSError as error:
            reason = error.strerror or error
            raise BrokerUnavailable(
                f"cannot read the backup from this node's disk: {reason}. Use another node", retry_after=5
            ) from error
        assert backup.reader is not None
        members = None
        if backup.includes_members and not offset:
            members = [[node.id, node.peer, node.client] for node in self._nodes]
        # ``source.id`` describes the whole file, so that the client can verify its download.
        backup.reader.send(m.BackupReply(rid, backup.index, backup.id, source.id.size, source.id.digest, data, members))
        if not data:
            backup.expires_ms = 0  # The reader has everything, so the next tick discards the backup.

    def _fail(self, backup: Backup, error: TqError) -> None:
        """Log a backup's failure, send the error to a waiting reader, and discard the backup."""
        self._log.warning("backup failed", reason=error.message)
        if backup.pending_request is not None and backup.reader is not None:
            (rid, _), backup.pending_request = backup.pending_request, None
            backup.reader.send_error(rid, error)
        self._discard(backup)

    def _discard(self, backup: Backup) -> None:
        """Forget a backup, whatever its stage: abort any copying, close its file, and delete that file."""
        del self._backups[backup.id]
        if backup.writer is not None:
            backup.writer.copy.close()  # This aborts the background job.
        backup.background.close()
        if backup.source is not None:
            backup.source.close()
        self._remove_file(backup)

    def _remove_file(self, backup: Backup) -> None:
        """Delete the backup's file, even if it is incomplete. Raise StorageFailed if the disk fails."""
        if backup.writer is not None:
            backup.writer.close()
            backup.writer = None
        if backup.path is not None:
            remove_copy(self._disk, backup.path)
