"""Serves one state of the store as a byte stream, for snapshots and backups, without writing it to disk.

Background threads do all reading, so a slow disk never blocks the event loop. Every row is verified before it is
copied, so that corruption never leaves this node. There are two kinds of streams:

- A stream *with a trailer* ends with its digest. Its *preparation* only computes its size. The verification runs just
  ahead of the copy, which therefore finds the pages in the page cache, so the disk reads the store once per receiver.
- Backup clients need the digest before the data. A copy yields the same bytes every time it is
  read, so the preparation verifies it and then reads it for its digest. It is read again for each receiver.

A stream has no time limit. It fails if it stops making progress, or if it endangers the disk: the store cannot reuse
the pages that it frees while a copy is open, so its file grows with every checkpoint.

Rejected alternative: writing the copy to a file. That releases the store sooner, but needs its size again in free
space.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Final

from tq import limits
from tq.broker.core.background import BackgroundRunner
from tq.broker.core.context import NodeContext
from tq.errors import BrokerUnavailable, DataDamaged, DiskFull
from tq.model.status import ByteProgress
from tq.observability.progress import estimate_progress
from tq.raft.snapshots import DIGEST_BYTES, new_digest
from tq.store.store import VERIFY_AHEAD_BYTES, CopyAborted, CopyFailed, StoreCopy

READ_AHEAD_BYTES: Final = 8 * limits.MIB
KEEP_BEHIND_BYTES: Final = (limits.SNAPSHOT_PARTS_MAX + 1) * limits.SNAPSHOT_PART_BYTES
"""How much data stays in memory after it was served, because the parts in flight may have to be sent again."""
FREE_BYTES_FLOOR_MIN: Final = 32 * limits.MIB
"""The free space that a stream leaves for the next checkpoint, however low the watermark is."""


class _Cursor:
    """One receiver's position in a copy, with the data around that position.

    The event loop sets the wanted range. A background job reads the copy until it reaches the end of that range.
    """

    def __init__(self, copy: StoreCopy, background: BackgroundRunner, *, has_trailer: bool) -> None:
        self.copy = copy
        self.receiver: object = None
        self.last_used_ms = 0
        self.read_bytes = 0  # The total over all passes, which shows progress.
        self.verified_bytes = 0
        self._background = background
        self._is_running = False
        self._is_stopping = False
        self._chunks: list[tuple[int, bytes]] = []  # (offset, data). The job appends, and the event loop deletes.
        self._position = 0  # The offset of the copy's next byte.
        self._wanted_start = self._wanted_end = 0
        self._size = 0  # The stream's length, including any trailer.
        # With a trailer, these are the remaining steps of the verification, and the digest up to the position.
        self._verification: Iterator[int] = copy.verify() if has_trailer else iter(())
        self._hasher = new_digest() if has_trailer else None

    def poll(self) -> bool:
        """Return whether no job is running. Raises the error of a job that has failed."""
        if self._is_running:
            self._is_running = False  # This stays False if the job has failed.
            self._is_running = not self._background.poll()
        return not self._is_running

    def start(self, job: Callable[[], None]) -> None:
        self._is_running = True
        self._background.start(job)

    def read_all(self, consume: Callable[[bytes], None]) -> None:
        """Verify the copy's rows, pass the whole copy to ``consume``, and rewind it. This is a background job."""
        for size in self.copy.verify():
            if self._is_stopping:
                return
            self.verified_bytes += size
            self.read_bytes += size
        while not self._is_stopping and (data := self.copy.read()):
            consume(data)
            self.read_bytes += len(data)
        self.copy.rewind()

    def read(self, offset: int, count: int, size: int) -> bytes:
        """Return as much of the range as is in memory, and move the wanted range there. The total is ``size``."""
        self._size = size
        if offset < self._wanted_start:
            if self._is_running:
                self._wanted_end = 0  # This ends the job.
                return b""
            self._chunks.clear()
            self._position = self._wanted_start = 0
            self._hasher = self._hasher and new_digest()
            self.start(self.copy.rewind)
        self._wanted_start = max(self._wanted_start, offset - KEEP_BEHIND_BYTES)
        self._wanted_end = min(size, offset + count + READ_AHEAD_BYTES)
        chunks = self._chunks[:]
        del self._chunks[: sum(start + len(data) <= self._wanted_start for start, data in chunks)]
        self.read_ahead()
        end = offset + count
        return b"".join(data[max(0, offset - start) : end - start] for start, data in chunks if start < end)

    def read_ahead(self) -> None:
        """Start reading in the background if a part of the wanted range is missing."""
        if not self._is_running and self._position < self._wanted_end:
            self.start(self._fill)

    def _fill(self) -> None:
        while not self._is_stopping and self._position < self._wanted_end:
            if (
                self.verified_bytes < self._position + VERIFY_AHEAD_BYTES
                and (size := next(self._verification, None)) is not None
            ):
                self.verified_bytes += size
                self.read_bytes += size
                continue
            data = self._read_next()
            if self._position + len(data) > self._wanted_start:
                self._chunks.append((self._position, data))
            self._position += len(data)
            self.read_bytes += len(data)

    def _read_next(self) -> bytes:
        """Return the bytes at the position. The trailer follows only a copy that has ended without an error."""
        data = self.copy.read()
        remaining_bytes = self._size - self._position - (0 if self._hasher is None else DIGEST_BYTES)
        if len(data) > remaining_bytes or (remaining_bytes and not data):
            raise CopyFailed("the copy of the store does not have the size that was measured")
        if self._hasher is None:
            return data
        self._hasher.update(data)
        return data or self._hasher.digest()

    def try_close(self) -> bool:
        """Take the next step toward closing the copy without waiting for the disk, and return whether it is closed."""
        self._is_stopping = True
        try:
            if not self.poll():
                return False
        except CopyAborted, CopyFailed, DataDamaged, OSError:
            self._position = 0  # The copy has already stopped, and its data is no longer needed.
        if self._position:
            self._position = 0
            self.start(self.copy.rewind)
            return False
        self.close()
        return True

    def close(self) -> None:
        self.copy.close()  # This aborts the background job.
        self._background.close()
        self._chunks.clear()


