"""Tests for the connection state machine, with both sides joined in memory."""

import pytest

from tests.unit.protocol.cases import UNKNOWN_REQUEST_TYPE
from tests.unit.protocol.connection_pair import HELLO, HELLO_REPLY, ID, Event, Pair
from tq import limits
from tq.errors import BrokerUnavailable, InvalidRequest, ProtocolError, TqError, Unsupported, from_wire, to_wire
from tq.model import cbor
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.protocol.connection import (
    BROKER_STATES,
    CLIENT_STATES,
    NEED_DATA,
    BrokerConnection,
    ClientConnection,
    ConnectionClosed,
    RejectedRequest,
    State,
    Trigger,
)
from tq.protocol.frames import encode_frame

GOAWAY = m.GoAway("stopping")
FATAL = m.ErrorReply(None, to_wire(ProtocolError("no")))


def error(rid: int | None, cause: TqError) -> m.ErrorReply:
    return m.ErrorReply(rid, to_wire(cause))


def test_connection_lifecycle() -> None:
    pair = Pair(greeted=False)
    assert pair.states == (State.GREETING, State.GREETING)
    assert pair.send_to_broker(HELLO) == HELLO
    assert pair.states == (State.NEGOTIATING, State.NEGOTIATING)
    assert pair.send_to_client(HELLO_REPLY) == HELLO_REPLY
    assert pair.states == (State.OPEN, State.OPEN)
    for rid in (5, 6):
        pair.send_to_broker(m.Ping(rid))
    assert (pair.client.in_flight, pair.broker.in_flight) == (2, 2)
    assert pair.send_to_client(m.PingReply(6, 1)) == m.PingReply(6, 1)  # any order
    push = m.Event(3, [])
    assert pair.send_to_client(push) == push
    assert pair.send_to_client(GOAWAY) == GOAWAY
    assert pair.states == (State.LEAVING, State.LEAVING)
    assert pair.send_to_client(m.PingReply(5, 1)) == m.PingReply(5, 1)
    assert (pair.client.in_flight, pair.broker.in_flight) == (0, 0)
    for end in (pair.client, pair.broker):
        end.receive_data(b"")
        assert end.next_event() == ConnectionClosed(is_clean=True)
        assert end.state is State.CLOSED
    assert pair.broker.send(GOAWAY) == b""
    assert pair.client.send(m.Ping(1)) == b""
    assert repr(pair.broker) == "<BrokerConnection closed, 0 in flight>"


def test_frames_arrive_bytewise_or_batched() -> None:
    requests = [m.Ping(rid) for rid in range(1, 6)]
    data = b"".join(encode(request) for request in requests)
    for pieces in ([data], [bytes((byte,)) for byte in data]):
        pair = Pair()
        events: list[Event] = []
        for piece in pieces:
            pair.broker.receive_data(piece)
            while (event := pair.broker.next_event()) is not NEED_DATA:
                events.append(event)
        assert events == requests


def test_eof_inside_frame_is_an_error() -> None:
    pair = Pair()
    pair.broker.receive_data(encode(m.Ping(1))[:-1])
    pair.broker.receive_data(b"")
    assert pair.broker.next_event() == ConnectionClosed(is_clean=False)


def test_complete_frames_before_eof_are_read() -> None:
    pair = Pair()
    pair.broker.receive_data(encode(m.Ping(1)))
    pair.broker.receive_data(b"")
    assert pair.broker.next_event() == m.Ping(1)
    assert pair.broker.next_event() == ConnectionClosed(is_clean=True)
    assert pair.broker.next_event() == ConnectionClosed(is_clean=True)


# ---- HELLO -----------------------------------------------------------------------------------------


def test_hello_comes_first_and_once() -> None:
    cases = ((False, m.Ping(1), "PING before HELLO"), (True, HELLO, "HELLO while"))
    for greeted, message, fragment in cases:
        broker = Pair(greeted).broker
        broker.receive_data(encode(message))
        with pytest.raises(ProtocolError, match=fragment):
            broker.next_event()
        assert broker.state is State.BROKEN


