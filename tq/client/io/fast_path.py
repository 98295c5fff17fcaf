"""The fast path for a lone caller, which writes its request and reads the reply itself, without switching threads.

While no call is in flight, the I/O thread lends out the connection, and it reclaims the connection when it has work of
its own. It cannot ask for the connection back, because a caller may be interrupted at any instruction, either
permanently or by another call on the same thread. So no thread ever holds the connection exclusively.

A call on a lent connection is a *round trip* with two actions, a write and a read. Each action is one atomic
interpreter operation that does three things:

1. It takes the permit, which is the only item of an iterator. A second taker finds none and does nothing.
2. It makes the system call.
3. It records the result.

Between any two instructions, an action is therefore either done and recorded, or not done. A thread that takes the
permit knows that the action will never happen.

Round trips form a chain. Once the last one is done, the first trip that is appended to it becomes the next. The I/O
thread ends the chain by appending None. It then takes the remaining permits and continues from the recorded results.

Unlike socket methods, ``os.write`` and ``os.read`` allocate nothing that can trigger garbage collection. No ``__del__``
can run in the middle of an action, so the I/O thread can safely wait for its record. Only a failed action can lack a
record, if the caller was interrupted before recording the failure. The connection is then abandoned, which is safe
because every request can be resent.
"""

from __future__ import annotations

import os
import select
from heapq import heappushpop

import attrs

from tq.client.core import Call
from tq.client.io.stream import READ_BYTES
from tq.client.requests import parse_single_reply
from tq.protocol.peer import to_request_id

READ_EVENTS = select.POLLIN | select.POLLHUP | select.POLLERR
LOAN_IDLE_MS = 100  # The I/O thread takes over after this long without a call or a reply.
RECORD_WAIT_MS_MAX = 200  # Longer than a thread normally waits for the GIL. After that, the connection is abandoned.


class RoundTrip:
    """One call on a lent connection, with the permits and recorded results of its write and its read."""

    __slots__ = ("call", "read", "read_permit", "size", "successors", "write_permit", "written")

    def __init__(self, call: Call) -> None:
        frame = call.frame or b""
        self.call = call
        self.size = len(frame)
        self.write_permit = iter((frame,))
        self.written: list[int] = []  # The number of bytes that the socket accepted.
        self.read_permit = iter((READ_BYTES,))
        self.read: list[bytes | None] = []  # The data that was read, or None if the read failed.
        self.successors: list[RoundTrip | None] = []


@attrs.frozen
class UnfinishedTrip:
    """The state from which the I/O thread continues a round trip.

    Attributes:
        written: The number of request bytes that were written, or None if that is unknown.
        data: The bytes that were already read, if any.
    """

    call: Call
    written: int | None
    data: bytes | None = None


class ConnectionLoan:
    """An idle connection that the I/O thread lets calling threads use directly, one request at a time."""

    def __init__(self, descriptor: int, reclaimed_descriptor: int, index_cell: list[int], finished_call: Call) -> None:
        """Lend out the socket with the file descriptor ``descriptor``.

        Args:
            reclaimed_descriptor: Becomes readable when the I/O thread has taken over a caller's round trip.
            index_cell: The core's cell for the highest log index.
            finished_call: Any finished call, which starts the chain.
        """
        self._descriptors = (descriptor,)
        self._index_cell = index_cell
        self._poll = select.poll()
        self._poll.register(descriptor, READ_EVENTS)
        self._poll.register(reclaimed_descriptor, select.POLLIN)
        self.last_trip = RoundTrip(finished_call)  # This can lag behind the real end of the chain.

    # ---- Callers -------------------------------------------------------------------------------------

    def begin(self, call: Call) -> RoundTrip | None:
        """Reserve the connection for ``call``, and return the record of its write and read.

        Return None if another call is in progress or the I/O thread has taken the connection back. No lock is used:
        competing threads append to the previous round trip's ``successors``, and the first entry wins.
        """
        last = self.last_trip
        if not last.call.done:
            return None
        trip = RoundTrip(call)
        last.successors.append(trip)
        if last.successors[0] is not trip:
            return None
        self.last_trip = trip
        return trip

    def perform(self, trip: RoundTrip, wait_ms: int) -> None:
        """Write a call's request and read its reply on the calling thread, waiting up to ``wait_ms`` for the reply.

        If the call is not done afterwards, the I/O thread must continue it. Each ``extend(map(...))`` consumes a
        single-use permit, makes the system call and records the result in one uninterruptible step. It does nothing if
        the I/O thread has already taken that permit.
        """
        call = trip.call
        call.sent = True
        try:
            trip.written.extend(map(os.write, self._descriptors, trip.write_permit))
        except OSError:
            trip.written.append(0)  # The I/O thread will retry the write and see the error.
            return
        if trip.written != [trip.size] or not self._poll.poll(wait_ms):
            return
        try:
            trip.read.extend(map(os.read, self._descriptors, trip.read_permit))
        except OSError:
            trip.read.append(None)
            return
        reply = (
            parse_single_reply(trip.read[0], to_request_id(call.number), call.reply_type)
            if trip.read and trip.read[0]
            else None
        )
        if reply is not None:
            heappushpop(self._index_cell, getattr(reply, "index", 0))
            call.reply = reply
            call.done = True  # This comes last, because it lets the next trip start.

    # ---- The I/O thread ------------------------------------------------------------------------------

    def end(self) -> UnfinishedTrip | None:
        """Take the connection back from the calling threads, so that the I/O thread can continue their last call.

        Return None if that call is done. Otherwise return how far it got, with ``written=None`` if that is unknown.

        A caller must take a single-use permit before its write, and another before its read. If this method takes a
        permit first, the caller can no longer perform that action.
        """
        trip = self._end_chain()
        if trip.call.done:
            return None
        # The caller has not written the request.
        if next(trip.write_permit, None) is not None:
            return UnfinishedTrip(trip.call, 0)
        # The caller started the write, but may have been interrupted before recording its result.
        if not _wait_until_recorded(trip.written):
            return UnfinishedTrip(trip.call, None)
        # The caller has written, but has not read the reply.
        if next(trip.read_permit, None) is not None:
            return UnfinishedTrip(trip.call, trip.written[0])
        # The caller started the read. Without its result, part of the reply may be lost.
        if not _wait_until_recorded(trip.read):
            return UnfinishedTrip(trip.call, None)
        return UnfinishedTrip(trip.call, trip.written[0], trip.read[0])

    def revoke(self) -> None:
        """Prevent any further use in a forked child, because the connection belongs to the parent.

        Consuming the single-use permits stops a call in progress from writing or reading.
        """
        trip = self._end_chain()
        next(trip.write_permit, None)
        next(trip.read_permit, None)

    def _end_chain(self) -> RoundTrip:
        """Stop callers from starting further round trips on the connection, and return the last one.

        Round trips form a linked list in which the first entry of ``successors`` is the next one. Putting None there
        ends the list. If a caller got there first, its round trip is followed instead.
        """
        trip = self.last_trip
        while True:
            trip.successors.append(None)
            successor = trip.successors[0]
            if successor is None:
                return trip
            trip = successor


def _wait_until_recorded(results: list[int] | list[bytes | None]) -> bool:
    """Wait briefly for a calling thread to append the result of its socket write or read, and return whether it did."""
    for _ in range(RECORD_WAIT_MS_MAX):
        if results:
            return True
        select.select([], [], [], 0.001)
    return False
