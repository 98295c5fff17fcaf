"""The pending requests and subscriptions that operations, drivers and ``ClientCore`` share, and their encoding.

A broker closes a connection that violates the protocol, which would affect every call on it. Each request is therefore
encoded on the caller's thread and decoded again, exactly as a broker would, so that an invalid one fails only its own
call. The ``PREVALIDATED`` requests, which include the large and frequent ones, skip this check.
"""

import re
from collections.abc import Callable
from typing import Any, Final, NoReturn

import attrs

from tq.client.validation import check_encodable
from tq.errors import BrokerUnavailable, InvalidRequest, PayloadTooLarge, ProtocolError, TqError, Unsupported
from tq.protocol import messages as m
from tq.protocol.codec import REPLY_BIT, decode, encode
from tq.protocol.connection import ClientConnection, State
from tq.protocol.event_filter import EventFilter
from tq.protocol.frames import HEADER_BYTES, encode_header
from tq.protocol.peer import to_request_id

PREVALIDATED: Final = frozenset(
    {
        m.SubmitTask,
        m.TaskResult,
        m.GetTask,
        m.WaitTask,
        m.ExplainTask,
        m.CancelTask,
        m.Queues,
        m.Workers,
        m.Stats,
        m.ClusterStatus,
        m.Ping,
    }
)
"""The requests whose fields are all validated where they are built."""
PYTHON_TYPE_NAMES: Final = {"bool": "True or False", "bytes": "bytes", "list": "a list", "dict": "a dict"}
_FIELD_PATTERN: Final = re.compile(r"[A-Z]\.(\w+)(?:\.(\w+))?")


class Connection(ClientConnection):
    """A client connection that can also send requests that are already encoded."""

    def send_encoded(self, rid: int, reply_type: int, frame: bytes) -> bytes:
        """Record that request ``rid`` awaits a reply of ``reply_type``, and return ``frame`` for the caller to send.

        Like ``send``, this does no I/O. The connection must be open.
        """
        assert self.state is State.OPEN, f"cannot send a request while the connection is {self.state.value}"
        assert rid not in self._in_flight, f"request ID {rid} is already in flight"
        self._in_flight[rid] = reply_type
        return frame

    @property
    def is_quiet(self) -> bool:
        """Whether no reply is outstanding and no frame is partly received."""
        return not self._in_flight and self._reader.is_at_boundary


def encode_request(message: m.Message) -> tuple[int, bytes]:
    """Return the expected reply's type and the request's frame. Raises ``InvalidRequest`` or ``PayloadTooLarge``."""
    if message.__class__ in PREVALIDATED:  # The fields of these requests were validated when they were built.
        return message.TYPE | REPLY_BIT, encode(message)
    for field in attrs.fields(message.__class__):
        check_encodable(field.name, getattr(message, field.name))
    frame = encode(message)
    try:
        decode(message.TYPE, frame[HEADER_BYTES:])
    except (InvalidRequest, ProtocolError, Unsupported) as error:
        _raise_invalid_argument(message, error)
    return message.TYPE | REPLY_BIT, frame


def parse_single_reply(data: bytes, rid: int, reply_type: int) -> m.Message | None:
    """Return the reply to request ``rid`` if ``data`` is exactly that one frame, otherwise None."""
    body = data[HEADER_BYTES:]
    if data[:HEADER_BYTES] != encode_header(reply_type, len(body)):
        return None
    try:
        reply = decode(reply_type, body)
    except ProtocolError:
        return None  # The I/O thread will parse the data again and report the error.
    return reply if reply.rid == rid else None  # type: ignore[attr-defined]  # Every reply has a rid.


def _raise_invalid_argument(message: m.Message, error: InvalidRequest | ProtocolError | Unsupported) -> NoReturn:
    """Raise ``InvalidRequest`` for a message that failed protocol validation, naming the caller's argument.

    Message fields are named after method arguments, so the name is taken from the field path in the error. CBOR type
    names in the constraint are replaced with Python's.
    """
    match = _FIELD_PATTERN.search(str(error.detail.get("field")))
    if match is None:
        raise InvalidRequest(error.message) from error
    # The path names a field of the message, and may continue with a key if that field is a dictionary.
    name, key = match.groups()
    value = getattr(message, name)
    if key is not None and isinstance(value, dict):
        name, value = key, value.get(key)
    constraint = PYTHON_TYPE_NAMES.get(error.detail.get("type", ""), error.detail.get("bound"))
    facts = {"range": error.detail["range"]} if "range" in error.detail else {}
    raise InvalidRequest.of(name, value, f"must be {constraint}", **facts) from None