def test_no_request_is_allowed_before_hello_reply() -> None:
    pair = Pair(greeted=False)
    pair.send_to_broker(HELLO)
    pair.broker.receive_data(encode(m.Ping(1)))
    with pytest.raises(ProtocolError):
        pair.broker.next_event()


@pytest.mark.parametrize(("minimum", "maximum"), [(2, 3), (0, 0), (3, 1)])
def test_no_common_version(minimum: int, maximum: int) -> None:
    pair = Pair(greeted=False)
    refused = pair.send_to_broker(m.Hello(9, minimum, maximum, "future"))
    assert isinstance(refused, RejectedRequest)
    assert refused.rid == 9
    assert isinstance(refused.error, Unsupported)
    assert refused.error.detail["version_max"] == m.PROTOCOL_VERSION
    reply = pair.send_to_client(error(9, refused.error))
    assert isinstance(reply, m.ErrorReply)
    assert isinstance(from_wire(reply.error), Unsupported)
    assert pair.states == (State.CLOSED, State.CLOSED)
    assert isinstance(pair.broker.next_event(), ConnectionClosed)


def test_invalid_hello_closes_after_error_reply() -> None:
    pair = Pair(greeted=False)
    refused = pair.send_to_broker(m.Hello(9, 1, 1, "c" * 300))
    assert isinstance(refused, RejectedRequest)
    assert isinstance(refused.error, InvalidRequest)
    pair.send_to_client(error(9, refused.error))
    assert pair.states == (State.CLOSED, State.CLOSED)


def test_authentication_is_left_to_caller() -> None:
    pair = Pair(greeted=False)
    hello = m.Hello(9, 1, 1, "c", [], ["key", "secret"])
    assert pair.send_to_broker(hello) == hello


def test_broker_must_choose_offered_version() -> None:
    pair = Pair(greeted=False)
    pair.send_to_broker(HELLO)
    pair.client.receive_data(encode(m.HelloReply(0, 2, [], {}, 1, ID, "n1", None, "tq", 1)))
    with pytest.raises(ProtocolError, match="version 2"):
        pair.client.next_event()


def test_frames_are_small_before_hello() -> None:
    data = encode_frame(m.Hello.TYPE, bytes(limits.FRAME_HELLO_BYTES_MAX))
    broker = BrokerConnection()
    broker.receive_data(data[:4])
    with pytest.raises(ProtocolError, match="65,536"):
        broker.next_event()
    spec = bytes(limits.FRAME_HELLO_BYTES_MAX)
    assert isinstance(Pair().send_to_broker(m.SubmitTask(1, [spec])), m.SubmitTask)


# ---- requests in flight ----------------------------------------------------------------------------


def test_duplicate_request_id_is_rejected() -> None:
    pair = Pair()
    data = pair.client.send(m.Ping(1))
    with pytest.raises(AssertionError):
        pair.client.send(m.Stats(1))
    for again in (data, encode_frame(UNKNOWN_REQUEST_TYPE, cbor.dumps([1]))):
        broker = Pair().broker
        broker.receive_data(data + again)
        assert broker.next_event() == m.Ping(1)
        with pytest.raises(ProtocolError, match="in flight"):
            broker.next_event()


def test_request_id_is_reusable_after_reply() -> None:
    pair = Pair()
    for _ in range(3):
        assert pair.send_to_broker(m.Ping(1)) == m.Ping(1)
        assert pair.send_to_client(m.PingReply(1, 1)) == m.PingReply(1, 1)


