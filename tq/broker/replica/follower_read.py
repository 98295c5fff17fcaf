"""How this node learns that it has applied all that was decided before it was asked: it asks the leader, as one of its
own clients would.

One question is under way at a time. Who comes meanwhile waits for the next one, as its answer may be older than they
are: so a thousand clients with keys that nobody knows cost the leader no more than one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from tq.broker.core.principal import FILE_ADMIN
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.broker.replica.result_waiters import WaitRegistry
from tq.errors import BrokerUnavailable, TqError, Unsupported, from_wire
from tq.protocol import messages as m

CATCH_UP_TIMEOUT_MS: Final = 3_000
"""To apply what the leader has. Less than a client waits for the answer to HELLO."""

CatchUpCallback = Callable[[TqError | None], None]
"""Called once; with the reason, if it could not be found out."""


class FollowerRead:
    """An ``Asker``."""

    def __init__(self, applier: Applier, waits: WaitRegistry, ask: Callable[[Requester, m.Message], None]) -> None:
        self.peer = "this node"
        self.principal = FILE_ADMIN
        self.is_local = False
        self.is_relayed = False
        self.is_closed = False
        self.unsent_bytes = 0
        self.on_close: dict[object, Callable[[], object]] = {}
        self._applier = applier
        self._waits = waits
        self._handle_request = ask
        self._rid = 0
        self._in_flight: list[CatchUpCallback] = []
        self._queued: list[CatchUpCallback] = []  # for the next question

    def catch_up(self, done: CatchUpCallback) -> None:
        self._queued.append(done)
        if not self._in_flight:
            self._send_next()

    def _send_next(self) -> None:
        self._in_flight, self._queued = self._queued, []
        if self._in_flight:
            self._rid += 1
            self._handle_request(self, m.Keys(self._rid, "index"))

    def _finish(self, error: TqError | None) -> None:
        asked, self._in_flight = self._in_flight, []
        for done in asked:
            done(error)
        self._send_next()

    # ---- the answer -------------------------------------------------------------------------------------

    def send(self, message: m.Message) -> bool:
        if isinstance(message, m.ErrorReply):
            error = from_wire(message.error)
            # An older leader has no keys, so there is nothing to catch up with.
            self._finish(None if isinstance(error, Unsupported) else error)
        elif isinstance(message, m.KeysReply) and message.index <= self._applier.applied_index:
            self._finish(None)
        elif isinstance(message, m.KeysReply):
            self._waits.wait_for_index(message.index, CATCH_UP_TIMEOUT_MS, self._on_wait_finished)
        return True

    def _on_wait_finished(self, in_time: bool) -> None:
        late = BrokerUnavailable("this node did not catch up with the leader in time", retry_after=0.1)
        self._finish(None if in_time else late)

    def send_error(self, rid: int | None, error: TqError) -> None:
        self._finish(error)

    def accept_hello(self, reply: m.HelloReply) -> None:
        raise AssertionError("the internal requester never sends HELLO")

    def close_with_error(self, error: TqError) -> None:
        raise AssertionError("the internal requester is never disconnected")

    def send_events(self, subscription: int, events: bytes) -> None:
        raise AssertionError("the internal requester never subscribes to events")

    def send_items(self, reply: m.Message, items: Sequence[bytes]) -> None:
        raise AssertionError("the internal requester never requests a list")

    def send_grants(self, rid: int, index: int, session: bytes, grants: list[Any]) -> None:
        raise AssertionError("the internal requester never claims tasks")
