"""Tests for the key-value store: writes, reads, waiting reads and expiry."""

import pytest

from tests.unit.broker.rig import BrokerRig, Peer
from tq.broker.handlers import key_values
from tq.errors import Backpressure, InvalidRequest
from tq.protocol import messages as m


@pytest.fixture
def peer() -> Peer:
    return BrokerRig().connect()


def put(peer: Peer, key: str, value: str, ttl_ms: int = 60_000) -> list[int]:
    return peer.call(m.UpdateKeyValues, [[0, key, value.encode(), ttl_ms]]).items


def test_write_and_read(peer):
    assert [put(peer, "a", "one"), put(peer, "a", "two")] == [[0], [1]]
    assert peer.call(m.GetKeyValues, ["a", "b"]).values == [b"two", None]


def test_waiting_read_gets_a_later_write(peer):
    put(peer, "a", "one")
    seen = peer.call(m.GetKeyValues, ["a"]).index
    assert peer.call(m.GetKeyValues, ["a"], 0, 10_000).values == [b"one"], "the value already exists"
    rid = peer.ask(m.GetKeyValues, ["b", "a"], seen, 10_000)
    put(peer, "c", "other")
    assert rid not in peer.answers
    put(peer, "a", "two")
    assert peer.reply(rid).values == [None, b"two"]
    assert len(peer.rig.broker.dispatcher.key_values) == 0


def test_wait_ends_on_timeout_and_on_disconnect(peer):
    rid = peer.ask(m.GetKeyValues, ["a"], 0, 1_000)
    peer.rig.advance_ms(1_100)
    assert peer.reply(rid).values == [None]
    peer.ask(m.GetKeyValues, ["a", "a"], 0, 1_000)
    peer.rig.settle()
    assert len(peer.rig.broker.dispatcher.key_values) == 1
    peer.close()
    peer.rig.settle()
    assert len(peer.rig.broker.dispatcher.key_values) == 0


def test_values_expire(peer):
    put(peer, "a", "one", 1_000)
    put(peer, "b", "one", 5_000)
    peer.rig.advance_ms(2_000)
    assert peer.call(m.GetKeyValues, ["a", "b"]).values == [None, b"one"]


def test_invalid_requests_are_rejected(peer):
    with pytest.raises(InvalidRequest, match="items"):
        peer.call(m.UpdateKeyValues, [[0, "a", "text", 1_000]])
    with pytest.raises(InvalidRequest, match="keys"):
        peer.call(m.GetKeyValues, [])


def test_higher_rank_wins_regardless_of_order(peer):
    """For example, a task's final state must survive a late "retrying" update from its first attempt."""

    def put(value: bytes, rank: int | None) -> int:
        return peer.call(m.UpdateKeyValues, [[0, "a", value, 60_000]], [rank]).items[0]

    def value() -> bytes | None:
        return peer.call(m.GetKeyValues, ["a"]).values[0]

    assert [put(b"done", 5), put(b"trying again", 4)] == [0, 2]
    assert value() == b"done"
    peer.call(m.UpdateKeyValues, [[2, "a", None, 60_000]])
    assert [put(b"trying again", 4), put(b"the same", 5), put(b"higher", 6)] == [2, 1, 1]
    assert value() == b"higher"
    assert [put(b"plain", None), put(b"low", 0)] == [1, 1], "an unranked write replaces any value and clears its rank"
    seen = peer.call(m.GetKeyValues, ["a"]).index
    put(b"high", 9)
    rid = peer.ask(m.GetKeyValues, ["a"], seen + 1, 10_000)
    put(b"low", 0)
    assert rid not in peer.answers, "an ignored write wakes no reader"


def test_only_set_operations_can_have_a_rank(peer):
    with pytest.raises(InvalidRequest, match="ranks"):
        peer.call(m.UpdateKeyValues, [[0, "a", b"", 1_000]], [])
    with pytest.raises(InvalidRequest, match="items"):
        peer.call(m.UpdateKeyValues, [[1, "a", None, 1_000]], [1])


def test_large_response_is_read_in_chunks(peer, monkeypatch):
    monkeypatch.setattr(key_values, "CHUNK_BYTES", 1)
    keys = [f"note-{n}" for n in range(50)]
    for key in keys:
        put(peer, key, key)
    other = peer.rig.connect()
    rid, waiting = peer.ask(m.GetKeyValues, keys), other.ask(m.Ping)
    peer.serve()
    other.serve()
    other.connection.flush()
    other.take()
    assert (rid in peer.answers, waiting in other.answers) == (False, True)
    assert peer.reply(rid).values == [key.encode() for key in keys]


def test_every_watched_key_counts_towards_the_limit(peer, monkeypatch):
    monkeypatch.setattr(key_values, "WATCHED_KEYS_MAX", 15)
    keys = [f"note-{n}" for n in range(10)]
    first = peer.ask(m.GetKeyValues, keys, 0, 1_000)
    second = peer.ask(m.GetKeyValues, keys, 0, 1_000)
    assert isinstance(peer.error(second), Backpressure)
    peer.rig.advance_ms(1_100)
    assert peer.reply(first).values == [None] * 10
    assert not peer.has_reply(peer.ask(m.GetKeyValues, keys, 0, 1_000))


@pytest.mark.parametrize("newer", [None, "last"])
def test_wait_checks_large_values_in_chunks(peer, monkeypatch, newer):
    names = [*(f"large-{n}" for n in range(10)), "last"]
    for name in names:
        put(peer, name, "x" * key_values.CHUNK_BYTES)
    seen = peer.call(m.GetKeyValues, ["last"]).index
    if newer:
        put(peer, newer, "new")
    requests = peer.rig.broker.dispatcher.key_values
    answers, read = peer.rig.broker.replica.chunked_replies, key_values.key_values.read
    turns, run_once = [[]], answers.run_once
    monkeypatch.setattr(key_values.key_values, "read", lambda txn, key: turns[-1].append(key) or read(txn, key))
    monkeypatch.setattr(answers, "run_once", lambda: turns.append([]) or run_once())

    rid = peer.ask(m.GetKeyValues, names, seen, 10_000)
    peer.rig.settle()
    assert 0 < max(map(len, turns)) < len(names) / 2
    if newer:
        assert peer.reply(rid).values[-1] == b"new"
    else:
        assert ([key for turn in turns for key in turn], len(requests), rid in peer.answers) == (names, 1, False)
