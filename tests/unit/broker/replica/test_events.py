"""Tests for the event stream."""

from __future__ import annotations

import itertools

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, complete, fail, task, task_id
from tq import limits
from tq.broker.replica import events as events_module
from tq.model.enums import EventKind
from tq.protocol import messages as m


@pytest.fixture
def world() -> BrokerRig:
    return BrokerRig()


def subscribe(peer, id=None, after=None, only=None):
    rid = peer.ask(m.Subscribe, id, after, only)
    return rid, peer.reply(rid).complete


def rows(peer, rid):
    peer.rig.settle()
    frames = [push for push in peer.pushes if isinstance(push, m.Event) and push.subscription == rid]
    return [row for frame in frames for row in frame.events]


def kinds(peer, rid):
    return [EventKind(row[2]).name.lower() for row in rows(peer, rid)]


def life(world, number=1):
    worker = world.connect()
    session = worker.register(number)
    worker.submit(task(number))
    (grant,) = worker.claim(session, 1)
    worker.report(session, complete(grant))
    return grant


def test_events_cover_the_lifecycle_of_a_task(world):
    peer = world.connect()
    rid, is_complete = subscribe(peer)
    assert is_complete
    grant = life(world)
    assert kinds(peer, rid) == ["created", "started", "completed"] or "ready" in kinds(peer, rid)
    ids = [(row[0], row[1]) for row in rows(peer, rid)]
    assert ids == sorted(set(ids)), "(index, ordinal) rises and never repeats"
    row = rows(peer, rid)[-1]
    assert row[3] == task_id(1)
    assert row[5:8] == ["default", "work", grant[3]]


def test_subscription_to_one_task(world):
    peer = world.connect()
    rid, _ = subscribe(peer, task_id(2))
    life(world, 1)
    life(world, 2)
    assert {row[3] for row in rows(peer, rid)} == {task_id(2)}


@pytest.mark.parametrize(
    ("only", "taken"),
    [
        (["default", None, []], lambda row: True),
        (["mail", None, []], lambda row: False),
        ([None, "work", [EventKind.STARTED, EventKind.COMPLETED]], lambda row: row[2] in (3, 4)),
        ([None, "other", []], lambda row: False),
    ],
)
def test_filter_selects_events(world, only, taken):
    peer, other = world.connect(), world.connect()
    all_rid, _ = subscribe(peer)
    life(world, 1)
    everything = rows(peer, all_rid)
    rid, _ = subscribe(other, None, everything[0][:2], only)
    of_task, _ = subscribe(other, task_id(2), None, only)
    life(world, 2)
    wanted = [row for row in rows(peer, all_rid)[1:] if taken(row)]
    assert rows(other, rid) == wanted
    assert rows(other, of_task) == [row for row in wanted if row[3] == task_id(2)]


def test_every_subscriber_gets_every_event_once(world):
    peer, other = world.connect(), world.connect()
    rid, _ = subscribe(peer)
    other_rid, _ = subscribe(other)
    second, _ = subscribe(other)
    life(world)
    assert rows(peer, rid) == rows(other, other_rid) == rows(other, second) != []


def test_subscription_ends_with_its_connection(world):
    peer = world.connect()
    subscribe(peer)
    peer.close()
    world.settle()
    assert len(world.broker.replica.events) == 0
    life(world)


def test_resumed_subscriber_misses_nothing(world):
    peer = world.connect()
    rid, _ = subscribe(peer)
    life(world, 1)
    seen = rows(peer, rid)
    life(world, 2)
    everything = rows(peer, rid)
    for row in seen:
        again = world.connect()
        again_rid, is_complete = subscribe(again, after=[row[0], row[1]])
        assert is_complete
        assert rows(again, again_rid) == everything[everything.index(row) + 1 :]


def test_subscriber_from_a_node_that_was_ahead_gets_no_duplicates(world):
    """The other node had already applied the entries that arrive here only now."""
    peer = world.connect()
    rid, _ = subscribe(peer)
    life(world, 1)
    seen = rows(peer, rid)
    ahead = [seen[-1][0] + 2, 0]
    again = world.connect()
    again_rid = again.ask(m.Subscribe, None, ahead)
    life(world, 2)
    assert again.reply(again_rid).complete
    everything = rows(peer, rid)
    assert everything[-1][:2] > ahead
    assert rows(again, again_rid) == [row for row in everything if row[:2] > ahead] != everything[len(seen) :]


