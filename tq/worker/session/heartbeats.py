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
from tq.net.connect import dialing, reason, wait_here
from tq.net.options import Access
from tq.protocol import messages as m
from tq.protocol.addresses import STRANGE_MS, Address, Addresses, backoff_ms
from tq.protocol.codec import REPLY_BIT
from tq.protocol.connection import ClientConnection, State
from tq.protocol.outcomes import Item
from tq.protocol.peer import CONNECT_MS, Lost, greeted, heard, hello, rid_of
from tq.system import Clock, Random
from tq.worker.log import get_log
from tq.worker.process_state import forks
from tq.worker.session.dns import Names

ANSWER_S_MAX: Final = CONNECT_MS / 1000  # for a connection, and for each answer
ANSWER_S_MIN: Final = 0.25
READ_BYTES: Final = 64 * limits.KIB
LATE_MS_MIN: Final = 1_000
LATE_PARTS: Final = 4  # late: by a quarter of the time between two heartbeats


@attrs.frozen
class Beat:
    """What a heartbeat says. running: types of the handlers that run, for the log."""

    session: bytes
    lease_ms: int
    heartbeat_ms: int
    tasks: list[list[Any]]
    running: list[str]


Look = Callable[[], Beat | None]
"""The session as it is now, or None while there is none. Called on the heartbeats' thread."""

Tell = Callable[[bytes, m.HeartbeatReply | SessionLost], None]
"""Take an answer to the loop, with the session it is for. Called on the heartbeats' thread."""


