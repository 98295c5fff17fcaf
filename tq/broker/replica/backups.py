"""Online backups: any node can copy its state and stream the copy to a client.

Like a snapshot, a backup is a stream of one commit of the store (``store_streams.py``), so it reflects exactly one log
index and needs no file on this node.

The client requests each chunk after it has received the previous one, which limits memory use at both ends. A new
backup contains everything that this node had applied when it was requested, and everything that the client has seen on
other nodes (``min_index``).
"""

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.store_streams import StoreStream, StoreStreams
from tq.errors import Backpressure, BrokerUnavailable, DataDamaged, DiskFull, NotFound, TqError, to_wire
from tq.protocol import messages as m

PROGRESS_REPLY_MS: Final = limits.SECOND_MS
"""How long a request that asks for progress waits for a backup that is being prepared."""


class Backup:
    """The state of one backup, from the first request to the last chunk."""

    def __init__(self, id: bytes, min_index: int, started_ms: int, *, includes_members: bool) -> None:
        self.id = id
        self.min_index = min_index  # The log index that the backup must include.
        self.includes_members = includes_members  # Older clients cannot parse the member list.
        self.started_ms = started_ms
        self.stream: StoreStream | None = None
        self.failure: TqError | None = None  # It is kept until a request can be answered with it.
        self.reader: Requester | None = None  # The client that is downloading the backup.
        self.pending_request: m.Backup | None = None
        self.requested_ms = 0
        self.expires_ms = 0  # When the backup is discarded, unless the client requests more of it.


