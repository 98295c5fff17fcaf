"""Tests for the event stream."""

import itertools

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, complete, fail, task, task_id
from tq import limits
from tq.broker.replica import events as events_module
from tq.model.enums import EventKind
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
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


def lifecycle(rig, number=1):
    worker = rig.connect()
    session = worker.register(number)
    worker.submit(task(number))
    (grant,) = worker.claim(session, 1)
    worker.report(session, complete(grant))
    return grant


def test_events_cover_the_lifecycle_of_a_task(rig):
    peer = rig.connect()
    rid, is_complete = subscribe(peer)
    assert is_complete
    grant = lifecycle(rig)
    assert kinds(peer, rid) == ["created", "started", "completed"] or "ready" in kinds(peer, rid)
    ids = [(row[0], row[1]) for row in rows(peer, rid)]
    assert ids == sorted(set(ids)), "(index, ordinal) rises and never repeats"
    row = rows(peer, rid)[-1]
    assert row[3] == task_id(1)
    assert row[5:8] == ["default", "work", grant[3]]


def test_subscription_to_one_task(rig):
    peer = rig.connect()
    rid, _ = subscribe(peer, task_id(2))
    lifecycle(rig, 1)
    lifecycle(rig, 2)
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
def test_filter_selects_events(rig, only, taken):
    peer, other = rig.connect(), rig.connect()
    all_rid, _ = subscribe(peer)
    lifecycle(rig, 1)
    everything = rows(peer, all_rid)
    rid, _ = subscribe(other, None, everything[0][:2], only)
    of_task, _ = subscribe(other, task_id(2), None, only)
    lifecycle(rig, 2)
    selected = [row for row in rows(peer, all_rid)[1:] if taken(row)]
    assert rows(other, rid) == selected
    assert rows(other, of_task) == [row for row in selected if row[3] == task_id(2)]


def test_every_subscriber_gets_every_event_once(rig):
    peer, other = rig.connect(), rig.connect()
    rid, _ = subscribe(peer)
    other_rid, _ = subscribe(other)
    second, _ = subscribe(other)
    lifecycle(rig)
    assert rows(peer, rid) == rows(other, other_rid) == rows(other, second) != []


def test_subscription_ends_with_its_connection(rig):
    peer = rig.connect()
    subscribe(peer)
    peer.close()
    rig.settle()
    assert len(rig.broker.replica.events) == 0
    lifecycle(rig)


def test_resumed_subscriber_misses_nothing(rig):
    peer = rig.connect()
    rid, _ = subscribe(peer)
    lifecycle(rig, 1)
    seen = rows(peer, rid)
    lifecycle(rig, 2)
    everything = rows(peer, rid)
    for row in seen:
        again = rig.connect()
        again_rid, is_complete = subscribe(again, after=[row[0], row[1]])
        assert is_complete
        assert rows(again, again_rid) == everything[everything.index(row) + 1 :]


def test_subscriber_from_a_node_that_was_ahead_gets_no_duplicates(rig):
    """The other node had already applied the entries that arrive here only now."""
    peer = rig.connect()
    rid, _ = subscribe(peer)
    lifecycle(rig, 1)
    seen = rows(peer, rid)
    ahead = [seen[-1][0] + 2, 0]
    again = rig.connect()
    again_rid = again.ask(m.Subscribe, None, ahead)
    lifecycle(rig, 2)
    assert again.reply(again_rid).complete
    everything = rows(peer, rid)
    assert everything[-1][:2] > ahead
    assert rows(again, again_rid) == [row for row in everything if row[:2] > ahead] != everything[len(seen) :]


