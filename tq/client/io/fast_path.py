"""The connection, lent to callers while nothing is under way on it: who calls alone writes his request and reads the
answer himself, without a change of thread.

Theory. The I/O thread lends the connection, and takes it back when it has something to do itself. It cannot ask for it:
a caller may be interrupted at any instruction, for good, or by another call on his own thread. So nobody *has* the
connection. A call on it is a *trip* of two acts, to write and to read, and each act is one operation of the
interpreter. That

- takes the permission, which is the one item of an iterator: who comes second finds none, and does nothing;
- does it;
- notes what came of it.

So between two instructions an act is done and noted, or it is not done, and who takes
the permission knows that it never will be.

Trips are a chain. When the last one is done, the next one is what is appended to it first. The I/O thread appends None,
and there is no next one. Then it takes what permissions are left, and goes on from what was noted.

``os.write`` and ``os.read`` make nothing that counts for the garbage collector, as the methods of a socket do. So no
``__del__`` runs in the middle of an act, and the I/O thread may wait for its note. Only an act that failed can lack
one, where the caller was interrupted before he noted that. Then the connection is given up, as every request may be
sent again on another one.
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
LOAN_IDLE_MS = 100  # nobody calls, or no answer comes: the I/O thread listens again
RECORD_WAIT_MS_MAX = 200  # more than a thread waits for the interpreter, as a rule; else a connection is lost


class RoundTrip:
    """What has its place in the chain from when it begins."""

    __slots__ = ("call", "read", "read_permit", "size", "successors", "write_permit", "written")

    def __init__(self, call: Call) -> None:
        frame = call.frame or b""
        self.call = call
        self.size = len(frame)
        self.write_permit = iter((frame,))
        self.written: list[int] = []  # bytes that the socket took
        self.read_permit = iter((READ_BYTES,))
        self.read: list[bytes | None] = []  # None: there was nothing
        self.successors: list[RoundTrip | None] = []


@attrs.frozen
class UnfinishedTrip:
    """What is to be done of a trip: the request is written as far as that; None: nobody knows. data: was read."""

    call: Call
    written: int | None
    data: bytes | None = None


class ConnectionLoan:
    def __init__(self, descriptor: int, ended: int, seen: list[int], done: Call) -> None:
        """ended: a descriptor that is readable when a trip is not the caller's any more.
        seen: the core's. done: any call that is."""
        self._descriptors = (descriptor,)
        self._index_cell = seen
        self._poll = select.poll()
        self._poll.register(descriptor, READ_EVENTS)
        self._poll.register(ended, select.POLLIN)
        self.last_trip = RoundTrip(done)  # or one before it

    # ---- callers -----------------------------------------------------------------------------------

    def begin(self, call: Call) -> RoundTrip | None:
        """None: another one is under way."""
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
        """The call is done behind this, or the I/O thread has to go on with it."""
        call = trip.call
        call.sent = True
        try:
            trip.written.extend(map(os.write, self._descriptors, trip.write_permit))
        except OSError:
            trip.written.append(0)  # it will see why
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
            call.done = True  # last of all: the next trip may begin

    # ---- the I/O thread ----------------------------------------------------------------------------

    def end(self) -> UnfinishedTrip | None:
        """No trip begins any more, and of the last one no act. None: it is done."""
        trip = self._end_chain()
        if trip.call.done:
            return None
        if next(trip.write_permit, None) is not None:
            return UnfinishedTrip(trip.call, 0)
        if not _wait_until_recorded(trip.written):
            return UnfinishedTrip(trip.call, None)
        if next(trip.read_permit, None) is not None:
            return UnfinishedTrip(trip.call, trip.written[0])
        if not _wait_until_recorded(trip.read):
            return UnfinishedTrip(trip.call, None)
        return UnfinishedTrip(trip.call, trip.written[0], trip.read[0])

    def revoke(self) -> None:
        """In the child of a fork: the connection is the parent's."""
        trip = self._end_chain()
        next(trip.write_permit, None)
        next(trip.read_permit, None)

    def _end_chain(self) -> RoundTrip:
        trip = self.last_trip
        while True:
            trip.successors.append(None)
            after = trip.successors[0]
            if after is None:
                return trip
            trip = after


def _wait_until_recorded(notes: list[int] | list[bytes | None]) -> bool:
    """Wait for it."""
    for _ in range(RECORD_WAIT_MS_MAX):
        if notes:
            return True
        select.select([], [], [], 0.001)
    return False
