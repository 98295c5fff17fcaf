"""A shared memory budget for messages that are only partly received.

A message is handled only when it is complete, so it occupies memory until its last byte arrives. On a slow link, that
takes minutes. When the budget is exhausted, connections are not read. Their clients wait, as they would on a slower
link, and nothing is lost. Three rules guarantee progress:

- The oldest message may always continue, so at least one message always finishes.
- Small messages are always read, and large ones leave a reserve for medium-sized ones. An ordinary request therefore
  never waits for another client's upload.
- While other connections wait, a connection that sends almost nothing is aborted. Its client may send the message
  again.

Rejected alternatives: reserving a message's full size before reading it, because most of that space would be empty for
minutes; and rejecting messages that do not fit, because a client would send the same megabytes repeatedly.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import Final, Protocol

import attrs

from tq import limits

SMALL_BYTES: Final = 16 * limits.KIB
LARGE_BYTES: Final = limits.MIB
RESERVED_BYTES: Final = limits.UPLOADS_BYTES_MAX // 4
"""The part of the budget that large messages cannot use."""
PEEK_BYTES: Final = 4 * limits.KIB
"""How much of a new message is read when the budget is exhausted, to learn its size."""
STALLED_S: Final = 5.0
STALLED_BYTES: Final = 16 * limits.KIB
"""An upload that receives less than this within ``STALLED_S`` is stalled."""
POLL_S: Final = 1.0


class Event(Protocol):
    """An event of trio or anyio."""

    def set(self) -> object: ...
    def is_set(self) -> bool: ...
    async def wait(self) -> object: ...


@attrs.define(eq=False)
class Upload:
    """A partly received message.

    Attributes:
        progress_s: When the upload last made progress.
        abort: Disconnects the sender.
        received_bytes: How much of the message has arrived.
        charged_bytes: Its share of the budget: the received bytes, plus the next read unless the upload is paused.
        progress_bytes: How much had arrived at ``progress_s``.
        resume_event: Set when a paused upload may be read again. None if the upload is not paused.
    """

    is_large: bool
    progress_s: float
    abort: Callable[[], object]
    received_bytes: int = 0
    charged_bytes: int = 0
    progress_bytes: int = 0
    resume_event: Event | None = None


class ReceiveBudget:
    """Tracks partly received messages, and pauses their senders when the budget is exhausted.

    A ``sender`` is a connection or a request, and sends one message at a time.
    """

    def __init__(
        self,
        new_event: Callable[[], Event],
        now_s: Callable[[], float],
        limit: int = limits.UPLOADS_BYTES_MAX,
        reserved: int = RESERVED_BYTES,
    ) -> None:
        self._new_event = new_event
        self._now_s = now_s
        self._limit = limit
        self._reserved = reserved  # The part of `limit` that large messages cannot use.
        self._sizes = [0, 0]  # The bytes of the budget that are in use: `[by other messages, by large messages]`.
        self._uploads: OrderedDict[Hashable, Upload] = OrderedDict()  # Oldest first.
        # The paused uploads, by sender: `(other messages, large messages)`.
        self._waiting: tuple[OrderedDict[Hashable, Upload], ...] = (OrderedDict(), OrderedDict())
        self._has_waiters = new_event()  # Set when an upload is paused, which wakes `watch`.

    def __contains__(self, sender: Hashable) -> bool:
        return sender in self._uploads

    @property
    def size(self) -> int:
        return sum(self._sizes)

    def next_read_size(self, sender: Hashable) -> int:
        """Return how many bytes to read from the sender next.

        While the budget is exhausted, a new message is read only far enough to learn its size.
        """
        is_full = self.size >= self._limit and sender not in self._uploads
        return PEEK_BYTES if is_full else limits.SOCKET_READ_BYTES

    def record_progress(
        self, sender: Hashable, received_bytes: int, total_bytes: int, abort: Callable[[], object]
    ) -> Event | None:
        """Record that ``received_bytes`` of a message of ``total_bytes`` have arrived from ``sender``.

        If the budget allows another read, charge that read in advance and return None. Otherwise return an event that
        the caller must wait for before reading more. ``abort`` is called if the upload stalls.
        """
        now_s = self._now_s()
        upload = self._uploads.get(sender)
        # The previous message is complete, and this is the next one.
        if upload is not None and received_bytes < upload.received_bytes:
            self.release(sender)
            upload = None
        if upload is None:
            upload = self._uploads[sender] = Upload(total_bytes > LARGE_BYTES, now_s, abort)
        upload.received_bytes = received_bytes
        if received_bytes - upload.progress_bytes >= STALLED_BYTES:
            upload.progress_bytes, upload.progress_s = received_bytes, now_s
        self._charge(upload, received_bytes)
        if self._can_continue(sender, upload):
            self._charge(upload, received_bytes + limits.SOCKET_READ_BYTES)
            return None
        # Pause the upload. `_has_waiters` wakes `watch`, which frees memory by disconnecting stalled senders.
        upload.resume_event = self._new_event()
        self._waiting[upload.is_large][sender] = upload
        self._has_waiters.set()
        return upload.resume_event

    def release(self, sender: Hashable) -> None:
        """Free the sender's share, because its message is complete or abandoned. This is idempotent."""
        upload = self._uploads.pop(sender, None)
        if upload is not None:
            self._waiting[upload.is_large].pop(sender, None)
            self._charge(upload, 0)
            self._resume_waiters()

    async def watch(self, sleep: Callable[[float], Awaitable[object]]) -> None:
        """Run until cancelled, and abort stalled uploads while other senders are paused and need their memory."""
        while True:
            await self._has_waiters.wait()
            await sleep(POLL_S)
            if any(self._waiting):  # Some upload is still paused.
                self.abort_stalled()
            else:
                self._has_waiters = self._new_event()  # An event cannot be cleared, so it is replaced.

    def abort_stalled(self) -> None:
        """Disconnect the senders whose uploads have stalled. Paused uploads are exempt."""
        cutoff_s = self._now_s() - STALLED_S
        for upload in [
            candidate
            for candidate in self._uploads.values()
            if candidate.resume_event is None and candidate.progress_s <= cutoff_s
        ]:
            upload.abort()

    def _charge(self, upload: Upload, size: int) -> None:
        """Set the upload's share of the budget to ``size`` bytes."""
        self._sizes[upload.is_large] += size - upload.charged_bytes
        upload.charged_bytes = size

    def _can_continue(self, sender: Hashable, upload: Upload) -> bool:
        """Return whether the budget allows one more read of this upload.

        Large uploads must leave a reserve free, which the other uploads can always use. The oldest upload may always
        continue, so that at least one finishes.
        """
        size, next_bytes = self.size, limits.SOCKET_READ_BYTES
        if upload.is_large:
            fits = size + next_bytes <= self._limit - self._reserved
        else:
            not_large_bytes, _large_bytes = self._sizes
            fits = size + next_bytes <= self._limit or not_large_bytes + next_bytes <= self._reserved
        return fits or next(iter(self._uploads)) is sender

    def _resume_waiters(self) -> None:
        """Resume paused uploads while the budget allows, small messages before large ones.

        A pause was not the sender's fault, so the timer for detecting a stall restarts.
        """
        for waiting in self._waiting:
            while waiting:
                oldest = next(iter(self._uploads))
                sender = oldest if oldest in waiting else next(iter(waiting))
                upload = waiting[sender]
                if not self._can_continue(sender, upload):
                    break
                del waiting[sender]
                self._charge(upload, upload.received_bytes + limits.SOCKET_READ_BYTES)
                upload.progress_bytes, upload.progress_s = upload.received_bytes, self._now_s()
                assert upload.resume_event is not None
                upload.resume_event.set()
                upload.resume_event = None