def test_replay_buffer_is_limited_and_reports_gaps(rig, monkeypatch):
    monkeypatch.setattr(limits, "EVENTS_REPLAY_MAX", 20)
    peer = rig.connect()
    rid, _ = subscribe(peer)
    for number in range(1, 15):
        lifecycle(rig, number)
    everything = rows(peer, rid)
    first = rig.connect()
    assert subscribe(first, after=[everything[0][0], everything[0][1]])[1] is False
    verdicts = []
    for row in everything:
        late = rig.connect()
        late_rid, is_complete = subscribe(late, after=[row[0], row[1]])
        rest = everything[everything.index(row) + 1 :]
        verdicts.append(is_complete)
        if is_complete:
            assert rows(late, late_rid) == rest
        else:
            assert len(rows(late, late_rid)) < len(rest), "a gap was reported although there is none"
    assert [key for key, _ in itertools.groupby(verdicts)] == [False, True]


def test_restart_reports_a_gap(rig):
    peer = rig.connect()
    rid, _ = subscribe(peer)
    lifecycle(rig, 1)
    first = rows(peer, rid)[0]
    rig.broker.replica.checkpoint()
    rig.restart()
    peer = rig.connect()
    assert subscribe(peer, after=[first[0], first[1]])[1] is False


def test_slow_subscriber_is_ended_with_a_final_message(rig, monkeypatch):
    monkeypatch.setattr(events_module, "SUBSCRIBER_OUT_BYTES_MAX", 2_000)
    slow = rig.connect(room=500)
    rid, _ = subscribe(slow)
    slow.is_reading = False
    fast = rig.connect()
    fast_rid, _ = subscribe(fast)
    for number in range(1, 60):
        lifecycle(rig, number)
    assert slow.connection.unsent_bytes < 10_000
    assert len(rig.broker.replica.events) == 1
    slow.is_reading = True
    obtained = rows(slow, rid)
    frames = [push for push in slow.pushes if push.subscription == rid]
    assert [frame.last for frame in frames[-2:]] == [False, True]
    assert not any(frame.last for frame in frames[:-1])
    for _ in range(100):  # The missed events may themselves exceed the unread limit.
        if not frames[-1].last:
            break
        again, is_complete = subscribe(slow, after=[obtained[-1][0], obtained[-1][1]])
        assert is_complete
        more = rows(slow, again)
        assert more, "no progress"
        obtained += more
        frames = [push for push in slow.pushes if push.subscription == again]
        assert not any(frame.last for frame in frames[:-1]), "the final message was sent more than once"
    assert obtained == rows(fast, fast_rid)


def test_large_errors_fit_into_frames(rig):
    """A thousand attempts fail in one entry, each with the longest allowed error."""
    peer = rig.connect()
    rid, _ = subscribe(peer)
    worker = rig.connect()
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


def test_snapshot_causes_a_reported_gap(rig):
    peer, other = rig.connect(), rig.connect()
    rid, _ = subscribe(peer)
    lifecycle(rig)
    had = rows(peer, rid)[-1]
    rig.broker.replica.events.on_state_replaced(500)
    rig.broker.flush()
    rig.settle()
    assert [push.last for push in peer.pushes if isinstance(push, m.Event)][-1]
    _, is_complete = subscribe(peer, after=[had[0], had[1]])
    assert not is_complete
    is_complete = rig.broker.replica.events.subscribe(other.connection, 1, None, [501, 0])
    assert is_complete, "a subscriber from a node that is ahead has no gap"


def test_single_task_subscribers_add_no_cost_to_other_events(rig):
    """This models a website with an open page for each of its tasks."""
    costs = []
    peers = [rig.connect() for _ in range(20)]
    client = rig.connect()
    for count in (1, 49):
        for peer in peers:
            for number in range(count):
                subscribe(peer, task_id(10_000 + number))
        first = 1_000 * count
        costs.append(
            count_bytecodes(lambda first=first: client.submit(*[task(number) for number in range(first, first + 100)]))
        )
    assert costs[1] < costs[0] * 1.05


