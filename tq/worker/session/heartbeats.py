"""Signs of life, from a thread and a connection of their own.

Theory. What keeps the leases must not wait for what holds them: a handler that blocks the event loop, or a result of
many megabytes in front of it on the socket, would else cost the worker all its tasks. The thread shares nothing with
the loop but what it may read (``look``) and messages that it leaves there (``tell``). It needs the interpreter, so
one call of C that keeps the GIL for longer than a lease does stop it; it says so once it runs again.

Rules
- One heartbeat is under way at a time. It is due every ``heartbeat_ms``, and at once when a session was opened.
- After a lost connection the next one is tried at once, then with backoff; a beat that fails is sent again, since the
  broker counts time and not beats.
- How long a broker may keep silent follows from the lease: a beat that is due must still find a broker when it meets
  dead addresses on its way, each of which costs that time.
- A name server that is away does not keep it from a broker that is there: see ``names``.
- Tasks at hand behind a handler that holds the loop are given back from here
  (``give_back``). If that fails, their leases run out.
- Nothing is decided here: what the broker answers goes to the core, on the loop's thread.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import NotLeader, SessionLost, TqError, from_wire
from tq.net.connect import connect_steps, describe_error, run_blocking
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import DISCOVERED_TIMEOUT_MS, Address, AddressRotation, backoff_ms
from tq.protocol.codec import REPLY_BIT
from tq.protocol.connection import ClientConnection, State
from tq.protocol.outcomes import OutcomeItem
from tq.protocol.peer import (
    CONNECT_TIMEOUT_MS,
    ConnectionLost,
    build_hello,
    expect_hello_reply,
    receive_messages,
    to_request_id,
)
from tq.system import Clock, Random
from tq.worker.log import get_log
from tq.worker.process_state import forks
from tq.worker.session.dns import CachingResolver

REQUEST_TIMEOUT_S_MAX: Final = CONNECT_TIMEOUT_MS / 1000  # for a connection, and for each answer
REQUEST_TIMEOUT_S_MIN: Final = 0.25
READ_BYTES: Final = 64 * limits.KIB
LATE_MS_MIN: Final = 1_000
LATE_DIVISOR: Final = 4  # late: by a quarter of the time between two heartbeats


@attrs.frozen
class SessionSnapshot:
    """What a heartbeat says. running: types of the handlers that run, for the log."""

    session: bytes
    lease_ms: int
    heartbeat_ms: int
    tasks: list[list[Any]]
    running_types: list[str]


GetSnapshot = Callable[[], SessionSnapshot | None]
"""The session as it is now, or None while there is none. Called on the heartbeats' thread."""

ReplyCallback = Callable[[bytes, m.HeartbeatReply | SessionLost], None]
"""Take an answer to the loop, with the session it is for. Called on the heartbeats' thread."""


