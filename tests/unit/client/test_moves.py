"""Tests for a client's move from a follower to the leader."""

import pytest

from tests.unit.client.rig import CoreRig
from tq.client.core import CLAIM_RECALL_MS, DRAIN_MS, ORDINAL_LAST, Connect, FindLeader, Wait
from tq.client.requests import Subscription
from tq.protocol import messages as m
from tq.protocol.addresses import UNREACHABLE_SKIP_MS
from tq.protocol.peer import LEADER, MOVES, UNUSED_CLAIM_SEQ

ID = b"T" * 16
B, C = ("b", 1), ("c", 1)


@pytest.fixture
def rig() -> CoreRig:
    """A client that is connected to the follower a:1."""
    rig = CoreRig("a:1,b:1,c:1")
    rig.ping()
    rig.connect()
    rig.reply(m.PingReply(rig.read()[0].rid, 5))
    return rig


def notify(rig: CoreRig, leader: str = "c:1", events_index: int = 0):
    rig.reply(m.Forwarded(leader, events_index))
    return rig.step()


def start_move(rig: CoreRig) -> None:
    rig.core.on_leader_found(notify(rig), C)


def publish(rig: CoreRig, data: bytes):
    """Start a request that is not safe to repeat."""
    return rig.core.start(lambda rid: m.Publish(rid, [["topic", "key", data]]), None)


@pytest.mark.parametrize(("brokers", "asks"), [("a:1", False), ("a:1,b:1", True)])
def test_only_a_client_with_several_addresses_asks_for_notices(brokers: str, asks: bool) -> None:
    rig = CoreRig(brokers)
    rig.ping()
    rig.step()
    rig.core.on_connected(can_find_leader=True)
    assert (MOVES in rig.read()[0].features) is asks


@pytest.mark.parametrize(("advertised", "candidates"), [("c:1", [C, B]), ("10.0.0.3:1", [B, C])])
def test_search_covers_only_the_given_addresses(rig: CoreRig, advertised: str, candidates: list) -> None:
    assert notify(rig, advertised).candidates == candidates


def test_calls_continue_during_a_search(rig: CoreRig) -> None:
    assert isinstance(notify(rig), FindLeader)
    publish(rig, b"1")
    assert len(rig.read()) == 1
    assert isinstance(rig.step(), Wait)
    assert rig.closes == 0


def test_move_waits_for_writes_and_keeps_their_order(rig: CoreRig) -> None:
    publish(rig, b"1")
    (first,) = rig.read()
    start_move(rig)
    publish(rig, b"2")
    publish(rig, b"3")
    assert isinstance(rig.step(), Wait)
    assert rig.read() == []
    rig.reply(m.PublishReply(first.rid, 0))
    rig.connect(features=[LEADER])
    assert rig.tried == ["a:1", "c:1"]
    assert [request.messages[0][2] for request in rig.read()] == [b"2", b"3"]
    assert rig.core.last_index == 5


def test_slow_write_cancels_the_move(rig: CoreRig) -> None:
    publish(rig, b"1")
    rig.read()
    start_move(rig)
    publish(rig, b"2")
    rig.clock.advance_ms(DRAIN_MS)
    rig.step()
    assert [request.messages[0][2] for request in rig.read() if isinstance(request, m.Publish)] == [b"2"]
    assert rig.closes == 0


def test_wait_moves_immediately_with_its_remaining_time(rig: CoreRig) -> None:
    call = rig.core.start(lambda rid: m.WaitTask(rid, ID, 30_000), None)
    rig.read()
    rig.clock.advance_ms(20_000)
    start_move(rig)
    rig.connect(features=[LEADER])
    assert [request.wait_ms for request in rig.read()] == [10_000]
    assert not call.done


def test_claim_gets_its_reply_before_the_move(rig: CoreRig) -> None:
    rig.core.start(lambda rid: m.ClaimTask(rid, ID, 1, [], 1, 30_000), None)
    (claim,) = rig.read()
    start_move(rig)
    assert rig.wait_ms() == CLAIM_RECALL_MS
    rig.clock.advance_ms(CLAIM_RECALL_MS)
    rig.step()
    (recall,) = rig.read()
    assert (recall.request, recall.claim) == (claim.rid, [ID, UNUSED_CLAIM_SEQ])
    rig.reply(m.ClaimReply(claim.rid, 6, []))
    rig.connect(features=[LEADER])
    assert rig.read() == []


def test_quiet_subscription_resumes_from_a_recent_position(rig: CoreRig) -> None:
    rig.core.subscribe(Subscription(ID, None, lambda _rows: None), None)
    rig.reply(m.SubscribeReply(rig.read()[0].rid, 5, True))
    rig.core.on_leader_found(notify(rig, events_index=90_000), C)
    rig.connect(features=[LEADER])
    assert [request.after for request in rig.read()] == [[90_000, ORDINAL_LAST]]


def test_move_that_misses_the_leader_is_not_repeated_soon(rig: CoreRig) -> None:
    """The address is a load balancer."""
    start_move(rig)
    rig.connect()
    assert isinstance(notify(rig), Wait)
    rig.clock.advance_ms(UNREACHABLE_SKIP_MS)
    assert isinstance(notify(rig), FindLeader)


def test_client_follows_each_new_leader(rig: CoreRig) -> None:
    start_move(rig)
    rig.connect(features=[LEADER])
    assert notify(rig, "b:1").candidates[0] == B


def test_result_of_an_outdated_search_is_ignored(rig: CoreRig) -> None:
    search = notify(rig)
    rig.core.on_connection_lost("reset")
    rig.ping()
    rig.connect()
    rig.core.on_leader_found(search, C)
    assert rig.core.is_steady


def test_client_that_reads_a_backup_stays(rig: CoreRig) -> None:
    start_move(rig)
    rig.core.may_move = False
    assert not isinstance(rig.step(), Connect)
    assert isinstance(notify(rig), Wait)
    assert rig.closes == 0