def test_replay_buffer_is_limited_and_reports_gaps(world, monkeypatch):
    monkeypatch.setattr(limits, "EVENTS_REPLAY_MAX", 20)
    peer = world.connect()
    rid, _ = subscribe(peer)
    for number in range(1, 15):
        life(world, number)
    everything = rows(peer, rid)
    first = world.connect()
    assert subscribe(first, after=[everything[0][0], everything[0][1]])[1] is False
    verdicts = []
    for row in everything:
        late = world.connect()
        late_rid, is_complete = subscribe(late, after=[row[0], row[1]])
        rest = everything[everything.index(row) + 1 :]
        verdicts.append(is_complete)
        if is_complete:
            assert rows(late, late_rid) == rest
        else:
            assert len(rows(late, late_rid)) < len(rest), "it said that something is missing, and nothing is"
    assert [key for key, _ in itertools.groupby(verdicts)] == [False, True]


def test_restart_reports_a_gap(world):
    peer = world.connect()
    rid, _ = subscribe(peer)
    life(world, 1)
    first = rows(peer, rid)[0]
    world.broker.replica.checkpoint()
    world.restart()
    peer = world.connect()
    assert subscribe(peer, after=[first[0], first[1]])[1] is False


def test_slow_subscriber_is_ended_with_a_final_message(world, monkeypatch):
    monkeypatch.setattr(events_module, "SUBSCRIBER_OUT_BYTES_MAX", 2_000)
    slow = world.connect(room=500)
    rid, _ = subscribe(slow)
    slow.reads = False
    fast = world.connect()
    fast_rid, _ = subscribe(fast)
    for number in range(1, 60):
        life(world, number)
    assert slow.connection.unsent_bytes < 10_000
    assert len(world.broker.replica.events) == 1
    slow.reads = True
    got = rows(slow, rid)
    frames = [push for push in slow.pushes if push.subscription == rid]
    assert [frame.last for frame in frames[-2:]] == [False, True]
    assert not any(frame.last for frame in frames[:-1])
    for _ in range(100):  # The missed events may themselves exceed the unread limit.
        if not frames[-1].last:
            break
        again, is_complete = subscribe(slow, after=[got[-1][0], got[-1][1]])
        assert is_complete
        more = rows(slow, again)
        assert more, "no progress"
        got += more
        frames = [push for push in slow.pushes if push.subscription == again]
        assert not any(frame.last for frame in frames[:-1]), "told more than once"
    assert got == rows(fast, fast_rid)


def test_large_errors_fit_into_frames(world):
    """A thousand attempts fail in one entry, each with the longest allowed error."""
    peer = world.connect()
    rid, _ = subscribe(peer)
    worker = world.connect()
    session = worker.register()
    worker.submit(*[task(number) for number in range(1_000)])
    grants = worker.claim(session, 1, 1_000)
    items = []
    for grant in grants:
        item = fail(grant)
        item[3][0] = ["E" * 5_000, "\u00e9" * 2_000, ""]
        items.append(item)
    for start in range(0, 1_000, 250):
        worker.report(session, *items[start : start + 250])
    assert kinds(peer, rid).count("failed") == 1_000


def test_snapshot_causes_a_reported_gap(world):
    peer, other = world.connect(), world.connect()
    rid, _ = subscribe(peer)
    life(world)
    had = rows(peer, rid)[-1]
    world.broker.replica.events.on_state_replaced(500)
    world.broker.flush()
    world.settle()
    assert [push.last for push in peer.pushes if isinstance(push, m.Event)][-1]
    _, is_complete = subscribe(peer, after=[had[0], had[1]])
    assert not is_complete
    is_complete = world.broker.replica.events.subscribe(other.connection, 1, None, [501, 0])
    assert is_complete, "who comes from a node that is ahead has missed nothing"


def test_single_task_subscribers_add_no_cost_to_other_events(world):
    """This models a website with an open page for each of its tasks."""
    costs = []
    peers = [world.connect() for _ in range(20)]
    client = world.connect()
    for count in (1, 49):
        for peer in peers:
            for number in range(count):
                subscribe(peer, task_id(10_000 + number))
        first = 1_000 * count
        costs.append(
            count_bytecodes(lambda first=first: client.submit(*[task(number) for number in range(first, first + 100)]))
        )
    assert costs[1] < costs[0] * 1.05


