"""Lets a node wait until it has applied everything that was committed before a given moment.

The node requests the commit index from the leader, as one of its own clients would, and waits until it has applied that
index. Only one request is in flight at a time. Callers that arrive in the meantime wait for the next request, because
the current response may predate them. A thousand clients with unknown keys therefore cost the leader no more than one.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from tq.broker.core.principal import ADMIN_KEY_FILE_CLIENT
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.broker.replica.result_waiters import WaitRegistry
from tq.errors import BrokerUnavailable, TqError, from_wire
from tq.protocol import messages as m

CATCH_UP_TIMEOUT_MS: Final = 3_000
"""How long to wait for the leader's index to be applied. It is shorter than the client's timeout for HELLO."""

CatchUpCallback = Callable[[TqError | None], None]
"""Called once: with None when the node has caught up, or with the error that prevented it."""


class FollowerRead:
    """Catches up with the leader. It implements ``Requester`` to receive the response to its own request."""

    def __init__(
        self, applier: Applier, waits: WaitRegistry, handle_request: Callable[[Requester, m.Message], None]
    ) -> None:
        """Create an object that sends requests through ``handle_request`` as if it were a client of this node.

        The public attributes are those that the broker expects of a client connection. They describe an open connection
        with admin permissions.
        """
        self.peer = "this node"
        self.principal = ADMIN_KEY_FILE_CLIENT
        self.is_local = False
        self.is_relayed = False
        self.is_closed = False
        self.unsent_bytes = 0
        self.on_close: dict[object, Callable[[], object]] = {}
        self._applier = applier
        self._waits = waits
        self._handle_request = handle_request
        self._rid = 0
        # The callbacks that wait for the request that has already been sent.
        self._in_flight: list[CatchUpCallback] = []
        self._queued: list[CatchUpCallback] = []  # Callbacks that wait for the next request.

    def catch_up(self, done: CatchUpCallback) -> None:
        """Call ``done`` when this node has applied everything that is committed now."""
        self._queued.append(done)
        if not self._in_flight:
            self._send_next()

    def _send_next(self) -> None:
        self._in_flight, self._queued = self._queued, []
        if self._in_flight:
            self._rid += 1
            # The protocol has no request for the commit index. The "index" operation of the API key request serves
            # instead: the leader confirms its leadership, and replies with its index and no keys.
            self._handle_request(self, m.Keys(self._rid, "index"))

    def _finish(self, error: TqError | None) -> None:
        callbacks, self._in_flight = self._in_flight, []
        for done in callbacks:
            done(error)
        # Callers that arrived after the request was sent need a newer index.
        if not self._in_flight:  # A callback may have sent the next request.
            self._send_next()

    # ---- the Requester interface ------------------------------------------------------------------------

    def send(self, message: m.Message) -> bool:
        """Receive the leader's response to this node's request for the commit index.

        The broker treats this object as a client connection, so it delivers the response by calling ``send``. The
        response is a ``KeysReply``, because the index is requested through the message for API keys.

        The waiting callers are notified once this node has applied that index, or when an error occurs.
        """
        if isinstance(message, m.ErrorReply):
            self._finish(from_wire(message.error))
        elif isinstance(message, m.KeysReply) and message.index <= self._applier.applied_index:
            self._finish(None)
        elif isinstance(message, m.KeysReply):
            self._waits.wait_for_index(message.index, CATCH_UP_TIMEOUT_MS, self._on_wait_finished)
        # False would tell the broker that this connection is closed.
        return True

    def _on_wait_finished(self, in_time: bool) -> None:
        timeout_error = BrokerUnavailable("this node did not catch up with the leader in time", retry_after=0.1)
        self._finish(None if in_time else timeout_error)

    def send_error(self, rid: int | None, error: TqError) -> None:
        """Receive an error in response to the request for the commit index, and pass it to the waiting callers."""
        self._finish(error)

    def accept_hello(self, reply: m.HelloReply) -> None:
        raise AssertionError("the internal requester never sends HELLO")

    def close_with_error(self, error: TqError) -> None:
        raise AssertionError("the internal requester is never disconnected")

    def send_events(self, subscription: int, events: bytes) -> None:
        raise AssertionError("the internal requester never subscribes to events")

    def send_items(self, reply: m.Message, items: Sequence[bytes]) -> None:
        raise AssertionError("the internal requester never requests a list")

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any], *details: Any) -> None:
        raise AssertionError("the internal requester never claims tasks")