class StoreStream:
    """One state of the store as a byte stream, which several receivers can read at their own pace.

    Attributes:
        index: The last log entry that the state includes.
        size: The stream's length in bytes. It is final once ``is_prepared`` is set.
        digest: The stream's digest, or None during preparation and if it is in the trailer.
        failure: Why the stream has ended early, or None.
        file_bytes_at_start: The size of the store's file when the stream was opened.
    """

    def __init__(self, context: NodeContext, cursors: Sequence[_Cursor], stall_ms: int, *, has_trailer: bool) -> None:
        statistics = context.store.statistics()
        self.index = cursors[0].copy.applied_index
        self.size = 0
        self.has_trailer = has_trailer
        self.is_prepared = False
        self.digest: bytes | None = None
        self.failure: BrokerUnavailable | DataDamaged | DiskFull | None = None
        self.file_bytes_at_start = statistics.file_bytes
        self._clock = context.clock
        self._cursors = cursors
        self._stall_ms = stall_ms
        self._expected_bytes = statistics.used_bytes
        self._hasher = new_digest()
        self.is_closed = False
        self._served_offset = 0  # The highest offset that was served.
        self._last_progress = 0
        self._started_ms = self._last_progress_ms = self._clock.monotonic_ms()
        cursors[0].start(self._prepare)

    @property
    def age_ms(self) -> int:
        return self._clock.monotonic_ms() - self._started_ms

    @property
    def preparation(self) -> ByteProgress | None:
        """The progress of the preparation, or None once it has finished. The total is an estimate."""
        if self.is_prepared:
            return None
        # The preparation has two passes. The first omits a few pages, so it stays below the copy's size.
        done_bytes = max(self.size, (self._cursors[0].verified_bytes + self.size) // 2)
        return estimate_progress(done_bytes, self._expected_bytes, self.age_ms)

    def read(self, receiver: object, offset: int, count: int) -> bytes | None:
        """Return up to ``count`` bytes from ``offset``, no bytes at the end, or None if the caller must retry later.

        ``receiver`` identifies the caller. Moving back by more than ``KEEP_BEHIND_BYTES`` rereads the copy from its
        start.
        """
        if not self.is_prepared or self.is_closed:
            return None
        if offset >= self.size:
            return b""
        cursor = self.reserve_cursor(receiver)
        if cursor is None:
            return None
        data = cursor.read(offset, count, self.size)
        if not data:
            return None
        self._served_offset = max(self._served_offset, offset + len(data))
        return data

    def reserve_cursor(self, receiver: object) -> _Cursor | None:
        """Reserve a cursor for ``receiver`` for the next ``SNAPSHOT_KEEP_MS``. Return None if all are in use."""
        now_ms = self._clock.monotonic_ms()
        candidates = [cursor for cursor in self._cursors if cursor.receiver is receiver] or [
            cursor
            for cursor in self._cursors
            if cursor.receiver is None or now_ms - cursor.last_used_ms >= limits.SNAPSHOT_KEEP_MS
        ]
        if not candidates:
            return None
        cursor = candidates[0]
        cursor.receiver, cursor.last_used_ms = receiver, now_ms
        return cursor

    def advance(self) -> None:
        """Collect the results of the background jobs, and start the next ones."""
        try:
            for cursor in self._cursors:
                if cursor.poll():
                    if not self.is_prepared and cursor is self._cursors[0]:
                        self.is_prepared = True
                        self.digest = None if self.has_trailer else self._hasher.digest()
                    cursor.read_ahead()
        except CopyAborted:
            self._fail("the store was replaced or had to enlarge its memory map")
        except DataDamaged as error:
            self.failure = error
            self.close()
        except CopyFailed as error:
            self._fail(str(error))
        except OSError as error:
            self._fail(f"cannot read the store: {error.strerror or error}")
        now_ms = self._clock.monotonic_ms()
        progress = self._served_offset + sum(cursor.read_bytes for cursor in self._cursors)
        if progress != self._last_progress:
            self._last_progress, self._last_progress_ms = progress, now_ms
        elif now_ms - self._last_progress_ms >= self._stall_ms:
            self._fail(f"the copy made no progress for {self._stall_ms // limits.SECOND_MS} seconds")

    def close(self) -> None:
        """End the stream. Its copies are released in the background."""
        self.is_closed = True

    def _prepare(self) -> None:
        """Determine the size, and the digest unless it is in the trailer. This is a background job."""
        if self.has_trailer:
            self.size = self._cursors[0].copy.measure() + DIGEST_BYTES
        else:
            self._cursors[0].read_all(self._measure)

    def _measure(self, data: bytes) -> None:
        self._hasher.update(data)
        self.size += len(data)

    def _fail(self, reason: str) -> None:
        self.failure = BrokerUnavailable(reason, retry_after=5)
        self.close()


class StoreStreams:
    """Opens streams, advances them, protects the disk from them, and releases their copies."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        # Submissions are rejected at the watermark, so a store that is merely full stays above this floor.
        floor_bytes = max(context.config.limits.disk_free_min_bytes // 2, FREE_BYTES_FLOOR_MIN)
        self.find_floor: Callable[[], int] = lambda: floor_bytes
        self._has_run_out_of_space = False
        self._cursors: dict[StoreStream, list[_Cursor]] = {}

    @property
    def is_busy(self) -> bool:
        return bool(self._cursors)

    def open(self, *, receivers: int, stall_ms: int, has_trailer: bool = False) -> StoreStream:
        """Start preparing a stream of the store's last commit.

        Args:
            receivers: How many receivers can read at different offsets. Any others wait.
            stall_ms: How long the stream may go without progress.
            has_trailer: Whether the stream ends with its digest.

        Raises:
            Backpressure: The store has too many open copies.
            DiskFull: Earlier streams have used up the free space.
        """
        context = self._context
        # Every attempt can enlarge the file by one more checkpoint before it is stopped, so the attempts must end.
        if self._has_run_out_of_space and context.disk.free_bytes() < self.find_floor() // 2:
            raise self._describe_full_disk()
        with ExitStack() as undo:
            cursors = []
            for _ in range(receivers):  # Nothing is committed in between, so all copies have the same state.
                cursors.append(_Cursor(context.store.copy(), context.new_background(), has_trailer=has_trailer))
                undo.callback(cursors[-1].close)
            stream = StoreStream(context, cursors, stall_ms, has_trailer=has_trailer)
            undo.pop_all()
        self._cursors[stream] = cursors
        return stream

    def tick(self) -> None:
        for stream, cursors in list(self._cursors.items()):
            if not stream.is_closed:
                stream.advance()
            if not stream.is_closed and self._endangers_disk(stream):
                self._has_run_out_of_space = True
                stream.failure = self._describe_full_disk()
                stream.close()
            if stream.is_closed:
                self._cursors[stream] = [cursor for cursor in cursors if not cursor.try_close()]
                if not self._cursors[stream]:
                    del self._cursors[stream]

    def close(self) -> None:
        """Close all streams at shutdown, and wait for their threads."""
        for stream, cursors in self._cursors.items():
            stream.close()
            for cursor in cursors:
                cursor.close()
        self._cursors.clear()

    def _endangers_disk(self, stream: StoreStream) -> bool:
        """Return whether the store's file has grown during the stream, and the free space is below the floor."""
        return (
            self._context.disk.free_bytes() < self.find_floor()
            and self._context.store.statistics().file_bytes > stream.file_bytes_at_start
        )

    def _describe_full_disk(self) -> DiskFull:
        return DiskFull(
            f"less than {math.ceil(self.find_floor() / limits.MIB)} MiB of disk space is free, and the store's file "
            "grows during a copy. Enlarge the disk, or retry when there are fewer writes"
        )
