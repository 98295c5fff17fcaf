"""The wording of the errors for invalid frames and broker addresses."""

import pytest
from syrupy.assertion import SnapshotAssertion

from tests.unit.protocol.cases import UNKNOWN_REQUEST_TYPE
from tq.errors import InvalidRequest, TqError
from tq.model import cbor
from tq.protocol import addresses, codec
from tq.protocol.frames import FrameReader
from tq.protocol.messages import GetTask

TASK_ID = bytes(16)


def test_decoding_errors_match_the_snapshot(snapshot: SnapshotAssertion) -> None:
    bodies = [{}, [1], [1, None], [1, b"short"], [1, TASK_ID, 16], [1, TASK_ID, 7, 0, False, 0], [-1, TASK_ID]]
    messages = []
    for type_, body in [*((GetTask.TYPE, body) for body in bodies), (UNKNOWN_REQUEST_TYPE, [1]), (0x4F, [1])]:
        with pytest.raises(TqError) as caught:
            codec.decode(type_, cbor.dumps(body))
        messages.append(f"{caught.value.code}: {caught.value.message}")
    assert "\n".join(messages) == snapshot


def test_framing_errors_match_the_snapshot(snapshot: SnapshotAssertion) -> None:
    messages = []
    for length in (bytes(4), b"HTTP", b"GET ", (101).to_bytes(4), (10).to_bytes(4, "little")):
        reader = FrameReader(100)
        reader.receive(length)
        with pytest.raises(TqError) as caught:
            reader.next_frame()
        messages.append(caught.value.message)
    assert "\n".join(messages) == snapshot


def test_address_errors_match_the_snapshot(snapshot: SnapshotAssertion) -> None:
    messages = []
    for brokers in ("", "redis://host", "host:port"):
        with pytest.raises(InvalidRequest) as caught:
            addresses.parse(brokers)
        messages.append(caught.value.message)
    assert "\n".join(messages) == snapshot
