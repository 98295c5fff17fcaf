"""Messages that are on their way in: so many bytes of them are held, for all who send together.

Theory. A message is answered when it is whole, so one that has begun takes memory until its last byte is there, and
over a slow link that takes minutes. Where there is no room for more, a connection is not read: its client waits, as it
would for a slower link, and nothing is lost. Three rules keep everybody moving:

- The message that began first may always go on, whatever the others hold: so there is always one that ends.
- Small ones are always read, and large ones leave room for those of middling size: nobody waits for what somebody else
  uploads.
- While others wait, who brings next to nothing has to go, and may send it again.

Rejected: room for the whole of a message before it is read (most of it would stand empty for minutes); to refuse what
finds no room (a client would send the same megabytes again and again).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import Final, Protocol

import attrs

from tq import limits

SMALL_BYTES: Final = 16 * limits.KIB
LARGE_BYTES: Final = limits.MIB
RESERVED_BYTES: Final = limits.UPLOADS_BYTES_MAX // 4
"""For those that are not large."""
PEEK_BYTES: Final = 4 * limits.KIB
"""Are read to see what comes, where there is no room."""
STALLED_S: Final = 5.0
STALLED_BYTES: Final = 16 * limits.KIB
"""Less than that in STALLED_S is next to nothing."""
POLL_S: Final = 1.0


class Event(Protocol):
    """Of trio, or of anyio."""

    def set(self) -> object: ...
    async def wait(self) -> object: ...


@attrs.define(eq=False)
class Upload:
    """
    Attributes:
        came: of its bytes. size: what is counted: those, and the next ones if it is read.
        seen: how much had come at ``seen_s``.
        give_up: parts with who sends it.
        turn: set when it may be read again; None: it is read.
    """

    is_large: bool
    progress_s: float
    abort: Callable[[], object]
    received_bytes: int = 0
    charged_bytes: int = 0
    progress_bytes: int = 0
    resume_event: Event | None = None


class ReceiveBudget:
    """``who`` is the connection or request that brings a message, one at a time."""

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
        self._reserved = reserved
        self._sizes = [0, 0]  # of all that are not large, and of large ones
        self._uploads: OrderedDict[Hashable, Upload] = OrderedDict()  # the oldest first
        self._waiting: tuple[OrderedDict[Hashable, Upload], ...] = (OrderedDict(), OrderedDict())  # large ones last
        self._has_waiters = new_event()  # somebody waits

    def __contains__(self, who: Hashable) -> bool:
        return who in self._uploads

    @property
    def size(self) -> int:
        return sum(self._sizes)

    def next_read_size(self, who: Hashable) -> int:
        """How much to read of it next."""
        is_full = self.size >= self._limit and who not in self._uploads
        return PEEK_BYTES if is_full else limits.SOCKET_READ_BYTES

    def record_progress(self, who: Hashable, came: int, whole: int, give_up: Callable[[], object]) -> Event | None:
        """So much of a message of ``whole`` bytes. Returns what to wait for before more of it is read."""
        now_s = self._now_s()
        upload = self._uploads.get(who)
        if upload is not None and came < upload.received_bytes:  # it has ended, and this is the next one
            self.release(who)
            upload = None
        if upload is None:
            upload = self._uploads[who] = Upload(whole > LARGE_BYTES, now_s, give_up)
        upload.received_bytes = came
        if came - upload.progress_bytes >= STALLED_BYTES:
            upload.progress_bytes, upload.progress_s = came, now_s
        self._charge(upload, came)
        if self._can_continue(who, upload):
            self._charge(upload, came + limits.SOCKET_READ_BYTES)
            return None
        upload.resume_event = self._new_event()
        self._waiting[upload.is_large][who] = upload
        self._has_waiters.set()
        return upload.resume_event

    def release(self, who: Hashable) -> None:
        """All of it is there, or no more will come. Idempotent."""
        upload = self._uploads.pop(who, None)
        if upload is not None:
            self._waiting[upload.is_large].pop(who, None)
            self._charge(upload, 0)
            self._resume_waiters()

    async def watch(self, sleep: Callable[[float], Awaitable[object]]) -> None:
        """Until cancelled: part with who holds room that others wait for, and sends nothing."""
        while True:
            await self._has_waiters.wait()
            await sleep(POLL_S)
            if any(self._waiting):
                self.abort_stalled()
            else:
                self._has_waiters = self._new_event()

    def abort_stalled(self) -> None:
        late_s = self._now_s() - STALLED_S
        for upload in [one for one in self._uploads.values() if one.resume_event is None and one.progress_s <= late_s]:
            upload.abort()

    def _charge(self, upload: Upload, size: int) -> None:
        self._sizes[upload.is_large] += size - upload.charged_bytes
        upload.charged_bytes = size

    def _can_continue(self, who: Hashable, upload: Upload) -> bool:
        size, next_bytes = self.size, limits.SOCKET_READ_BYTES
        if upload.is_large:
            has_room = size + next_bytes <= self._limit - self._reserved
        else:
            has_room = size + next_bytes <= self._limit or self._sizes[0] + next_bytes <= self._reserved
        return has_room or next(iter(self._uploads)) is who

    def _resume_waiters(self) -> None:
        for waiting in self._waiting:
            while waiting:
                oldest = next(iter(self._uploads))
                who = oldest if oldest in waiting else next(iter(waiting))
                upload = waiting[who]
                if not self._can_continue(who, upload):
                    break
                del waiting[who]
                self._charge(upload, upload.received_bytes + limits.SOCKET_READ_BYTES)
                upload.progress_bytes, upload.progress_s = upload.received_bytes, self._now_s()
                assert upload.resume_event is not None
                upload.resume_event.set()
                upload.resume_event = None