READ_POLLS: Final = (m.WaitTask, m.WaitTasks, m.PeekSignal, m.ReadStream, m.PollMessages, m.GetKeyValues, m.GetValues)
"""The long polls that change nothing."""
OUTCOME_UNKNOWN_ADVICE: Final = (
    ". It is unknown whether the request was applied. You can safely repeat it with the same IDs."
)

RequestFactory = Callable[[int], m.Message]
"""Builds a call's request for a request ID. It is called again each time the request is resent."""


class Call:
    """One request that a caller is waiting for. Once ``done`` is true, either ``reply`` or ``error`` is set."""

    # Most calls never change these, so they are defaults of the class.
    latest_ms = 0  # How far transfers of large messages may postpone the deadline.
    transfer_ms = 0  # The value of `Keepalive.transfer_ms` when that was set.
    subscription: Subscription | None = None  # The subscription that this call opens.
    frame: bytes | None = None  # The encoded request, until it is sent.
    reply_type = 0  # The message type of the expected reply.
    done = False
    is_abandoned = False  # Whether the broker was asked to release the tasks in a reply that the caller never took.
    sent = False  # Whether the request was ever written to a connection.
    sent_bytes = 0  # The size of the request that was written last.
    may_be_applied = False  # Whether an earlier copy of the request ended with an unknown outcome.
    reply: Any = None
    error: TqError | None = None
    last_rejection: TqError | None = None  # The last retryable rejection.
    rejected_on: Connection | None = None  # The connection that has been rejecting the call.
    rejected_since_ms = 0
    due_ms = 0  # When a postponed call is sent.
    poll_ms: int | None = None  # How long one of the `READ_POLLS` may wait at the broker.

    def __init__(
        self, number: int, make_request: RequestFactory, started_ms: int, deadline_ms: int | None, waiter: Any
    ) -> None:
        self.number = number
        self.make_request = make_request
        self.started_ms = started_ms
        self.deadline_ms = deadline_ms
        self.waiter = waiter  # The lock or event on which the caller sleeps, or None.


@attrs.define(eq=False)
class Subscription:
    """An event subscription, which resumes after the last received event (``position``) when the client reconnects.

    ``sink`` receives lists of event rows, or the error that ends the subscription.
    """

    id: bytes | None
    position: tuple[int, int] | None
    sink: Callable[[list[list[Any]] | TqError], None]
    complete: bool = True  # Whether no events have been missed.
    event_filter: EventFilter | None = None
    call: Call | None = None  # The latest Subscribe call.
    rid: int | None = None  # The request ID of the active Subscribe on the current connection.


def encode_call(call: Call, waited_ms: int = 0) -> None:
    """Set the call's frame and reply type, or set its error if the request is invalid.

    A long poll that is sent again waits ``waited_ms`` less, so that its reply still arrives before the call's deadline.
    """
    try:
        request = call.make_request(to_request_id(call.number))
        if waited_ms and isinstance(request, (*READ_POLLS, m.ClaimTask)):
            request = attrs.evolve(request, wait_ms=max(0, request.wait_ms - waited_ms))
        if request.__class__ in READ_POLLS:
            assert isinstance(request, READ_POLLS)
            if call.poll_ms == 0:
                request = attrs.evolve(request, wait_ms=0)
            call.poll_ms = request.wait_ms
        call.reply_type, call.frame = encode_request(request)
    except (InvalidRequest, PayloadTooLarge) as error:
        call.error = error


def has_grants(call: Call) -> bool:
    """Return whether the call's reply leases tasks to a worker."""
    return isinstance(call.reply, m.ClaimReply) and bool(call.reply.grants)


def client_closed_error(call: Call | None = None) -> BrokerUnavailable:
    """Return the error for a call on a closed client, noting whether the request may have been applied."""
    is_sent = call is not None and call.sent
    return BrokerUnavailable(
        "this client is closed" + (OUTCOME_UNKNOWN_ADVICE if is_sent else ""), detail={"sent": is_sent}
    )