def test_shared_frames_are_encoded_once(world):
    costs, listeners = [], []
    client = world.connect()
    for number in (1, 2):
        listeners += [(peer := world.connect(), subscribe(peer)[0]) for _ in range(20)]
        for peer, _rid in listeners:
            peer.reads = False
        specs = [task(1_000 * number + n) for n in range(200)]
        costs.append(count_bytecodes(lambda specs=specs: client.submit(*specs)))
        for peer, _rid in listeners:
            peer.reads = True
        assert all(len(rows(peer, rid)) >= 200 for peer, rid in listeners)
    assert costs[1] < costs[0] * 1.2


def test_subscription_count_is_removed_with_its_connection(world):
    peer, other = world.connect(), world.connect()
    for id in (None, task_id(1), task_id(1)):
        subscribe(peer, id)
        rid, _ = subscribe(other, id)
    other.call(m.Unsubscribe, rid)
    other.call(m.Unsubscribe, rid)
    events = world.broker.replica.events
    assert (len(events), events.count(other.connection)) == (5, 2)
    peer.close()
    other.close()
    world.settle()
    assert not any([events._subscriptions, events._by_id, events._counts])


def test_shared_filter_is_evaluated_once(world, monkeypatch):
    """This models many users who view the same page."""
    looked = []
    rows_of = events_module.EventBatch.rows
    monkeypatch.setattr(events_module.EventBatch, "rows", lambda *asked: looked.append(1) or rows_of(*asked))
    peers = [world.connect() for _ in range(20)]
    rids = [subscribe(peer, None, None, ["default", None, []])[0] for peer in peers]
    peers[0].submit(task(1), task(2))
    assert len(looked) == 1
    assert all(len(rows(peer, rid)) == 2 for peer, rid in zip(peers, rids, strict=True))


def test_events_are_sent_in_chunks_and_in_order(world):
    """A new entry waits until the previous one has been sent."""
    work = []
    events = world.broker.replica.events
    events._run_job = work.append
    peer, late = world.connect(), world.connect()
    rid, _ = subscribe(peer)
    life(world, 1)
    late_rid, _ = subscribe(late)
    life(world, 2)
    assert rows(peer, rid) == []
    (telling,) = work
    for _ in telling:
        pass
    world.broker.flush()
    everything = rows(peer, rid)
    assert [row[:2] for row in everything] == sorted([row[:2] for row in everything])
    assert {row[3] for row in everything} == {task_id(1), task_id(2)}
    assert rows(late, late_rid) == [row for row in everything if row[3] == task_id(2)]


def test_subscriptions_end_if_sending_falls_behind(world, monkeypatch):
    monkeypatch.setattr(limits, "EVENTS_REPLAY_MAX", 10)
    world.broker.replica.events._run_job = lambda _telling: None
    peer = world.connect()
    rid, _ = subscribe(peer)
    for number in range(1, 10):
        life(world, number)
    assert [push.last for push in peer.pushes if isinstance(push, m.Event) and push.subscription == rid] == [True]


def test_resubscribing_after_falling_behind_gets_no_duplicates(world, monkeypatch):
    """The abandoned send job may continue with later entries."""
    monkeypatch.setattr(limits, "EVENTS_REPLAY_MAX", 10)
    monkeypatch.setattr(events_module, "CHUNK_COST", 1)
    work = []
    world.broker.replica.events._run_job = work.append
    peers = [world.connect() for _ in range(3)]
    for peer in peers:
        subscribe(peer)
    life(world, 1)
    next(work[0])
    for number in range(2, 10):
        life(world, number)
    rids = [subscribe(peer)[0] for peer in peers]
    life(world, 10)
    while work:  # In turns, as the broker does.
        work = [telling for telling in work if next(telling, work) is not work]
    world.broker.flush()
    heard = [rows(peer, rid) for peer, rid in zip(peers, rids, strict=True)]
    assert heard[0] == heard[1] == heard[2]
    assert {row[3] for row in heard[0]} == {task_id(10)}
    assert len({(row[0], row[1]) for row in heard[0]}) == len(heard[0])