def test_shared_frames_are_encoded_once(rig):
    costs, listeners = [], []
    client = rig.connect()
    for number in (1, 2):
        listeners += [(peer := rig.connect(), subscribe(peer)[0]) for _ in range(20)]
        for peer, _rid in listeners:
            peer.is_reading = False
        specs = [task(1_000 * number + n) for n in range(200)]
        costs.append(count_bytecodes(lambda specs=specs: client.submit(*specs)))
        for peer, _rid in listeners:
            peer.is_reading = True
        assert all(len(rows(peer, rid)) >= 200 for peer, rid in listeners)
    assert costs[1] < costs[0] * 1.2


def test_subscription_count_is_removed_with_its_connection(rig):
    peer, other = rig.connect(), rig.connect()
    for id in (None, task_id(1), task_id(1)):
        subscribe(peer, id)
        rid, _ = subscribe(other, id)
    other.call(m.Unsubscribe, rid)
    other.call(m.Unsubscribe, rid)
    events = rig.broker.replica.events
    assert (len(events), events.count(other.connection)) == (5, 2)
    peer.close()
    other.close()
    rig.settle()
    assert not any([events._subscriptions, events._by_task_id, events._count_by_client])


def test_shared_filter_is_evaluated_once(rig, monkeypatch):
    """This models many users who view the same page."""
    lookups = []
    rows_of = events_module.EntryEvents.rows
    monkeypatch.setattr(events_module.EntryEvents, "rows", lambda *requests: lookups.append(1) or rows_of(*requests))
    peers = [rig.connect() for _ in range(20)]
    rids = [subscribe(peer, None, None, ["default", None, []])[0] for peer in peers]
    peers[0].submit(task(1), task(2))
    assert len(lookups) == 1
    assert all(len(rows(peer, rid)) == 2 for peer, rid in zip(peers, rids, strict=True))


def test_events_are_sent_in_chunks_and_in_order(rig):
    """A new entry waits until the previous one has been sent."""
    work = []
    events = rig.broker.replica.events
    events._run_job = work.append
    peer, late = rig.connect(), rig.connect()
    rid, _ = subscribe(peer)
    lifecycle(rig, 1)
    late_rid, _ = subscribe(late)
    lifecycle(rig, 2)
    assert rows(peer, rid) == []
    (delivery,) = work
    for _ in delivery:
        pass
    rig.broker.flush()
    everything = rows(peer, rid)
    assert [row[:2] for row in everything] == sorted([row[:2] for row in everything])
    assert {row[3] for row in everything} == {task_id(1), task_id(2)}
    assert rows(late, late_rid) == [row for row in everything if row[3] == task_id(2)]


def test_subscriptions_end_if_sending_falls_behind(rig, monkeypatch):
    monkeypatch.setattr(limits, "EVENTS_REPLAY_MAX", 10)
    rig.broker.replica.events._run_job = lambda _delivery: None
    peer = rig.connect()
    rid, _ = subscribe(peer)
    for number in range(1, 10):
        lifecycle(rig, number)
    assert [push.last for push in peer.pushes if isinstance(push, m.Event) and push.subscription == rid] == [True]


def test_resubscribing_after_falling_behind_gets_no_duplicates(rig, monkeypatch):
    """The abandoned send job may continue with later entries."""
    monkeypatch.setattr(limits, "EVENTS_REPLAY_MAX", 10)
    monkeypatch.setattr(events_module, "CHUNK_COST", 1)
    work = []
    rig.broker.replica.events._run_job = work.append
    peers = [rig.connect() for _ in range(3)]
    for peer in peers:
        subscribe(peer)
    lifecycle(rig, 1)
    next(work[0])
    for number in range(2, 10):
        lifecycle(rig, number)
    rids = [subscribe(peer)[0] for peer in peers]
    lifecycle(rig, 10)
    while work:  # In turns, as the broker does.
        work = [delivery for delivery in work if next(delivery, work) is not work]
    rig.broker.flush()
    received = [rows(peer, rid) for peer, rid in zip(peers, rids, strict=True)]
    assert received[0] == received[1] == received[2]
    assert {row[3] for row in received[0]} == {task_id(10)}
    assert len({(row[0], row[1]) for row in received[0]}) == len(received[0])