class Heartbeats(threading.Thread):
    """``start``, then ``poke`` whenever a session was opened, then ``stop``."""

    def __init__(
        self,
        access: Access,
        client: str,
        clock: Clock,
        random: Random,
        look: Look,
        tell: Tell,
        stats: Callable[[], dict[str, Any]],
    ) -> None:
        super().__init__(name="tq-heartbeats", daemon=True)
        self._access = access
        self._addresses = Addresses(access.addresses, access.pin)
        self._client = client
        self._clock = clock
        self._random = random
        self._look = look
        self._tell = tell
        self._stats = stats
        self._log = get_log()
        self._poked = threading.Event()
        self._is_stopping = False
        self._wire: Wire | None = None
        self._failures = 0  # in a row
        self._given_back: deque[list[Item]] = deque()
        self._next_rid = map(rid_of, count()).__next__
        self._names = Names()

    def poke(self) -> None:
        """Send one now."""
        self._poked.set()

    def give_back(self, items: list[Item]) -> None:
        """Report these now, for a loop that cannot."""
        self._given_back.append(items)
        self._poked.set()

    def stop(self) -> None:
        """It ends within a moment; its socket closes with it."""
        self._is_stopping = True
        self._poked.set()

    def run(self) -> None:
        while not self._is_stopping:
            wait_ms = self._beat()
            due_ms = None if wait_ms is None else self._clock.monotonic_ms() + wait_ms
            is_poked = self._poked.wait(None if wait_ms is None else wait_ms / 1000)
            self._poked.clear()
            if due_ms is not None and not is_poked:
                self._look_late(due_ms)
        self._hang_up()

    def _beat(self) -> int | None:
        """One heartbeat. How long to wait for the next, None: until there is a session."""
        beat = self._look()
        if beat is None:
            return None
        is_fresh = self._wire is None
        try:
            self._send(beat)
        except Lost as lost:
            self._hang_up()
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

    def _send(self, beat: Beat) -> None:
        if self._wire is not None and self._wire.cluster_id != self._access.pin.cluster_id:
            self._hang_up()  # the old cluster would report the session of its replacement as lost
        wire = self._wire
        answer_s = answer_seconds(beat, len(self._addresses))
        if wire is None:
            address = self._addresses.take()
            if self._addresses.is_strange(address):
                answer_s = min(answer_s, STRANGE_MS / 1000)
            try:
                wire = self._wire = Wire(address, self._access, self._client, answer_s, self._names)
            except Lost:
                self._addresses.failed(address, self._clock.monotonic_ms())
                raise
        while self._given_back:
            wire.ask(answer_s, m.TaskResult(self._next_rid(), beat.session, self._given_back[0]))
            self._given_back.popleft()
        answer = wire.ask(answer_s, m.Heartbeat(self._next_rid(), beat.session, beat.tasks, self._stats()))
        if isinstance(answer, m.HeartbeatReply):
            self._tell(beat.session, answer)
            return
        assert isinstance(answer, m.ErrorReply)
        error = from_wire(answer.error)
        if isinstance(error, SessionLost):
            self._tell(beat.session, error)
            return
        if isinstance(error, NotLeader):
            self._addresses.prefer(error.leader, self._clock.monotonic_ms())
        raise Lost(error.message)

    def _hang_up(self) -> None:
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def _look_late(self, due_ms: int) -> None:
        late_ms = self._clock.monotonic_ms() - due_ms
        beat = self._look()
        if beat is not None and late_ms > max(LATE_MS_MIN, beat.heartbeat_ms // LATE_PARTS):
            # The interpreter was held, or the whole process: who runs now is suspect.
            self._log.warning(
                "heartbeat was late",
                late_ms=late_ms,
                running=beat.running,
                hint='if a handler holds the GIL for long periods, run it with executor="process"',
            )


def answer_seconds(beat: Beat, addresses: int) -> float:
    """For each connection and each answer. Between a beat and the end of the leases it renews lie ``lease_ms`` less
    ``heartbeat_ms``. An old connection that is dead and every address but one may use that up to two thirds at most."""
    slack_s = max(0, beat.lease_ms - beat.heartbeat_ms) / 1000
    return min(max(slack_s * 2 / 3 / addresses, ANSWER_S_MIN), ANSWER_S_MAX)


def say_last(access: Access, client: str, messages: Iterable[m.Message], answer_s: float) -> None:
    """On a connection of its own, for a worker whose loop is held. Raises Lost."""
    wire = Wire(access.addresses[0], access, client, answer_s, Names())
    try:
        for message in messages:
            wire.ask(answer_s, message)
    finally:
        wire.close()


class Wire:
    """A blocking connection with one request under way. Raises Lost."""

    def __init__(self, address: Address, access: Access, client: str, answer_s: float, names: Names) -> None:
        self._protocol = ClientConnection()
        try:
            steps = dialing(access, address, names.find(address, answer_s))
            self._socket, auth = wait_here(steps, round(answer_s * 1000))
            forks.private(self._socket)
        except OSError as error:
            raise Lost(reason(error)) from error
        except TqError as error:
            raise Lost(error.message) from error
        try:
            reply = greeted(self.ask(answer_s, hello(client, auth)))
            access.pin.check(reply, address)  # only the worker's main connection can switch clusters
        except (Lost, TqError) as error:
            self.close()
            raise Lost(str(error)) from error
        self.cluster_id = reply.cluster_id

    def ask(self, answer_s: float, request: m.Message) -> m.Message:
        """The reply, which may be an ErrorReply of this request."""
        if self._protocol.state is State.LEAVING:
            raise Lost("the broker is shutting down")
        try:
            self._socket.settimeout(answer_s)
            self._socket.sendall(self._protocol.send(request))
            while True:
                for message in heard(self._protocol, self._socket.recv(READ_BYTES)):
                    if isinstance(message, m.ErrorReply) and message.rid is None:
                        raise Lost(from_wire(message.error).message)
                    if message.TYPE & REPLY_BIT:
                        return message  # type: ignore[no-any-return]  # pushes are passed over; of GOAWAY the state knows
        except TimeoutError as error:
            raise Lost(f"the broker did not respond within {answer_s:.3g} s") from error
        except OSError as error:
            raise Lost(reason(error)) from error

    def close(self) -> None:
        self._socket.close()
