from hypothesis import given
from hypothesis import strategies as st

from tq import limits
from tq.raft.transport.frames import CHANNEL_FORWARD, CHANNEL_RAFT, PING, WHOLE, MessageReader
from tq.raft.transport.send_queue import TAKE_BYTES, URGENT_FRAMES_MAX, SendQueue

CHUNK = limits.PEER_CHUNK_BYTES


def inbox() -> MessageReader:
    box = MessageReader()
    box.allow_large_frames()
    return box


def read(box: MessageReader, data: bytes) -> list[tuple[int, int, bytes]]:
    box.receive(data)
    messages = []
    while (frame := box.next()) is not None:
        messages.append(frame)
    return messages


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3 * CHUNK), st.booleans()), max_size=8))
def test_messages_keep_order_within_lane(messages: list[tuple[bool, int, bool]]) -> None:
    outbox = SendQueue()
    expected: dict[bool, list[tuple[int, bytes]]] = {True: [], False: []}
    for number, (urgent, size, forward) in enumerate(messages):
        size = min(size, CHUNK) if urgent else size
        channel = CHANNEL_FORWARD if forward else CHANNEL_RAFT
        body = bytes([number, urgent]) + b"x" * max(0, size - 2)
        assert outbox.push(channel, body, urgent=urgent)
        expected[urgent].append((channel, body))
    box = inbox()
    received: dict[bool, list[tuple[int, bytes]]] = {True: [], False: []}
    while data := outbox.take():
        assert len(data) < TAKE_BYTES + CHUNK + 16
        for type_, channel, body in read(box, data):
            assert type_ == WHOLE
            received[bool(body[1])].append((channel, body))
    assert received == expected
    assert outbox.is_empty
    assert outbox.queued_bytes == 0


def test_heartbeat_overtakes_large_entry() -> None:
    outbox = SendQueue()
    outbox.push(CHANNEL_RAFT, b"L" * (20 * CHUNK))
    box = inbox()
    assert read(box, outbox.take()) == []
    outbox.push(CHANNEL_RAFT, b"alive", urgent=True)
    outbox.push_frame(PING, b"12345678")
    messages = read(box, outbox.take())
    assert messages == [(WHOLE, CHANNEL_RAFT, b"alive"), (PING, 0, b"12345678")]


def test_full_queue_reserves_capacity_for_heartbeats() -> None:
    outbox = SendQueue(bytes_max=3 * limits.PEER_URGENT_BYTES_MAX)
    big = b"x" * limits.PEER_URGENT_BYTES_MAX
    assert outbox.push(CHANNEL_RAFT, big)
    assert outbox.push(CHANNEL_RAFT, big)
    assert not outbox.push(CHANNEL_RAFT, b"one more")
    assert outbox.push(CHANNEL_RAFT, b"alive", urgent=True)
    assert outbox.dropped == 1
    while outbox.take():
        pass
    assert outbox.push(CHANNEL_RAFT, big)


def test_stalled_peer_does_not_accumulate_control_frames() -> None:
    outbox = SendQueue()
    for _ in range(URGENT_FRAMES_MAX):
        outbox.push_frame(PING, b"12345678")
    assert not outbox.push(CHANNEL_RAFT, b"alive", urgent=True)
    outbox.push_frame(PING, b"12345678")
    taken = 0
    box = inbox()
    while data := outbox.take():
        taken += len(read(box, data))
    assert taken == URGENT_FRAMES_MAX
