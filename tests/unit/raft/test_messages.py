"""Tests for encoding and validating Raft messages."""

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq import limits
from tq.errors import ProtocolError
from tq.raft import messages
from tq.raft.log.voter_lists import MembershipList, pack
from tq.raft.messages import (
    Ack,
    Append,
    ContinuedPart,
    Lost,
    PreVote,
    PreVoteReply,
    Reject,
    Removed,
    RequestVote,
    SnapshotAck,
    SnapshotPart,
    Stale,
    TimeoutNow,
    Vote,
    decode,
    encode,
)

ONE_OF_EACH = [
    PreVote(3, 7, 20, 2),
    PreVoteReply(3, 7, True),
    RequestVote(4, 20, 2, False),
    Vote(4),
    Append(4, 9, 2, 1_700_000_000_000, 20, 2, 18, ((3, b"\x01a"), (4, b"\x01"))),
    Append(4, 9, 2, 1_700_000_000_000, 20, 2, 18, ((3, b"\x01a"),)),
    Append(4, 9, 2, 1_700_000_000_000, 20, 2, 18, ()),
    Ack(4, 9, 2, 1_700_000_000_000, 20),
    Reject(4, 9, 2, 1_700_000_000_000, 20, 12),
    Stale(5),
    TimeoutNow(5),
    Lost(5, 12),
    SnapshotPart(5, 1_700_000_000_000, 12, 4, 9_000, bytes(32), pack(MembershipList(7, ("a", "b"))), 4_096, b"data"),
    SnapshotPart(5, 1_700_000_000_000, 12, 4, 9_000, bytes(32), b"", 4_096, b""),
    ContinuedPart(5, 1_700_000_000_000, 12, 4, 9_000, bytes(16), pack(MembershipList(7, ("a", "b"))), 0, b"data"),
    Removed(5, 12),
    SnapshotAck(5, 1_700_000_000_000, 12, 4, 9_000, bytes(32), 4_100, False),
]


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_message_round_trips(message):
    assert decode(encode(message)) == message


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_message_is_the_same_in_its_shortest_cbor_form(message):
    """Older nodes read and write every message with the CBOR library."""
    assert decode(cbor2.dumps(cbor2.loads(encode(message)))) == message


@pytest.mark.parametrize("message", [Ack(4, 9, 2, 77, 20), Append(4, 9, 2, 77, 20, 2, 18, ((3, b"\x01abc"),))])
def test_fixed_width_forms_are_validated_like_any_other(message, monkeypatch):
    def outcome(data):
        try:
            return decode(data)
        except ProtocolError:
            return None

    data = encode(message)
    altered = [data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :] for at in range(len(data)) for bit in range(8)]
    outcomes = list(map(outcome, altered))
    monkeypatch.setattr(messages, "_decode_fixed", lambda _data: None)
    assert outcomes == list(map(outcome, altered))


def test_every_message_has_a_case():
    assert {type(message) for message in ONE_OF_EACH} == set(messages._KINDS)


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_first_field_is_sender_term(message):
    values = cbor2.loads(encode(message))
    assert values[1] == message.term


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
@pytest.mark.parametrize("wrong", [-1, 1 << 63, "x", None, 1.0, b"\x01", [], [1], {}, True, 2], ids=repr)
def test_wrong_field_type_is_rejected(message, wrong):
    fields = cbor2.loads(encode(message))
    for at in range(1, len(fields)):
        if type(fields[at]) is type(wrong) and wrong not in (-1, 1 << 63, [1]):  # a valid value
            continue
        values = list(fields)
        values[at] = wrong
        with pytest.raises(ProtocolError):
            decode(cbor2.dumps(values))


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_wrong_field_count_is_rejected(message):
    values = cbor2.loads(encode(message))
    for other in ([*values, 0], values[:-1]):
        with pytest.raises(ProtocolError, match="fields, expected"):
            decode(cbor2.dumps(other))
    with pytest.raises(ProtocolError):
        decode(encode(message) + b"\x00")
    with pytest.raises(ProtocolError):
        decode(encode(message)[:-1])


@pytest.mark.parametrize(
    "data", [b"", b"\x80", b"\x81\x61a", b"\x82\x18\x63\x01", b"\x82\x00\x01", b"\xa0", b"\x82\xf5\x01"]
)
def test_malformed_message_is_rejected(data):
    with pytest.raises(ProtocolError):
        decode(data)


@pytest.mark.parametrize(
    "entries",
    [
        [1],
        [1, b""],
        [1, b"\x00x"],
        [1, b"\x02x"],
        [1, b"\x03x"],
        [b"\x01", 1],
        [-1, b"\x01"],
        [True, b"\x01"],
        [1, bytearray(b"\x01")] and [1, "\x01"],
        [[1, b"\x01"]],
        [1, b"\x01"] * (limits.PEER_BATCH_ENTRIES_MAX + 1),
    ],
    ids=lambda entries: repr(entries)[:30],
)
def test_entries_are_checked(entries):
    with pytest.raises(ProtocolError, match=r"entries.*Append"):
        decode(cbor2.dumps([5, 1, 1, 0, 0, 1, 0, 1, entries]))


def test_entry_size_limit_is_exact():
    largest = b"\x01" + bytes(limits.ENTRY_BYTES_MAX)
    assert decode(encode(Append(1, 1, 0, 0, 1, 0, 1, ((1, largest),)))).entries == ((1, largest),)
    with pytest.raises(ProtocolError):
        decode(encode(Append(1, 1, 0, 0, 1, 0, 1, ((1, largest + b"x"),))))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_are_rejected(data):
    try:
        message = decode(data)
    except ProtocolError:
        return
    assert decode(encode(message)) == message
