"""The base class for simulated clients and workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from tq.protocol import messages as m
from tq.protocol.connection import State
from tq.sim.client import SimClient
from tq.sim.workload.shared import WAIT_MS_MAX, Workload

TIMEOUT_MS = 5_000  # Added to the time that a request asks the broker to wait
CLOSING_STATES = (State.LEAVING, State.CLOSED, State.BROKEN)
RECONNECT_CODES = ("NOT_LEADER", "UNAVAILABLE")  # Errors that another node might not return

ReplyHandler = Callable[[Any], None]


class Actor:
    """A simulated client with an unreliable broker connection, which subclasses use to send random requests.

    ``by`` is its name in the recorded history.
    """

    def __init__(self, workload: Workload, by: str) -> None:
        self.workload = workload
        self.random = workload.random.fork()
        self.by = by
        self.peer: SimClient | None = None
        self.is_ready = False
        self.seen_index = 0
        self.errors: Counter[str] = Counter()
        self.answers = 0
        self._waiting: dict[int, ReplyHandler] = {}
        self._deadlines_ms: dict[int, int] = {}
        self._should_disconnect = False
        self._reconnect_ms = 0
        self._reads_again_ms = 0

    def chance(self, percent: int) -> bool:
        """Return True with the given probability in percent."""
        return self.random.below(100) < percent

    # ---- the connection ----------------------------------------------------------------------------

    def step(self) -> None:
        """Reconnect if necessary. Otherwise process the replies, and then call ``act`` if the connection is ready.

        A client that was made to stop reading resumes when that fault ends. The client disconnects if a request has
        timed out, if an error asked for another node, or if the connection has broken.
        """
        peer = self.peer
        if peer is None:
            if self.workload.now_ms >= self._reconnect_ms:
                self._connect()
            return
        if not peer.reads and not peer.socket.is_broken and self.workload.now_ms >= self._reads_again_ms:
            peer.reads = True
        self.process_replies()
        if self._should_disconnect or any(at_ms <= self.workload.now_ms for at_ms in self._deadlines_ms.values()):
            peer.close()
            self._disconnect()
        elif peer.socket.is_broken or peer.is_closed:
            self._disconnect()
        elif self.is_ready:
            self.act()

    def process_replies(self) -> None:
        """Pass each received reply to its handler, and each push message to ``on_push``.

        After an error that another node might not return, such as NOT_LEADER, the client sometimes reconnects.
        """
        assert self.peer is not None
        for rid in [rid for rid in self._waiting if rid in self.peer.answers]:
            reply = self.peer.answers[rid]
            self._deadlines_ms.pop(rid, None)
            self.seen_index = max(self.seen_index, getattr(reply, "index", 0))
            self.answers += 1
            if isinstance(reply, m.ErrorReply):
                self.errors[reply.error[0]] += 1
                self._should_disconnect = self._should_disconnect or (
                    reply.error[0] in RECONNECT_CODES and self.chance(30)
                )
            self._waiting.pop(rid)(reply)
        for push in self.peer.pushes:
            self.on_push(push)
        self.peer.pushes.clear()

    def request(self, on_reply: ReplyHandler, kind: type[m.Message], *fields: Any) -> None:
        """Send a request, and call ``on_reply`` with its reply unless the connection is lost first."""
        assert self.peer is not None
        if self.peer.protocol.state in CLOSING_STATES:  # The broker closed the connection after the previous reply.
            return
        rid = self.peer.ask(kind, *fields)
        self._waiting[rid] = on_reply
        if self.workload.has_timeouts:
            self._deadlines_ms[rid] = self.workload.now_ms + TIMEOUT_MS + WAIT_MS_MAX

    def disrupt_connection(self) -> None:
        """Inject a random connection fault: close it, stop reading, shrink its buffer, or reset it."""
        if self.peer is None:
            return
        match self.random.below(4):
            case 0:
                self.peer.close()
            case 1:
                self.peer.reads = False
                self._reads_again_ms = self.workload.now_ms + self.random.below(3_000)
            case 2:
                self.peer.socket.room = 1 + self.random.below(300)
            case _:
                self.peer.vanish()

    @property
    def in_flight(self) -> int:
        return len(self._waiting)

    def _connect(self) -> None:
        """Connect to a broker and send the handshake, with this actor's API key if it has one. Retry later if none
        accepts.
        """
        self.peer = self.workload.connector.open(self.random)
        if self.peer is None:
            self._reconnect_ms = self.workload.now_ms + 50 + self.random.below(200)
            return
        key = self.workload.keys.get(self.by)
        self.request(self._on_hello, m.Hello, 1, 1, self.by, [], None if key is None else ["key", key.text])

    def _on_hello(self, reply: Any) -> None:
        """Become ready if the broker accepted the connection handshake, and otherwise reconnect."""
        self.is_ready = isinstance(reply, m.HelloReply)
        # After a rejected handshake, the actor would never become ready.
        self._should_disconnect = self._should_disconnect or not self.is_ready

    def _disconnect(self) -> None:
        """Drop the connection and its pending requests, and schedule a reconnect after a random delay."""
        self.peer = None
        self.is_ready = False
        self._waiting.clear()
        self._deadlines_ms.clear()
        self._should_disconnect = False
        self._reconnect_ms = self.workload.now_ms + self.random.below(500)
        self.on_disconnect()

    # ---- implemented by subclasses ----

    def act(self) -> None:
        """Perform the actor's next action."""
        raise NotImplementedError

    def on_disconnect(self) -> None:
        """Handle a lost connection. Pending requests may or may not have taken effect."""

    def on_push(self, push: m.Message) -> None:
        """Handle a message that the broker sent without a request. By default, it is ignored."""
