"""Tests for the leader's retained streams: offsets, restarts, gaps and limits."""

import uuid

import pytest

from tests.unit.broker.rig import BrokerRig, Peer, task_id
from tq import limits
from tq.client import specs
from tq.model.streams import SOURCE_KEY_SUFFIX, EntryKind, Source
from tq.protocol import messages as m

STEP = b"s" * 16


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


@pytest.fixture
def peer(rig: BrokerRig) -> Peer:
    peer = rig.connect()
    peer.call(m.SubmitTask, [specs.encode(specs.TaskSpec("t"), task_id(number)) for number in (1, 2)])
    return peer


def send(peer: Peer, *parts: bytes, task: int = 1, source: Source | None = None, queue: str = "default") -> None:
    key = str(uuid.UUID(bytes=task_id(task)))
    header = [] if source is None else [[queue, key + SOURCE_KEY_SUFFIX, source.encode()]]
    peer.call(m.Publish, [*header, *([queue, key, part] for part in parts)])


def read(peer: Peer, after: int | None, task: int = 1) -> m.ReadStreamReply:
    return peer.call(m.ReadStream, "default", task_id(task), after)


def messages(reply: m.ReadStreamReply) -> tuple[list[bytes], bool]:
    return [message for _kind, _step, message in reply.entries], reply.has_gap


def test_listener_resumes_after_its_offset(rig: BrokerRig, peer: Peer) -> None:
    send(peer, b"a", b"b")
    first = read(peer, 0)
    assert messages(first) == ([b"a", b"b"], False)
    assert (read(peer, None).entries, read(peer, None).last) == ([], first.last)
    rid = peer.ask(m.ReadStream, "default", task_id(1), first.last, 30_000)
    rig.settle()
    assert rid not in peer.answers
    send(rig.connect(), b"c")
    rig.settle()
    assert messages(peer.reply(rid)) == ([b"c"], False)
    assert messages(read(peer, first.last - 1)) == ([b"b", b"c"], False)


def test_restart_is_marked_and_superseded_parts_are_discarded(peer: Peer) -> None:
    send(peer, b"old", source=Source(1, 1, STEP))
    send(peer, b"new", source=Source(2, 1, STEP))
    send(peer, b"late", source=Source(1, 1, STEP))
    assert read(peer, 0).entries == [
        [EntryKind.PART, STEP, b"old"],
        [EntryKind.RESTART, STEP, b""],
        [EntryKind.PART, STEP, b"new"],
    ]


def test_offset_of_a_lost_stream_reports_a_gap(rig: BrokerRig, peer: Peer) -> None:
    send(peer, b"a")
    offset = read(peer, 0).last
    rig.broker.dispatcher.streams.clear()
    assert messages(read(peer, offset)) == ([], True)
    send(peer, b"b", b"c")
    assert messages(read(peer, offset)) == ([b"b", b"c"], True)


def test_streams_are_bounded(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STREAM_BYTES_MAX", 25_000)
    monkeypatch.setattr(limits, "STREAMS_TOTAL_BYTES_MAX", 35_000)
    parts = [bytes([number]) * 10_000 for number in range(3)]
    send(peer, *parts)
    assert messages(read(peer, 0)) == (parts[1:], True)
    send(peer, *parts[:2], task=2)
    assert (read(peer, 0).entries, len(read(peer, 0, task=2).entries)) == ([], 2)


def test_messages_for_another_queue_or_no_task_are_not_retained(peer: Peer) -> None:
    send(peer, b"a", queue="other")
    send(peer, b"a", task=3)
    assert read(peer, 0).entries == read(peer, 0, task=3).entries == []