class BackupManager:
    """Creates backups and serves their chunks."""

    def __init__(self, context: NodeContext, applied_index: Callable[[], int]) -> None:
        # Returns the client address of another node that can serve a backup. ``Broker`` sets it.
        self.find_intact_address: Callable[[], str | None] = lambda: None
        self._store, self._clock = context.store, context.clock
        self._node_id = context.id
        self._random = context.random
        self._nodes = context.router.address_book.nodes
        self._applied_index = applied_index
        self.streams = StoreStreams(context)
        self._log = context.log
        self._backups: dict[bytes, Backup] = {}

    @property
    def is_busy(self) -> bool:
        """Whether any backup is being created or downloaded."""
        return bool(self._backups) or self.streams.is_busy

    @property
    def awaits_commit(self) -> bool:
        """Whether a backup can start as soon as the store commits the entries that are applied."""
        committed_index, applied_index = self._store.committed_index, self._applied_index()
        return any(committed_index < backup.min_index <= applied_index for backup in self._backups.values())

    @handles(m.Backup)
    def handle_request(self, requester: Requester, message: m.Backup) -> None:
        """Start a backup, or send the requested chunk of an existing one.

        Raises:
            Backpressure: Too many backups are in progress.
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
        self._respond_to_replaced_request(backup)
        backup.reader, backup.expires_ms = requester, now_ms + limits.BACKUP_KEEP_MS
        requester.on_close[backup] = lambda: self._on_reader_closed(backup, requester)
        backup.pending_request, backup.requested_ms = message, now_ms
        self._respond(backup)

    def tick(self) -> None:
        self.streams.tick()
        for backup in list(self._backups.values()):
            if backup.pending_request is None and self._clock.monotonic_ms() >= backup.expires_ms:
                self._discard(backup)
                continue
            if backup.failure is None:
                self._advance(backup)
            self._respond(backup)

    def close(self) -> None:
        """Discard all backups at shutdown."""
        self._backups.clear()
        self.streams.close()

    # ---- internals --------------------------------------------------------------------------------

    def _create(self, index: int, *, includes_members: bool) -> Backup:
        """Register a new backup that must include the log up to ``index``. Raise Backpressure if too many are in
        progress.

        ``includes_members`` means that the client also wants the list of the cluster's members.
        """
        # The backups of interrupted commands must not block the next attempt.
        orphan = next((backup for backup in self._backups.values() if backup.reader is None), None)
        if len(self._backups) >= limits.BACKUPS_MAX and orphan is not None:
            self._discard(orphan)
        if len(self._backups) >= limits.BACKUPS_MAX:
            raise Backpressure(
                f"cannot start a backup: this node is already sending {limits.BACKUPS_MAX} backups, which is its "
                "limit. Try again later, or use another node",
                retry_after=5,
            )
        id = self._random.bytes(limits.ID_BYTES)
        backup = Backup(id, index, self._clock.monotonic_ms(), includes_members=includes_members)
        self._backups[backup.id] = backup
        return backup

    def _on_reader_closed(self, backup: Backup, requester: Requester) -> None:
        """Keep the backup for a short time, because its reader may reconnect."""
        if backup.reader is requester:
            backup.reader = backup.pending_request = None
            backup.expires_ms = self._clock.monotonic_ms() + limits.BACKUP_ORPHAN_KEEP_MS

    def _advance(self, backup: Backup) -> None:
        """Open the backup's stream once the store's last commit includes the required index, and notice its failure."""
        if backup.stream is not None:
            if isinstance(backup.stream.failure, DataDamaged):
                backup.failure = DataDamaged(f"cannot back up {self._node_id}: {backup.stream.failure.message}")
            elif backup.stream.failure is not None:
                self._fail(backup, type(backup.stream.failure), backup.stream.failure.message)
        elif self._store.committed_index >= backup.min_index:
            try:
                backup.stream = self.streams.open(receivers=1, stall_ms=limits.BACKUP_KEEP_MS)
            except Backpressure:
                return  # The store has too many open copies. The next tick tries again.
            except DiskFull as error:
                self._fail(backup, DiskFull, error.message)
        # A node that has applied the entry is only waiting for its disk, however slow that is.
        elif (
            self._applied_index() < backup.min_index
            and self._clock.monotonic_ms() - backup.started_ms >= limits.CLAIM_WAIT_MS_MAX
        ):
            self._fail(
                backup, BrokerUnavailable, f"it is lagging and did not apply log entry {backup.min_index} in time"
            )

    def _fail(self, backup: Backup, kind: type[TqError], reason: str) -> None:
        self._log.warning("backup failed", reason=reason)
        backup.failure = kind(f"cannot back up this node: {reason}. You can also use another node", retry_after=5)

    def _respond(self, backup: Backup) -> None:
        """Respond to the waiting request with its chunk, with a failure, or with a progress report that is due.

        Once the size is known, a request waits for its data without a limit, because an empty chunk ends the backup.
        """
        request, reader, stream = backup.pending_request, backup.reader, backup.stream
        if request is None or reader is None:
            return
        if backup.failure is not None:
            self._send_failure(reader, request.rid, backup.failure)
            self._discard(backup)
        elif stream is not None and stream.digest is not None:
            if (data := stream.read(backup, request.offset, limits.SNAPSHOT_PART_BYTES)) is None:
                return
            members = None
            if backup.includes_members and not request.offset:
                members = [[node.id, node.peer, node.client] for node in self._nodes]
            reader.send(m.BackupReply(request.rid, stream.index, backup.id, stream.size, stream.digest, data, members))
            if not data:
                self._log.info("backup sent", index=stream.index, bytes=stream.size, ms=stream.age_ms)
                self._discard(backup)
        else:
            wait_ms = PROGRESS_REPLY_MS if request.progress else limits.BACKUP_REPLY_MS
            # The first request is answered immediately, to deliver the backup's ID.
            if request.backup is not None and self._clock.monotonic_ms() - backup.requested_ms < wait_ms:
                return
            reader.send(self._build_not_ready(backup, request))
        backup.pending_request = None

    def _send_failure(self, reader: Requester, rid: int, failure: TqError) -> None:
        """Report a failed backup. If the store is corrupt, redirect the reader to an intact node if there is one."""
        if not isinstance(failure, DataDamaged):
            reader.send_error(rid, failure)
        elif (address := self.find_intact_address()) is None:
            reader.send(m.ErrorReply(rid, to_wire(failure)))  # ``send_error`` would stop the node.
        else:
            reader.send_error(rid, BrokerUnavailable(failure.message))
            reader.send(m.GoAway("this node cannot create a backup, because its store is corrupt", address))

    def _respond_to_replaced_request(self, backup: Backup) -> None:
        """Respond to a waiting request that a newer one replaces, because every request must get a response."""
        request, reader = backup.pending_request, backup.reader
        if request is None or reader is None:
            return
        if request.offset:
            reader.send_error(request.rid, BrokerUnavailable("a newer request for this backup has replaced this one"))
        else:
            reader.send(self._build_not_ready(backup, request))

    def _build_not_ready(self, backup: Backup, request: m.Backup) -> m.BackupReply:
        """Build the reply that makes the reader ask again, because the backup is still being prepared."""
        preparation = backup.stream.preparation if request.progress and backup.stream is not None else None
        prepared = None if preparation is None else [preparation["bytes"], preparation["of_bytes"]]
        return m.BackupReply(request.rid, backup.min_index, backup.id, None, b"", b"", None, prepared)

    def _discard(self, backup: Backup) -> None:
        del self._backups[backup.id]
        if backup.reader is not None:
            backup.reader.on_close.pop(backup, None)
        if backup.stream is not None:
            backup.stream.close()
