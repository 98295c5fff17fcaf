"""The client without its socket: what to send, where to connect, what may be sent again, when to give up.

Theory. The core owns the calls. A *call* is one request that somebody waits for: it stands in the queue, then
is in flight on the present connection, then has a reply or an error. The shell owns the socket and the waiting:

    start(make, ...) -> Call      a caller wants something; or in two steps, if callers are threads:
    prepare(make, ...) -> Call    on the caller's thread, at any time: its bytes, or its error
    begin(call)                   on the thread that has the core
    step() -> Connect | Close | Wait     what the shell must do now; the clock enters here
    connected / connect_failed / received / lost        what happened to the shell's socket
    take_output() -> bytes        to be written to the present connection
    finished                      calls that are done, for the shell to wake their callers

Rules
- Every request may be sent again on a new connection: submits carry task ids, reports carry fences, claims their
  number, retries and purges an operation id, the rest reads. So a lost connection is not an error of a call: its
  calls go back to the queue, in the order they were started. A call ends by a reply, by an error of the broker
  that is about it, or by its deadline. Its caller gives it up then; one that could not is forgotten LATE_MS later.
- NOT_LEADER and UNAVAILABLE as answers mean "not done, ask again": the call is sent again a little later, to the
  leader if one is named. Who finds no leader for longer than an election takes may be cut off: then another address is
  tried. RATE_LIMITED says how long to wait, and that is done if the call has the time. Other
  errors, overload too, are the caller's to see.
- A broker that will never let us in, because of our key for one, may know less than the others: only when each address
  was tried do the calls that wait end with its error.
- Who was let in once has the right settings. If a broker then has a wrong certificate, or none, somebody is about to
  mend that: calls wait, as for a broker that is away. A key that is refused ends them all the same.
- A call that is given up is forgotten here, and the broker is told if it may have it parked.
- GOAWAY: no new request enters that connection; what is in flight has DRAIN_MS to be answered.
- A peer that is silent while it owes an answer is asked (PING), then taken for dead; sooner if there is another one.
- ``last_index`` is the highest index any reply named; reads ask for it, so a client never goes back in time. It
  belongs to one cluster, and starts again at 0 in a replacement.
- A broker of another cluster counts as unreachable, unless its cluster replaces ours (``protocol/cluster_pin.py``).
- A connection is made when a call or a subscription needs one, and kept.

Rejected: a second connection while the first drains (two sockets for every shell, to save less than DRAIN_MS
once a restart); waking the shell for each deadline (the caller that waits knows its own).
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from heapq import heappushpop
from itertools import count
from typing import Any, Final

import attrs

from tq.client.requests import Connection, encode_request
from tq.errors import (
    BrokerUnavailable,
    InvalidRequest,
    NotLeader,
    PayloadTooLarge,
    RateLimited,
    TqError,
    Unauthenticated,
    Unsupported,
    from_wire,
)
from tq.protocol import messages as m
from tq.protocol.addresses import (
    BACKOFF_MS_MAX,
    BACKOFF_MS_MIN,
    DISCOVERED_TIMEOUT_MS,
    Address,
    AddressRotation,
    backoff_ms,
    format_address,
)
from tq.protocol.cluster_pin import NO_CLUSTER, WrongBroker
from tq.protocol.event_filter import EventFilter
from tq.protocol.peer import (
    CONNECT_TIMEOUT_MS,
    HELLO_REPLY_TIMEOUT_MS,
    NODES,
    PING_AFTER_MS,
    ConnectionLost,
    Keepalive,
    Liveness,
    build_hello,
    receive_messages,
    to_request_id,
)
from tq.system import Clock, Random

IN_FLIGHT_MAX: Final = 1_000  # below the broker's bound: calls given up still count there
RETRY_MS_DEFAULT: Final = 100  # before a request is sent again that was answered "not now"
DRAIN_MS: Final = 1_000
MULTI_BROKER_SILENCE_MS: Final = 400  # silence of a peer that owes an answer, when there are other addresses
MULTI_BROKER_CONNECT_MS: Final = (
    1_000  # to get a socket, or the answer to HELLO, as long as another address was not tried yet
)
LEADERLESS_SWITCH_MS: Final = 1_500  # without a leader, before another address is tried: longer than most elections
OVERDUE_GRACE_MS: Final = 1_000  # behind its deadline, a call that nobody gave up is forgotten
OUTCOME_UNKNOWN_ADVICE: Final = (
    ". It is unknown whether the request was applied. You can safely repeat it with the same IDs."
)
ORDINAL_LAST: Final = (1 << 31) - 1

RequestFactory = Callable[[int], m.Message]
"""Makes the request for a rid; called again when it is sent again."""


class State(enum.Enum):
    IDLE = "idle"  # no connection; one is made when something needs it
    BACKOFF = "backoff"
    CONNECTING = "connecting"
    GREETING = "greeting"  # HELLO is sent
    READY = "ready"
    LEAVING = "leaving"  # open, but takes no new requests
    CLOSED = "closed"


class Call:
    """One request somebody waits for. ``reply`` or ``error`` is set when ``done``."""

    __slots__ = (
        "deadline_ms",
        "done",
        "error",
        "frame",
        "is_abandoned",
        "last_rejection",
        "make_request",
        "number",
        "rejected_on",
        "rejected_since_ms",
        "reply",
        "reply_type",
        "sent",
        "started_ms",
        "subscription",
        "waiter",
    )  # fmt: skip

    def __init__(
        self, number: int, make: RequestFactory, started_ms: int, deadline_ms: int | None, waiter: Any
    ) -> None:
        self.number = number
        self.make_request = make
        self.started_ms = started_ms
        self.deadline_ms = deadline_ms
        self.waiter = waiter
        self.subscription: Subscription | None = None  # that it begins
        self.frame: bytes | None = None  # from when it is made until it is sent
        self.reply_type = 0  # number of the message that answers it
        self.done = False
        self.is_abandoned = False
        self.sent = False  # on any connection, ever
        self.reply: Any = None
        self.error: TqError | None = None
        self.last_rejection: TqError | None = None  # the last "not now"
        self.rejected_on: Connection | None = None  # that it came on, and since when it says so
        self.rejected_since_ms = 0


@attrs.define(eq=False)
class Subscription:
    """Events from ``position`` on, over all connections. ``sink`` gets rows, or a reason why there will be no more."""

    id: bytes | None
    position: tuple[int, int] | None
    sink: Callable[[list[list[Any]] | TqError], None]
    complete: bool = True  # no gap so far
    only: EventFilter | None = None  # which of them to send; the sink may get others, too
    call: Call | None = None  # the Subscribe under way
    rid: int | None = None  # of the Subscribe that holds on the present connection


@attrs.frozen
class Connect:
    """Open a socket, in at most ``within_ms``; then ``connected`` or ``connect_failed``."""

    address: Address
    within_ms: int = CONNECT_TIMEOUT_MS


@attrs.frozen
class Close:
    """Close the socket; the core has done with it."""


@attrs.frozen
class Wait:
    """Nothing to do before ``until_ms`` (monotonic), None: before something happens."""

    until_ms: int | None


DriverAction = Connect | Close | Wait


class ClientCore:
    """See the theory above. One thread has it; what any thread may do says so."""

    def __init__(
        self, addresses: AddressRotation, clock: Clock, random: Random, name: str, reach_ms: int | None
    ) -> None:
        """reach_ms: calls fail when no broker could be reached for so long; None: at their deadline only. Those that
        have no deadline, as a subscription that was lost and goes on, are nobody's to wait for, and never fail so."""
        self.state = State.IDLE
        self.index_cell = [0]  # the highest index; any thread may add one, by a single operation of the interpreter
        self.cluster_id: bytes | None = None
        self.finished: list[Call] = []
        self.on_cancel: dict[bytes, Callable[[list[list[Any]]], None]] = {}  # session -> told of CANCEL_RUNNING
        self.hello: m.HelloReply | None = None
        self.stepped_ms = 0  # when ``step`` was called last
        self._addresses = addresses
        self._clock = clock
        self._random = random
        self._name = name
        self._reach_ms = reach_ms
        self._has_multiple_brokers = len(addresses) > 1
        self.silence = Keepalive(MULTI_BROKER_SILENCE_MS if self._has_multiple_brokers else PING_AFTER_MS)
        self._address: Address | None = None
        self._connection: Connection | None = None
        self._should_close = False
        self._call_numbers = count(1)
        self._queue: deque[Call] = deque()
        self._in_flight: dict[int, Call] = {}
        self._retries: list[tuple[int, Call]] = []  # (when, call) answered "not now"
        self._output: list[bytes] = []
        self._state_deadline_ms = 0  # the end of the present BACKOFF, GREETING or LEAVING
        self._failed_connections = (
            0  # connections in a row that did not become ready; those to strange addresses do not count
        )
        self._permanent_rejection: TqError | None = None  # the last one for good among them
        self._has_received_reply = False  # the present one, a request
        self._unanswered_connections = 0  # connections in a row that were lost without an answer
        self._last_failure = "no connection has been tried yet"
        self._wrong_broker: str | None = None  # why a broker was last rejected, since a connection was last ready
        self._has_peer_responded = False  # somebody is there, and that is what he said
        self._subscriptions: dict[int, Subscription] = {}  # by the rid that holds on this connection
        self._next_overdue_check_ms = 0  # when to look again for calls that nobody gave up

    # ---- callers -----------------------------------------------------------------------------------

    def start(self, make: RequestFactory, deadline_ms: int | None, waiter: Any = None) -> Call:
        """Begin a call; its request leaves with the next ``take_output`` if there is a connection and room."""
        call = self.prepare(make, deadline_ms, waiter)
        self.begin(call)
        return call

    def prepare(self, make: RequestFactory, deadline_ms: int | None, waiter: Any = None) -> Call:
        """A call that nobody knows of yet. It is done if it cannot be sent. Any thread may
        do this, also in the middle of itself."""
        call = Call(next(self._call_numbers), make, self._clock.monotonic_ms(), deadline_ms, waiter)
        _encode_call(call)
        call.done = call.error is not None
        return call

    def begin(self, call: Call) -> None:
        if call.done:
            self.finished.append(call)
        elif self.state is State.CLOSED:
            self._finish(call, error=client_closed_error(call))
        elif self.state is State.READY and not self._queue and len(self._in_flight) < IN_FLIGHT_MAX:
            self.write(call)
        else:
            self._queue.append(call)

    def give_up(self, call: Call) -> None:
        """Its deadline is over, or its caller went away: end it now. A reply that comes later is dropped."""
        if call.done:
            return
        if self._in_flight.get(to_request_id(call.number)) is call:
            self._send_give_up(call)
        self._remove_call(call)
        self._finish(call, error=self.timeout_error(call))
        self.finished.remove(call)

    def abandon(self, call: Call) -> None:
        """Its caller went away: ``give_up``, or if the answer is here, nobody takes it."""
        if not call.done:
            self.give_up(call)
        elif has_grants(call) and not call.is_abandoned:
            call.is_abandoned = True
            self._send_give_up(call)

    def _send_give_up(self, call: Call) -> None:
        """What is parked at the broker is let go, and what a claim was granted goes back. It is told once: what is
        parked dies with its connection, and a claim that is made again has its number."""
        if self.state is not State.READY:
            return
        rid = to_request_id(call.number)
        message = call.make_request(rid)
        if isinstance(message, m.ClaimTask):
            claim = [message.session, message.seq]
        elif isinstance(message, m.WaitTask):
            claim = None
        else:
            return  # it is answered soon
        self._send(m.GiveUp(self._new_rid(), rid, claim))

    def subscribe(self, subscription: Subscription, deadline_ms: int | None, waiter: Any = None) -> Call:
        """Begin a subscription; it lives over connections until ``unsubscribe``."""
        call = self.prepare_subscription(subscription, deadline_ms, waiter)
        self.begin(call)
        return call

    def prepare_subscription(self, subscription: Subscription, deadline_ms: int | None, waiter: Any = None) -> Call:
        """As ``prepare``."""

        def make(rid: int) -> m.Message:
            after = None if subscription.position is None else list(subscription.position)
            return m.Subscribe(
                rid, subscription.id, after, None if subscription.only is None else subscription.only.to_row()
            )

        call = self.prepare(make, deadline_ms, waiter)
        call.subscription = subscription
        subscription.call = call
        return call

    def unsubscribe(self, subscription: Subscription) -> None:
        """End it. Nothing waits for the broker's answer: events that still come are dropped."""
        rid = subscription.rid
        if subscription.call is not None and not subscription.call.done:
            self._remove_call(subscription.call)
        if rid is not None and self._subscriptions.get(rid) is subscription:
            del self._subscriptions[rid]
            subscription.rid = None
            if self.state is State.READY:
                self._send(m.Unsubscribe(self._new_rid(), rid))

    @property
    def has_pending_work(self) -> bool:
        """Somebody waits for something."""
        return bool(self._queue or self._in_flight or self._retries or self._subscriptions)

    @property
    def _has_untried_address(self) -> bool:
        """There is an address left that may answer sooner. In the next round each gets its full time."""
        return self._addresses.has_alternatives and self._failed_connections < len(self._addresses)

    @property
    def is_ready(self) -> bool:
        """There is a connection that takes requests."""
        return self.state is State.READY

    @property
    def is_steady(self) -> bool:
        """A connection takes requests, and nothing but time can make ``step`` say something new."""
        return self.state is State.READY and not self._retries and not self._should_close

    @property
    def is_idle(self) -> bool:
        """A connection takes requests, and nobody but a new caller wants anything of it: no
        answer, no event, no word of a cancel."""
        return (
            self.is_steady
            and not (self.has_pending_work or self.on_cancel or self._output)
            and self._connection is not None
            and self._connection.is_quiet
        )

    @property
    def address(self) -> str | None:
        return None if self._address is None else format_address(self._address)

    def close(self) -> None:
        """No more calls. Those under way end with an error."""
        if self.state is State.CLOSED:
            return
        for call in [*self._in_flight.values(), *self._queue, *(call for _when, call in self._retries)]:
            self._finish(call, error=client_closed_error(call))
        subscriptions = list(self._subscriptions.values())
        self._in_flight.clear()
        self._queue.clear()
        self._retries.clear()
        self._drop_connection()
        self._subscriptions.clear()
        self.state = State.CLOSED
        for subscription in subscriptions:
            subscription.sink(client_closed_error())

    def observe_index(self, index: int) -> None:
        """An answer named this index. Reads ask for it from then on."""
        heappushpop(self.index_cell, index)

    @property
    def last_index(self) -> int:
        """The highest that an answer named."""
        return self.index_cell[0]

    # ---- the shell ---------------------------------------------------------------------------------

    def step(self) -> DriverAction:
        """Let time pass, and say what the shell must do. Call again after Connect and Close are done."""
        now_ms = self.stepped_ms = self._clock.monotonic_ms()
        if self.is_steady and now_ms < self._next_overdue_check_ms:  # as almost always
            until_ms = self.silence.next_deadline_ms(is_busy=bool(self._in_flight))
            if now_ms < until_ms:
                return Wait(until_ms)
        if self._should_close:
            self._should_close = False
            return Close()
        self._requeue_due_retries(now_ms)
        if now_ms >= self._next_overdue_check_ms:
            self._next_overdue_check_ms = now_ms + OVERDUE_GRACE_MS
            self._expire_overdue_calls(now_ms - OVERDUE_GRACE_MS)
        match self.state:
            case State.IDLE if self.has_pending_work:
                self.state = State.CONNECTING
                self._address = self._addresses.next_address()
                return Connect(self._address, self._connect_timeout_ms(CONNECT_TIMEOUT_MS))
            case State.IDLE:
                self._addresses.pause()
            case State.BACKOFF:
                self._fail_unreachable_calls(now_ms)
                if now_ms >= self._state_deadline_ms or not self.has_pending_work:
                    self.state = State.IDLE
                    return self.step()
            case State.GREETING if now_ms >= self._state_deadline_ms:
                self._fail_connection(f"{self.address} accepted the connection but did not respond")
                return self.step()
            case State.LEAVING if now_ms >= self._state_deadline_ms or not self._in_flight:
                self.on_connection_lost("the broker asked the client to reconnect")
                return self.step()
            case State.READY if self._detect_dead_peer(now_ms):
                return self.step()
        return Wait(self._next_wakeup_ms())

    def _connect_timeout_ms(self, most_ms: int) -> int:
        """With the present address."""
        assert self._address is not None
        if self._addresses.is_discovered(self._address):
            return DISCOVERED_TIMEOUT_MS
        return MULTI_BROKER_CONNECT_MS if self._has_untried_address else most_ms

    def on_connected(self, auth: list[str] | None = None) -> None:
        """The socket is open: say HELLO, and who we are."""
        if self.state is State.CLOSED:
            self._should_close = True
            return
        self._connection = Connection()
        self.state = State.GREETING
        self._state_deadline_ms = self._clock.monotonic_ms() + self._connect_timeout_ms(HELLO_REPLY_TIMEOUT_MS)
        self._send(build_hello(self._name, auth, [NODES]))

    def on_connect_failed(self, why: str) -> None:
        """There is no socket."""
        if self.state is not State.CLOSED:
            self._fail_connection(f"{self.address}: {why}")

    def on_rejected(self, error: TqError) -> None:
        """There is no connection, or HELLO was refused: for good, or for now."""
        if self.state is State.CLOSED:
            return
        if not error.retryable and (self.hello is None or isinstance(error, Unauthenticated)):
            self._permanent_rejection = error
        self._addresses.prefer(error.leader, self._clock.monotonic_ms())
        self._fail_connection(f"{self.address}: {error.message}", has_responded=True)

    def on_data(self, data: bytes) -> None:
        """Bytes of the present connection; empty at the end of the stream."""
        connection = self._connection
        if connection is None:
            return
        self.silence.on_received(self._clock.monotonic_ms())
        try:
            for message in receive_messages(connection, data):
                self._on_message(message)
                if self._connection is not connection:
                    return
        except ConnectionLost as lost:
            if lost.error is not None:
                self._fail_in_flight(lost.error)
            self.on_connection_lost(str(lost), has_responded=lost.error is not None)

    def on_connection_lost(self, why: str, *, has_responded: bool = False) -> None:
        """The present connection is over; what was in flight is sent again on the next one. is_answer: the peer said
        why."""
        if self._connection is None:
            return
        if self.state is State.GREETING:
            self._fail_connection(f"{self.address}: {why}", has_responded=has_responded)
            return
        self._last_failure = f"{self.address}: {why}"
        self.state = State.IDLE
        self._drop_connection()
        self._requeue_in_flight()
        if self._has_received_reply:
            self._unanswered_connections = 0
            return
        self._unanswered_connections += 1
        if self._unanswered_connections > 1:  # it may be one of the requests that ends them
            self.state = State.BACKOFF
            self._state_deadline_ms = self._clock.monotonic_ms() + backoff_ms(
                self._unanswered_connections - 1, self._random.below(BACKOFF_MS_MAX)
            )

    def take_output(self) -> bytes:
        """Bytes to write, in order, to the present connection."""
        if len(self._output) == 1:
            return self._output.pop()
        data = b"".join(self._output)
        self._output.clear()
        return data

    @property
    def has_output(self) -> bool:
        return bool(self._output)

    # ---- messages ----------------------------------------------------------------------------------

    def _on_message(self, event: Any) -> None:
        kind = event.__class__
        if kind is m.ErrorReply:
            self._on_error_reply(event.rid, from_wire(event.error))
        elif kind is m.HelloReply:
            self._on_hello_reply(event)
        elif kind is m.Event:
            self._on_events(event)
        elif kind is m.CancelRunning:
            told = self.on_cancel.get(event.session)
            if told is not None:
                told(event.tasks)
        elif kind is m.GoAway:
            self._addresses.prefer(event.leader, self._clock.monotonic_ms())
            self._drain_connection()
        elif kind is m.Nodes:
            assert self.cluster_id is not None, "the response to HELLO must arrive before NODES"
            self._addresses.learn(event, self.cluster_id)
        else:
            self.observe_index(getattr(event, "index", 0))
            self._has_received_reply = self._addresses.pin.is_confirmed = True
            call = self._in_flight.pop(event.rid, None)
            if call is not None:
                if kind is m.SubscribeReply:
                    self._on_subscribe_reply(event)
                self._finish(call, reply=event)
                self._send_queued()

    def _on_hello_reply(self, hello: m.HelloReply) -> None:
        assert self._address is not None
        try:
            self._addresses.admit(hello, self._address, self._clock.monotonic_ms())
        except WrongBroker as wrong:
            self._wrong_broker = f"{self.address}: {wrong}"
            self._fail_connection(self._wrong_broker, has_responded=True)
            return
        if self.cluster_id in (None, NO_CLUSTER):
            self.cluster_id = hello.cluster_id
        elif hello.cluster_id not in (self.cluster_id, NO_CLUSTER):
            self.cluster_id = hello.cluster_id
            self._forget_log_positions()
        self._wrong_broker = None
        self.hello = hello
        self.state = State.READY
        self._failed_connections = 0
        self._permanent_rejection = None
        self._has_received_reply = False
        self._send_queued()

    def _forget_log_positions(self) -> None:
        """Start reads and event streams at the beginning of a replacement cluster's log."""
        self.index_cell = [0]
        for call in [*self._queue, *(call for _when, call in self._retries)]:
            call.frame = None  # the encoded request can contain an index of the old cluster
            if call.subscription is not None and call.subscription.position is not None:
                call.subscription.position = (0, 0)
                call.subscription.complete = False

    def _on_error_reply(self, rid: int | None, error: TqError) -> None:
        if rid is None:
            if not error.retryable and not isinstance(
                error, Unauthenticated
            ):  # there may be a new key for the next connection
                self._fail_in_flight(error)
            self.on_connection_lost(error.message, has_responded=True)
            return
        if self.state is State.GREETING:
            self.on_rejected(error)
            return
        self._has_received_reply = True
        call = self._in_flight.pop(rid, None)
        if call is None:
            return
        if isinstance(error, RateLimited) and self._has_time_to_retry(call, error):
            self._retries.append((self._clock.monotonic_ms() + _retry_delay_ms(error), call))
        elif isinstance(error, (NotLeader, BrokerUnavailable)):
            self._retry_later(call, error)
        elif isinstance(error, Unsupported) and call.subscription is not None and call.subscription.only is not None:
            self._subscriptions.pop(rid, None)
            call.subscription.only = None  # a broker of the first release sends all
            self._queue.appendleft(call)
        else:
            self._subscriptions.pop(rid, None)
            self._finish(call, error=error)
        self._send_queued()

    def _has_time_to_retry(self, call: Call, error: TqError) -> bool:
        """To wait as long as the broker says."""
        return call.deadline_ms is None or self._clock.monotonic_ms() + _retry_delay_ms(error) < call.deadline_ms

    def _retry_later(self, call: Call, error: TqError) -> None:
        call.last_rejection = error
        now_ms = self._clock.monotonic_ms()
        if call.rejected_on is not self._connection:
            call.rejected_on, call.rejected_since_ms = self._connection, now_ms
        self._retries.append((now_ms + self._apply_jitter(max(_retry_delay_ms(error), BACKOFF_MS_MIN)), call))
        if (error.leader != self.address and self._addresses.prefer(error.leader, now_ms)) or (
            self._has_multiple_brokers and now_ms - call.rejected_since_ms >= LEADERLESS_SWITCH_MS
        ):
            self._drain_connection()

    def _drain_connection(self) -> None:
        if self.state is State.READY:
            self.state = State.LEAVING
            self._state_deadline_ms = self._clock.monotonic_ms() + DRAIN_MS

    # ---- events ------------------------------------------------------------------------------------

    def _on_subscribe_reply(self, reply: m.SubscribeReply) -> None:
        subscription = self._subscriptions.get(reply.rid)
        if subscription is None:
            return
        if not reply.complete:
            subscription.complete = False
        if subscription.position is None:
            subscription.position = (reply.index, ORDINAL_LAST)

    def _on_events(self, event: m.Event) -> None:
        subscription = self._subscriptions.get(event.subscription)
        if subscription is None:
            return
        rows = event.events
        if subscription.position is not None:
            last = subscription.position
            rows = [row for row in rows if (row[0], row[1]) > last]
        if rows:
            subscription.position = (rows[-1][0], rows[-1][1])
            subscription.sink(rows)
        if event.last:  # we were too slow: go on behind what we have
            self._subscriptions.pop(event.subscription, None)
            self._resubscribe(subscription)

    def _resubscribe(self, subscription: Subscription) -> None:
        subscription.rid = None
        if subscription.call is None or subscription.call.done:
            self.subscribe(subscription, None)

    # ---- sending -----------------------------------------------------------------------------------

    def write(self, call: Call) -> None:
        """Its request leaves with the next ``take_output``."""
        assert self._connection is not None
        if call.frame is None:
            _encode_call(call)
        frame, call.frame = call.frame, None
        if frame is None:
            self._finish(call, error=call.error)
            return
        if not self._in_flight:
            self.silence.on_busy(call.started_ms)
        rid = to_request_id(call.number)
        self._output.append(self._connection.send_encoded(rid, call.reply_type, frame))
        self._in_flight[rid] = call
        call.sent = True
        if call.subscription is not None:
            self._subscriptions[rid] = call.subscription
            call.subscription.rid = rid

    def _send(self, message: m.Message) -> None:
        assert self._connection is not None
        self._output.append(self._connection.send(message))

    def _send_queued(self) -> None:
        """Send what waits, as far as there is room."""
        queue = self._queue
        while queue and self.state is State.READY and len(self._in_flight) < IN_FLIGHT_MAX:
            self.write(queue.popleft())

    def _requeue_due_retries(self, now_ms: int) -> None:
        """Calls that were told "not now" and have waited long enough stand in the queue again."""
        if self._retries:
            due = [call for when, call in self._retries if when <= now_ms]
            if due:
                self._retries = [pair for pair in self._retries if pair[0] > now_ms]
                self._queue.extendleft(reversed(due))
                self._send_queued()

    def _detect_dead_peer(self, now_ms: int) -> bool:
        """Ask a peer that is silent, and leave one that stays so."""
        life = self.silence.poll(now_ms, is_busy=bool(self._in_flight))
        if life is Liveness.NEEDS_PING:
            self._send(m.Ping(self._new_rid()))
        elif life is Liveness.DEAD:
            self.on_connection_lost(f"the broker sent nothing for {now_ms - self.silence.silent_since_ms} ms")
        return life is Liveness.DEAD

    def _next_wakeup_ms(self) -> int | None:
        times = [when for when, _call in self._retries]
        if self.state in (State.BACKOFF, State.GREETING, State.LEAVING):
            times.append(self._state_deadline_ms)
            if self.state is State.BACKOFF and self._reach_ms is not None and not self._addresses.has_replacement:
                times += [call.started_ms + self._reach_ms for call in self._queue if call.deadline_ms is not None]
        elif self.state is State.READY:
            times.append(self.silence.next_deadline_ms(is_busy=bool(self._in_flight)))
        return min(times, default=None)

    # ---- connections -------------------------------------------------------------------------------

    def _fail_connection(self, why: str, *, has_responded: bool = False) -> None:
        """This connection did not become ready: try the next address, and from the second round on wait first."""
        self._last_failure = why
        self._has_peer_responded = has_responded
        self._drop_connection()
        self._requeue_in_flight()
        now_ms = self._clock.monotonic_ms()
        assert self._address is not None
        if self._addresses.is_discovered(self._address):
            self._addresses.on_failure(self._address, now_ms)
            self.state = State.IDLE
            return
        self._failed_connections += 1
        round_, place = divmod(self._failed_connections, len(self._addresses))
        if place == 0 and self._permanent_rejection is not None:
            waiting, self._queue = self._queue, deque()
            for call in waiting:
                self._finish(call, error=self._permanent_rejection)
            self._permanent_rejection = None
        if round_ >= 1 and not self._addresses.should_keep_searching:
            self.state = State.BACKOFF
            self._state_deadline_ms = now_ms + backoff_ms(round_, self._random.below(BACKOFF_MS_MAX))
            self._fail_unreachable_calls(now_ms)
        else:
            self.state = State.IDLE

    def _fail_unreachable_calls(self, now_ms: int) -> None:
        if self._reach_ms is None or self._addresses.has_replacement:
            return
        late = [
            call for call in self._queue if call.deadline_ms is not None and now_ms - call.started_ms >= self._reach_ms
        ]
        for call in late:
            self._queue.remove(call)
            self._finish(call, error=self.timeout_error(call))

    def _expire_overdue_calls(self, ended_ms: int) -> None:
        """Calls whose callers were to give them up, and were interrupted in the middle of that."""
        calls = [*self._in_flight.values(), *self._queue, *(call for _when, call in self._retries)]
        for call in calls:
            if call.deadline_ms is not None and call.deadline_ms <= ended_ms:
                self.give_up(call)

    def _drop_connection(self) -> None:
        if self._connection is not None:
            self._connection = None
            self._should_close = True
        self._output.clear()

    def _requeue_in_flight(self) -> None:
        """What was in flight stands in the queue again, oldest first; subscriptions ask to go on."""
        calls = [*self._in_flight.values(), *self._queue]
        calls.sort(key=lambda call: call.number)
        self._queue = deque(calls)
        self._in_flight.clear()
        held, self._subscriptions = self._subscriptions, {}
        for subscription in held.values():
            self._resubscribe(subscription)

    def _fail_in_flight(self, error: TqError) -> None:
        """The peer broke the protocol, or says that we did: sending the same again would not help."""
        for call in self._in_flight.values():
            self._finish(call, error=error)
        self._in_flight.clear()

    # ---- small things ------------------------------------------------------------------------------

    def _finish(self, call: Call, reply: Any = None, error: TqError | None = None) -> None:
        call.reply = reply
        call.error = error
        call.done = True
        self.finished.append(call)
        if error is not None and call.subscription is not None and call.waiter is None:
            call.subscription.sink(error)  # it was to go on, and nobody waits for that but who reads it

    def _remove_call(self, call: Call) -> None:
        rid = to_request_id(call.number)
        if self._in_flight.get(rid) is call:
            del self._in_flight[rid]
        elif call in self._queue:
            self._queue.remove(call)
        else:
            self._retries = [pair for pair in self._retries if pair[1] is not call]

    def _apply_jitter(self, wait_ms: int) -> int:
        """Half to all of the wait, so that clients that lost a broker together do not come back together."""
        return wait_ms // 2 + self._random.below(wait_ms // 2 + 1)

    def _new_rid(self) -> int:
        return to_request_id(next(self._call_numbers))

    def timeout_error(self, call: Call) -> BrokerUnavailable:
        """Why it was not answered in time. Any thread may ask."""
        waited_ms = self._clock.monotonic_ms() - call.started_ms
        detail = {"sent": call.sent, "waited_ms": waited_ms, "addresses": str(self._addresses)}
        if call.last_rejection is not None:
            return BrokerUnavailable(
                f"the request timed out after {waited_ms} ms: {call.last_rejection.message}", detail=detail
            )
        if self.state in (State.READY, State.LEAVING):
            why = f"no response from {self.address} within {waited_ms} ms"
        else:
            why = f"cannot reach {self._addresses} within {waited_ms} ms ({self._last_failure})"
            if self._wrong_broker not in (None, self._last_failure):
                why += f"; {self._wrong_broker}"
            if self._has_peer_responded or self._wrong_broker is not None:
                detail["is_answered"] = True
            elif not self._last_failure.endswith("?"):
                why += ". Check that a broker is running there"
        if call.sent:
            why = why.removesuffix(".") + OUTCOME_UNKNOWN_ADVICE
        return BrokerUnavailable(why, detail=detail)


def _retry_delay_ms(error: TqError) -> int:
    return RETRY_MS_DEFAULT if error.retry_after is None else round(error.retry_after * 1000)


def _encode_call(call: Call) -> None:
    """Its frame, or its error."""
    try:
        call.reply_type, call.frame = encode_request(call.make_request(to_request_id(call.number)))
    except (InvalidRequest, PayloadTooLarge) as error:
        call.error = error


def has_grants(call: Call) -> bool:
    """Whether its answer gives tasks to a worker."""
    return isinstance(call.reply, m.ClaimReply) and bool(call.reply.grants)


def client_closed_error(call: Call | None = None) -> BrokerUnavailable:
    is_sent = call is not None and call.sent
    return BrokerUnavailable(
        "this client is closed" + (OUTCOME_UNKNOWN_ADVICE if is_sent else ""), detail={"sent": is_sent}
    )