def test_too_many_requests_are_rejected_without_closing() -> None:
    pair = Pair()
    maximum = limits.REQUESTS_IN_FLIGHT_MAX
    for rid in range(maximum):
        assert pair.send_to_broker(m.Ping(rid)) == m.Ping(rid)
    refused = pair.send_to_broker(m.Ping(maximum))
    assert isinstance(refused, RejectedRequest)
    assert refused.rid == maximum
    assert refused.error.code == "BACKPRESSURE"
    assert refused.error.retryable
    assert refused.error.retry_after == limits.OVERLOAD_RETRY_AFTER_MS / 1000
    assert isinstance(pair.send_to_client(error(maximum, refused.error)), m.ErrorReply)
    assert pair.send_to_client(m.PingReply(0, 1)) == m.PingReply(0, 1)
    assert pair.send_to_broker(m.Ping(maximum)) == m.Ping(maximum)
    assert pair.broker.in_flight == maximum


def test_replies_match_their_requests() -> None:
    for data in (
        encode(m.PingReply(2, 1)),  # not in flight
        encode(m.StatsReply(1, 1, {})),  # This reply type belongs to a different request.
        encode(error(2, Unsupported("no"))),
        encode(m.HelloReply(1, 1, [], {}, 1, ID, "n1", None, "tq", 1)),
    ):
        pair = Pair()
        pair.send_to_broker(m.Ping(1))
        pair.client.receive_data(data)
        with pytest.raises(ProtocolError):
            pair.client.next_event()
        assert pair.client.state is State.BROKEN
        assert isinstance(pair.client.next_event(), ConnectionClosed)


def test_outgoing_replies_must_match_requests() -> None:
    for reply in (m.PingReply(2, 1), m.StatsReply(1, 1, {}), error(2, Unsupported("no"))):
        pair = Pair()
        pair.send_to_broker(m.Ping(1))
        with pytest.raises(AssertionError):
            pair.broker.send(reply)
    pair = Pair()
    pair.send_to_broker(m.Ping(1))
    pair.broker.send(m.PingReply(1, 1))
    with pytest.raises(AssertionError):
        pair.broker.send(m.PingReply(1, 1))


def test_oversized_reply_leaves_request_in_flight() -> None:
    pair = Pair()
    pair.send_to_broker(m.GetTask(1, ID))
    with pytest.raises(TqError, match="the limit is"):
        pair.broker.send(m.GetReply(1, 1, {"payload": bytes(limits.FRAME_BYTES_MAX)}))
    assert isinstance(pair.send_to_client(error(1, BrokerUnavailable("too large"))), m.ErrorReply)


# ---- rejections and fatal errors -------------------------------------------------------------------


def test_bad_request_does_not_affect_others() -> None:
    pair = Pair()
    pair.send_to_broker(m.Ping(1))
    for raw, kind in (
        (encode_frame(m.GetTask.TYPE, cbor.dumps([2, b"short"])), InvalidRequest),
        (encode_frame(UNKNOWN_REQUEST_TYPE, cbor.dumps([2, "?"])), Unsupported),
        (encode_frame(m.Ping.TYPE, cbor.dumps([2, "?"])), Unsupported),
    ):
        pair.broker.receive_data(raw)
        refused = pair.broker.next_event()
        assert isinstance(refused, RejectedRequest)
        assert refused.rid == 2
        assert type(refused.error) is kind
        assert "rid" not in refused.error.detail
        assert pair.broker.in_flight == 2
        assert pair.broker.send(error(2, refused.error))
        assert pair.broker.in_flight == 1
    assert pair.send_to_client(m.PingReply(1, 1)) == m.PingReply(1, 1)


def test_unknown_request_without_an_id_closes() -> None:
    pair = Pair()
    pair.broker.receive_data(encode_frame(UNKNOWN_REQUEST_TYPE, cbor.dumps({})))
    refused = pair.broker.next_event()
    assert isinstance(refused, RejectedRequest)
    assert refused.rid is None
    assert pair.send_to_client(error(None, refused.error)) == error(None, refused.error)
    assert pair.states == (State.CLOSED, State.CLOSED)


def test_only_error_reply_is_sent_after_protocol_error() -> None:
    pair = Pair()
    pair.send_to_broker(m.Ping(1))
    pair.broker.receive_data(b"\xff" * 8 + encode(m.Ping(2)))
    with pytest.raises(ProtocolError):
        pair.broker.next_event()
    assert pair.broker.next_event() == ConnectionClosed(is_clean=False)
    assert pair.broker.send(m.PingReply(1, 1)) == b""
    assert pair.broker.send(GOAWAY) == b""
    assert pair.broker.send(FATAL) == encode(FATAL)
    assert pair.broker.send(FATAL) == b""


