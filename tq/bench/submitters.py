"""Submits single tasks over many connections from one thread, with as little CPU time as possible.

The generator shares the machine with the cluster, so the time that it uses is missing from the result. It therefore
encodes one request with tq's codec, and copies that frame with a new request ID and task ID for each submission. Every
request is sent separately, and every response is decoded and matched to its request.
"""

import itertools
import selectors
import socket
import time
from collections.abc import Sequence
from typing import Final, Protocol

from tq import limits
from tq.client.core import IN_FLIGHT_MAX
from tq.devserver.processes import READY_SECONDS_MAX
from tq.model import cbor, task_spec
from tq.net.options import ConnectionOptions
from tq.protocol import codec
from tq.protocol import messages as m
from tq.protocol.frames import HEADER_BYTES
from tq.protocol.peer import build_hello, expect_hello_reply
from tq.system import RealRandom

CONNECTIONS: Final = 64
RECEIVE_BYTES: Final = 16 * limits.KIB  # A whole TLS record, so that no data stays hidden from the selector.
_FIRST_RID: Final = 1 << 16  # From here on, every request ID takes four bytes in CBOR.
_UUID7_BITS: Final = 7 << 76 | 2 << 62
_CREATED: Final = [0]
_LENGTH_BYTES: Final = HEADER_BYTES - 1


class Requests:
    """Builds requests that each submit one task. The tasks differ from ``spec`` only in their IDs.

    Attributes:
        last_task_id: The ID of the latest request's task. It is a UUIDv7, like the IDs that clients generate.
    """

    def __init__(self, spec: task_spec.Spec) -> None:
        random = RealRandom()
        self.last_task_id = random.bytes(limits.ID_BYTES)
        frame = codec.encode(m.SubmitTask(_FIRST_RID, [task_spec.encode(spec._replace(id=self.last_task_id))]))
        before_id, self._tail = frame.split(self.last_task_id)
        head, self._middle = before_id[HEADER_BYTES:].split(_FIRST_RID.to_bytes(4), 1)
        self._head = frame[:HEADER_BYTES] + head
        self._rids = itertools.count(_FIRST_RID)
        self._first_id_tail = _UUID7_BITS | random.below(1 << 60)

    def build(self) -> tuple[int, bytes]:
        """Return the next request's ID and frame."""
        rid = next(self._rids)
        self.last_task_id = (time.time_ns() // 1_000_000 << 80 | self._first_id_tail + rid).to_bytes(limits.ID_BYTES)
        return rid, b"".join((self._head, rid.to_bytes(4), self._middle, self.last_task_id, self._tail))


class Connection:
    """A non-blocking connection to the first broker in ``options``. It raises ConnectionError when it ends."""

    def __init__(self, options: ConnectionOptions) -> None:
        address = options.addresses[0]
        self.socket = socket.create_connection(address, READY_SECONDS_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if options.tls is not None:
            self.socket = options.tls.wrap(self.socket, address)
            self.socket.do_handshake()
        self._in_flight: dict[int, float] = {}
        self._unsent = self._received = b""
        self.socket.sendall(codec.encode(build_hello("tq bench", options.read_auth())))
        while not (frames := self._read_frames()):
            pass
        expect_hello_reply(codec.decode(*frames[0]))
        self.socket.setblocking(False)

    @property
    def has_capacity(self) -> bool:
        return not self._unsent and len(self._in_flight) < IN_FLIGHT_MAX

    def submit(self, rid: int, frame: bytes, time_s: float) -> None:
        """Send a request from ``Requests``. ``receive`` returns ``time_s`` with its response."""
        self._in_flight[rid] = time_s
        self._unsent += frame
        self._flush()

    def receive(self) -> list[tuple[float, m.Message | None]]:
        """Return each answered request's time, with None if its task was created, or else with the response."""
        responses: list[tuple[float, m.Message | None]] = []
        for type_, body in self._read_frames():
            if not type_ & codec.REPLY_BIT:
                continue
            fields = cbor.loads_shaped(body)
            time_s = self._in_flight.pop(fields[0], None)
            if time_s is None:
                raise ConnectionError(f"the broker sent {codec.decode(type_, body)}, which answers no request")
            is_created = type_ == m.SubmitReply.TYPE and fields[2] == _CREATED
            responses.append((time_s, None if is_created else codec.decode(type_, body)))
        if self._unsent:
            self._flush()
        return responses

    def _flush(self) -> None:
        try:
            while self._unsent:
                self._unsent = self._unsent[self.socket.send(self._unsent) :]
        except BlockingIOError:
            pass  # The rest follows after the next response.

    def _read_frames(self) -> list[tuple[int, bytes]]:
        """Read once, and return the type and the body of each frame that is now complete."""
        try:
            data = self.socket.recv(RECEIVE_BYTES)
        except BlockingIOError:  # Only part of a TLS record has arrived.
            return []
        if not data:
            raise ConnectionError("the broker closed the connection")
        data, frames = self._received + data, []
        while len(data) >= (end := _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])):
            frames.append((data[_LENGTH_BYTES], data[HEADER_BYTES:end]))
            data = data[end:]
        self._received = data
        return frames


class Caller(Protocol):
    """A connection that waits for each response before it submits again."""

    socket: socket.socket

    def submit(self) -> None: ...

    def receive(self) -> float | None:
        """Return the submission's monotonic time once it is accepted. Raises ConnectionError if it was rejected."""


class TaskCaller:
    """A ``Caller`` that submits to a tq broker."""

    def __init__(self, options: ConnectionOptions, requests: Requests) -> None:
        self._connection = Connection(options)
        self._requests = requests
        self.socket = self._connection.socket

    def submit(self) -> None:
        rid, frame = self._requests.build()
        self._connection.submit(rid, frame, time.monotonic())

    def receive(self) -> float | None:
        for sent_s, rejection in self._connection.receive():
            if rejection is not None:
                raise ConnectionError(f"the task was not created. The broker responded with {rejection}")
            return sent_s
        return None


def submit_concurrently(callers: Sequence[Caller], end_s: float) -> list[float]:
    """Keep one submission of each caller in flight until the monotonic time ``end_s``, and close the callers.

    Return the duration of each submission that was accepted before that time. Each caller's last one is accepted later.
    """
    durations = []
    with selectors.DefaultSelector() as selector:
        for caller in callers:
            selector.register(caller.socket, selectors.EVENT_READ, caller)
            caller.submit()
        unfinished = len(callers)
        while unfinished:
            if not (ready := selector.select(READY_SECONDS_MAX)):
                raise ConnectionError(f"the broker did not respond within {READY_SECONDS_MAX:g} s")
            for key, _events in ready:
                caller = key.data
                if (sent_s := caller.receive()) is None:
                    continue
                if (now_s := time.monotonic()) < end_s:
                    durations.append(now_s - sent_s)
                    caller.submit()
                else:
                    unfinished -= 1
    for caller in callers:
        caller.socket.close()
    return durations