class HeartbeatThread(threading.Thread):
    """``start``, then ``poke`` whenever a session was opened, then ``stop``."""

    def __init__(
        self,
        access: ConnectionOptions,
        client: str,
        clock: Clock,
        random: Random,
        look: GetSnapshot,
        tell: ReplyCallback,
        stats: Callable[[], dict[str, Any]],
    ) -> None:
        super().__init__(name="tq-heartbeats", daemon=True)
        self._access = access
        self._addresses = AddressRotation(access.addresses, access.pin)
        self._client_name = client
        self._clock = clock
        self._random = random
        self._get_snapshot = look
        self._on_reply = tell
        self._get_stats = stats
        self._log = get_log()
        self._wakeup = threading.Event()
        self._is_stopping = False
        self._connection: BlockingConnection | None = None
        self._failures = 0  # in a row
        self._to_release: deque[list[OutcomeItem]] = deque()
        self._next_rid = map(to_request_id, count()).__next__
        self._resolver = CachingResolver()

    def wake(self) -> None:
        """Send one now."""
        self._wakeup.set()

    def release(self, items: list[OutcomeItem]) -> None:
        """Report these now, for a loop that cannot."""
        self._to_release.append(items)
        self._wakeup.set()

    def stop(self) -> None:
        """It ends within a moment; its socket closes with it."""
        self._is_stopping = True
        self._wakeup.set()

    def run(self) -> None:
        while not self._is_stopping:
            wait_ms = self._try_heartbeat()
            due_ms = None if wait_ms is None else self._clock.monotonic_ms() + wait_ms
            is_poked = self._wakeup.wait(None if wait_ms is None else wait_ms / 1000)
            self._wakeup.clear()
            if due_ms is not None and not is_poked:
                self._warn_if_late(due_ms)
        self._disconnect()

    def _try_heartbeat(self) -> int | None:
        """One heartbeat. How long to wait for the next, None: until there is a session."""
        beat = self._get_snapshot()
        if beat is None:
            return None
        is_fresh = self._connection is None
        try:
            self._send(beat)
        except ConnectionLost as lost:
            self._disconnect()
            if not is_fresh:
                return 0  # it was an old connection; a new one may do
            self._failures += 1
            if self._failures == 1:
                self._log.warning("heartbeat failed", reason=str(lost), session=beat.session.hex())
            return backoff_ms(self._failures, self._random.below(1 << 16))
        if self._failures:
            self._log.info("heartbeats resumed", failures=self._failures)
        self._failures = 0
        return beat.heartbeat_ms

    def _send(self, beat: SessionSnapshot) -> None:
        if self._connection is not None and self._connection.cluster_id != self._access.pin.cluster_id:
            self._disconnect()  # the old cluster would report the session of its replacement as lost
        wire = self._connection
        answer_s = request_timeout_s(beat, len(self._addresses))
        if wire is None:
            address = self._addresses.next_address()
            if self._addresses.is_discovered(address):
                answer_s = min(answer_s, DISCOVERED_TIMEOUT_MS / 1000)
            try:
                wire = self._connection = BlockingConnection(
                    address, self._access, self._client_name, answer_s, self._resolver
                )
            except ConnectionLost:
                self._addresses.on_failure(address, self._clock.monotonic_ms())
                raise
        while self._to_release:
            wire.request(answer_s, m.TaskResult(self._next_rid(), beat.session, self._to_release[0]))
            self._to_release.popleft()
        answer = wire.request(answer_s, m.Heartbeat(self._next_rid(), beat.session, beat.tasks, self._get_stats()))
        if isinstance(answer, m.HeartbeatReply):
            self._on_reply(beat.session, answer)
            return
        assert isinstance(answer, m.ErrorReply)
        error = from_wire(answer.error)
        if isinstance(error, SessionLost):
            self._on_reply(beat.session, error)
            return
        if isinstance(error, NotLeader):
            self._addresses.prefer(error.leader, self._clock.monotonic_ms())
        raise ConnectionLost(error.message)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _warn_if_late(self, due_ms: int) -> None:
        late_ms = self._clock.monotonic_ms() - due_ms
        beat = self._get_snapshot()
        if beat is not None and late_ms > max(LATE_MS_MIN, beat.heartbeat_ms // LATE_DIVISOR):
            # The interpreter was held, or the whole process: who runs now is suspect.
            self._log.warning(
                "heartbeat was late",
                late_ms=late_ms,
                running=beat.running_types,
                hint='if a handler holds the GIL for long periods, run it with executor="process"',
            )


def request_timeout_s(beat: SessionSnapshot, addresses: int) -> float:
    """For each connection and each answer. Between a beat and the end of the leases it renews lie ``lease_ms`` less
    ``heartbeat_ms``. An old connection that is dead and every address but one may use that up to two thirds at most."""
    slack_s = max(0, beat.lease_ms - beat.heartbeat_ms) / 1000
    return min(max(slack_s * 2 / 3 / addresses, REQUEST_TIMEOUT_S_MIN), REQUEST_TIMEOUT_S_MAX)


def send_final_messages(access: ConnectionOptions, client: str, messages: Iterable[m.Message], answer_s: float) -> None:
    """On a connection of its own, for a worker whose loop is held. Raises Lost."""
    wire = BlockingConnection(access.addresses[0], access, client, answer_s, CachingResolver())
    try:
        for message in messages:
            wire.request(answer_s, message)
    finally:
        wire.close()


class BlockingConnection:
    """A blocking connection with one request under way. Raises Lost."""

    def __init__(
        self, address: Address, access: ConnectionOptions, client: str, answer_s: float, names: CachingResolver
    ) -> None:
        self._protocol = ClientConnection()
        try:
            steps = connect_steps(access, address, names.resolve(address, answer_s))
            self._socket, auth = run_blocking(steps, round(answer_s * 1000))
            forks.close_on_fork(self._socket)
        except OSError as error:
            raise ConnectionLost(describe_error(error)) from error
        except TqError as error:
            raise ConnectionLost(error.message) from error
        try:
            reply = expect_hello_reply(self.request(answer_s, build_hello(client, auth)))
            access.pin.check(reply, address)  # only the worker's main connection can switch clusters
        except (ConnectionLost, TqError) as error:
            self.close()
            raise ConnectionLost(str(error)) from error
        self.cluster_id = reply.cluster_id

    def request(self, answer_s: float, request: m.Message) -> m.Message:
        """The reply, which may be an ErrorReply of this request."""
        if self._protocol.state is State.LEAVING:
            raise ConnectionLost("the broker is shutting down")
        try:
            self._socket.settimeout(answer_s)
            self._socket.sendall(self._protocol.send(request))
            while True:
                for message in receive_messages(self._protocol, self._socket.recv(READ_BYTES)):
                    if isinstance(message, m.ErrorReply) and message.rid is None:
                        raise ConnectionLost(from_wire(message.error).message)
                    if message.TYPE & REPLY_BIT:
                        return message  # type: ignore[no-any-return]  # pushes are passed over; of GOAWAY the state knows
        except TimeoutError as error:
            raise ConnectionLost(f"the broker did not respond within {answer_s:.3g} s") from error
        except OSError as error:
            raise ConnectionLost(describe_error(error)) from error

    def close(self) -> None:
        self._socket.close()