def test_a_broker_may_close_before_hello() -> None:
    pair = Pair(greeted=False)
    pair.client.send(HELLO)
    assert pair.send_to_client(FATAL) == FATAL
    assert pair.states == (State.CLOSED, State.CLOSED)
    pair = Pair(greeted=False)
    pair.client.send(HELLO)
    assert pair.send_to_client(GOAWAY) == GOAWAY
    assert pair.states == (State.CLOSED, State.CLOSED)


def test_behavior_after_goaway() -> None:
    pair = Pair()
    late = pair.client.send(m.Ping(1))  # sent before the GOAWAY arrived
    pair.send_to_client(GOAWAY)
    pair.broker.receive_data(late)
    refused = pair.broker.next_event()
    assert isinstance(refused, RejectedRequest)
    assert refused.rid == 1
    assert refused.error.retryable
    assert isinstance(pair.send_to_client(error(1, refused.error)), m.ErrorReply)
    with pytest.raises(AssertionError):
        pair.client.send(m.Ping(2))
    assert pair.send_to_client(GOAWAY) == GOAWAY


def test_each_side_sends_only_its_own_messages() -> None:
    pair = Pair()
    for message in (m.PingReply(1, 1), GOAWAY, FATAL):
        with pytest.raises(AssertionError):
            pair.client.send(message)
        broker = Pair().broker
        broker.receive_data(encode(message))
        with pytest.raises(ProtocolError):
            broker.next_event()
    with pytest.raises(AssertionError):
        pair.broker.send(m.Ping(1))
    pair.client.receive_data(encode(m.Ping(1)))
    with pytest.raises(ProtocolError):
        pair.client.next_event()


def test_pushes_wait_for_hello() -> None:
    client = ClientConnection()
    client.send(HELLO)
    client.receive_data(encode(m.Event(1, [])))
    with pytest.raises(ProtocolError):
        client.next_event()
    with pytest.raises(AssertionError):
        BrokerConnection().send(m.Event(1, []))


# ---- the tables ------------------------------------------------------------------------------------


@pytest.mark.parametrize("table", [BROKER_STATES, CLIENT_STATES], ids=["broker", "client"])
def test_state_tables(table: dict[tuple[State, Trigger], State]) -> None:
    ends = {State.BROKEN, State.CLOSED}
    for (state, trigger), following in table.items():
        assert state is not State.CLOSED or (trigger, following) == (Trigger.END, State.CLOSED)
        if state is State.BROKEN:
            assert following is State.CLOSED
        # No transition leads to an earlier state.
        assert list(State).index(following) >= list(State).index(state)
    reached = {State.GREETING}
    for _ in State:
        reached |= {following for (state, _), following in table.items() if state in reached}
    assert reached == set(State)
    for state in set(State) - ends:
        assert table[state, Trigger.END] is State.CLOSED
        assert table[state, Trigger.MISTAKE] is State.BROKEN


@pytest.mark.parametrize("by_byte", [False, True])
def test_length_that_includes_itself_is_diagnosed(by_byte: bool) -> None:
    """This common mistake used to get no response, because the broker waited for four more bytes."""
    good = bytes.fromhex("0000000b 01 86000101 63646f63 80f6".replace(" ", ""))
    wrong = (int.from_bytes(good[:4]) + 4).to_bytes(4) + good[4:]
    broker = BrokerConnection()
    *pieces, last = [bytes((byte,)) for byte in wrong] if by_byte else [wrong]
    for piece in pieces:
        broker.receive_data(piece)
        assert broker.next_event() is NEED_DATA
    broker.receive_data(last)
    with pytest.raises(ProtocolError, match="4 bytes too large"):
        broker.next_event()
    assert broker.state is State.BROKEN
