"""The base class for simulated clients and workers."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from tq.errors import from_wire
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

    ``name`` is its name in the recorded history.
    """

    def __init__(self, workload: Workload, name: str) -> None:
        self.workload = workload
        self.random = workload.random.fork()
        self.name = name
        self.client: SimClient | None = None  # The connection to a broker, or None while disconnected.
        self.is_ready = False  # The broker has accepted the connection handshake.
        self.highest_index = 0  # The highest log index in any reply so far.
        self.errors: Counter[str] = Counter()  # The number of error replies by code.
        self.reply_count = 0
        self._reply_handlers: dict[int, ReplyHandler] = {}  # The callback of each pending request, by request ID.
        self._deadlines_ms: dict[int, int] = {}  # When each pending request times out.
        self._should_disconnect = False
        self._reconnect_ms = 0
        self._resume_reading_ms = 0  # When an injected pause in reading ends.

    def chance(self, percent: int) -> bool:
        """Return True with the given probability in percent."""
        return self.random.below(100) < percent

    # ---- the connection ----------------------------------------------------------------------------

    def step(self) -> None:
        """Reconnect if necessary. Otherwise process the replies, and then call ``act`` if the connection is ready.

        A client that was made to stop reading resumes when that fault ends. The client disconnects if a request has
        timed out, if an error asked for another node, or if the connection has broken.
        """
        client = self.client
        if client is None:
            if self.workload.now_ms >= self._reconnect_ms:
                self._connect()
            return
        if not client.is_reading and not client.socket.is_broken and self.workload.now_ms >= self._resume_reading_ms:
            client.is_reading = True
        self.process_replies()
        if self._should_disconnect or any(at_ms <= self.workload.now_ms for at_ms in self._deadlines_ms.values()):
            client.close()
            self._disconnect()
        elif client.socket.is_broken or client.is_closed:
            self._disconnect()
        elif self.is_ready:
            self.act()

    def process_replies(self) -> None:
        """Pass each received reply to its handler, and each push message to ``on_push``.

        After an error that another node might not return, such as NOT_LEADER, the client sometimes reconnects.
        """
        assert self.client is not None
        for rid in [rid for rid in self._reply_handlers if rid in self.client.answers]:
            reply = self.client.answers[rid]
            self._deadlines_ms.pop(rid, None)
            self.highest_index = max(self.highest_index, getattr(reply, "index", 0))
            self.reply_count += 1
            if isinstance(reply, m.ErrorReply):
                self.errors[from_wire(reply.error).code] += 1
                self._should_disconnect = self._should_disconnect or (
                    from_wire(reply.error).code in RECONNECT_CODES and self.chance(30)
                )
            self._reply_handlers.pop(rid)(reply)
        for push in self.client.pushes:
            self.on_push(push)
        self.client.pushes.clear()

    def request(self, on_reply: ReplyHandler, kind: type[m.Message], *fields: Any) -> None:
        """Send a request, and call ``on_reply`` with its reply unless the connection is lost first."""
        assert self.client is not None
        if self.client.protocol.state in CLOSING_STATES:  # The broker closed the connection after the previous reply.
            return
        rid = self.client.ask(kind, *fields)
        self._reply_handlers[rid] = on_reply
        if self.workload.has_timeouts:
            # A request may ask the broker to wait for up to ``WAIT_MS_MAX``, so the timeout starts after that.
            self._deadlines_ms[rid] = self.workload.now_ms + TIMEOUT_MS + WAIT_MS_MAX

    def disrupt_connection(self) -> None:
        """Inject a random connection fault: close it, stop reading, shrink its buffer, or reset it."""
        if self.client is None:
            return
        match self.random.below(4):
            case 0:
                self.client.close()
            case 1:
                self.client.is_reading = False
                self._resume_reading_ms = self.workload.now_ms + self.random.below(3_000)
            case 2:
                self.client.socket.room = 1 + self.random.below(300)  # The size of the receive buffer in bytes
            case _:
                self.client.vanish()  # Resets the connection

    @property
    def in_flight(self) -> int:
        return len(self._reply_handlers)

    @property
    def unconfirmed_count(self) -> int:
        """The number of requests that the broker must still confirm before the simulation may end."""
        return 0

    def _connect(self) -> None:
        self.client = self.workload.connector.open(self.random)
        if self.client is None:
            self._reconnect_ms = self.workload.now_ms + 50 + self.random.below(200)
            return
        key = self.workload.keys.get(self.name)
        version_min = version_max = 1
        features: list[str] = []
        auth = None if key is None else ["key", key.text]
        self.request(self._on_hello, m.Hello, version_min, version_max, self.name, features, auth)

    def _on_hello(self, reply: Any) -> None:
        self.is_ready = isinstance(reply, m.HelloReply)
        # After a rejected handshake, the actor would never become ready.
        self._should_disconnect = self._should_disconnect or not self.is_ready

    def _disconnect(self) -> None:
        self.client = None
        self.is_ready = False
        self._reply_handlers.clear()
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
