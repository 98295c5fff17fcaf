"""Backups: copies of this node's state for whoever asks, on any node.

Theory
- As a snapshot for another node, one is a copy of a checkpoint in a file of its own
  (``snapshot_making.Making``), written beside the loop. So it is of one index, and however slowly it is read,
  the store is not held up: what waits is a file.
- It is read part by part, each asked for when the one before has arrived: bounded memory at both ends.
- Whoever asks for a new one gets all that was applied here before, and what he has seen elsewhere (``min_index``).
- A file goes when its reader is gone, or the disk is nearly full.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.broker.core.background import LongWork
from tq.broker.core.context import NodeContext
from tq.broker.core.requester import Asker
from tq.broker.replica.snapshot_create import COPY_SUFFIX, Making, NoRoom, remove
from tq.errors import Backpressure, BrokerUnavailable, DiskFull, NotFound, TqError
from tq.protocol import messages as m
from tq.raft.snapshots import DIRECTORY, FileSource
from tq.store.store import CopyFailed, ReaderEnded

TRIES_MAX: Final = 3
"""A store that must grow ends its copies."""


class Backup:
    """One of them, from the wish to the last part."""

    def __init__(self, id: bytes, index: int, began_ms: int, work: LongWork, *, names_members: bool) -> None:
        self.id = id
        self.names_members = names_members  # clients of older versions cannot read that
        self.began_ms = began_ms
        self.index = index  # at least
        self.work = work
        self.tries = 0
        self.path: str | None = None  # of its file
        self.making: Making | None = None
        self.source: FileSource | None = None
        self.reader: Asker | None = None  # who asked last
        self.waiting: tuple[int, int] | None = None  # his rid, since when
        self.until_ms = 0


class Backups:
    def __init__(self, context: NodeContext, applied_index: Callable[[], int]) -> None:
        """applied_index: of this node, now."""
        self._store, self._disk, self._clock = context.store, context.disk, context.clock
        self._random = context.random
        self._nodes = context.routing.roster.nodes
        self._applied_index = applied_index
        self._new_work = context.new_work
        self._free_bytes_min = context.config.limits.disk_free_min_bytes
        self._log = context.log
        self._backups: dict[bytes, Backup] = {}

    @property
    def is_busy(self) -> bool:
        return bool(self._backups)

    def ask(self, asker: Asker, message: m.Backup) -> None:
        """Raises Backpressure, BrokerUnavailable, NotFound."""
        now_ms = self._clock.monotonic_ms()
        if message.backup is None:
            backup = self._new(max(message.min_index, self._applied_index()), names_members=message.members)
        elif message.backup not in self._backups:
            raise NotFound(
                "cannot continue the backup: this node has discarded it or never created it. Start a new backup"
            )
        else:
            backup = self._backups[message.backup]
        self._answer_waiting(backup)
        backup.reader, backup.until_ms = asker, now_ms + limits.BACKUP_KEEP_MS
        asker.on_close[backup] = lambda: self._closed(backup, asker)
        if backup.source is None:
            backup.waiting = (message.rid, now_ms)
            if message.backup is None:
                self._answer_waiting(backup)
        else:
            self._answer(backup, backup.source, message.rid, message.offset)

    def look(self) -> None:
        """Go on with each. Raises DataDamaged, StorageFailed."""
        for backup in list(self._backups.values()):
            self._look(backup)

    def close(self) -> None:
        """The process ends."""
        for backup in list(self._backups.values()):
            self._drop(backup)

    # ---- inside -----------------------------------------------------------------------------------

    def _new(self, index: int, *, names_members: bool) -> Backup:
        if len(self._backups) >= limits.BACKUPS_MAX:
            raise Backpressure(
                f"cannot start a backup: this node is already sending {limits.BACKUPS_MAX} backups, which is its "
                "limit. Try again later, or use another node",
                retry_after=5,
            )
        id, work = self._random.bytes(limits.ID_BYTES), self._new_work()
        backup = Backup(id, index, self._clock.monotonic_ms(), work, names_members=names_members)
        self._backups[backup.id] = backup
        return backup

    def _closed(self, backup: Backup, asker: Asker) -> None:
        """Its reader may come again, on another connection."""
        if backup.reader is asker:
            backup.reader = backup.waiting = None
            backup.until_ms = self._clock.monotonic_ms() + limits.BACKUP_ORPHAN_KEEP_MS

    def _look(self, backup: Backup) -> None:
        now_ms = self._clock.monotonic_ms()
        try:
            if now_ms >= backup.until_ms:
                self._drop(backup)
            elif backup.source is not None:
                self._check_room(0)
            elif backup.making is not None:
                self._go_on(backup, backup.making)
            elif self._store.checkpointed_index >= backup.index:
                self._make(backup)
            elif now_ms - backup.began_ms >= limits.CLAIM_WAIT_MS_MAX:
                late = (
                    f"cannot create a backup: this node is lagging and did not apply log entry {backup.index} in "
                    "time. Use another node"
                )
                self._fail(backup, BrokerUnavailable(late, retry_after=1))
        except NoRoom:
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
            why = error.strerror or error
            self._fail(
                backup,
                BrokerUnavailable(
                    f"cannot write the backup to this node's disk: {why}. Use another node", retry_after=5
                ),
            )
        if backup.waiting is not None and now_ms - backup.waiting[1] >= limits.BACKUP_ANSWER_MS:
            self._answer_waiting(backup)

    def _answer_waiting(self, backup: Backup) -> None:
        """It is still being made."""
        if backup.waiting is not None and backup.reader is not None:
            (rid, _), backup.waiting = backup.waiting, None
            backup.reader.send(m.BackupReply(rid, backup.index, backup.id, None, b"", b""))

    def _check_room(self, bytes_more: int) -> None:
        if self._disk.free_bytes() - bytes_more < self._free_bytes_min:
            raise NoRoom

    def _make(self, backup: Backup) -> None:
        self._check_room(self._store.statistics().used_bytes)
        self._disk.make_directory(DIRECTORY)
        try:
            copy = self._store.copy(limits.SNAPSHOT_MAKE_MS_MAX)
        except Backpressure:
            return  # at the next look
        backup.tries += 1
        path = backup.path = f"{DIRECTORY}/{backup.id.hex()}-{backup.tries}{COPY_SUFFIX}"
        try:
            making = Making(copy, 0, self._disk, path, self._free_bytes_min, self._clock.monotonic_ms())
        except OSError:
            copy.close()
            raise
        backup.making = making
        backup.work.start(making.run)

    def _go_on(self, backup: Backup, making: Making) -> None:
        try:
            if not backup.work.take():
                return
        except ReaderEnded:
            self._remove(backup)
            if backup.tries >= TRIES_MAX:
                error = BrokerUnavailable(
                    "cannot create a backup: the store kept growing while it was being copied. Try again, or use "
                    "another node",
                    retry_after=5,
                )
                self._fail(backup, error)
            return
        backup.making = None
        making.close()
        backup.index = making.id.index
        backup.source = FileSource(self._disk, making.path, making.id)
        self._log.info("backup created", index=backup.index, bytes=making.size)
        if backup.waiting is not None:
            (rid, _), backup.waiting = backup.waiting, None
            self._answer(backup, backup.source, rid, 0)

    def _answer(self, backup: Backup, source: FileSource, rid: int, offset: int) -> None:
        try:
            data = source.read(offset, limits.SNAPSHOT_PART_BYTES)
        except OSError as error:
            why = error.strerror or error
            raise BrokerUnavailable(
                f"cannot read the backup from this node's disk: {why}. Use another node", retry_after=5
            ) from error
        assert backup.reader is not None
        members = None
        if backup.names_members and not offset:
            members = [[node.id, node.peer, node.client] for node in self._nodes]
        backup.reader.send(m.BackupReply(rid, backup.index, backup.id, source.id.size, source.id.digest, data, members))
        if not data:
            backup.until_ms = 0  # he has all of it

    def _fail(self, backup: Backup, error: TqError) -> None:
        self._log.warning("backup failed", reason=error.message)
        if backup.waiting is not None and backup.reader is not None:
            (rid, _), backup.waiting = backup.waiting, None
            backup.reader.send_error(rid, error)
        self._drop(backup)

    def _drop(self, backup: Backup) -> None:
        del self._backups[backup.id]
        if backup.making is not None:
            backup.making.copy.close()  # ends the job
        backup.work.close()
        if backup.source is not None:
            backup.source.close()
        self._remove(backup)

    def _remove(self, backup: Backup) -> None:
        """What there is of its file. Raises StorageFailed."""
        if backup.making is not None:
            backup.making.close()
            backup.making = None
        if backup.path is not None:
            remove(self._disk, backup.path)
