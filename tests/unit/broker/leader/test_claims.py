"""Tests for proposing, parking and waking claims."""

from __future__ import annotations

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, complete, id_of, release, task, task_id
from tq import limits
from tq.broker.leader.services import incremental
from tq.errors import Backpressure, InvalidRequest, NotLeader, SessionLost
from tq.model.enums import UNSTARTED, Feature
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.protocol import messages as m
from tq.sim.random import SeededRandom


@pytest.fixture
def world() -> BrokerRig:
    return BrokerRig()


def crowd(world, count, n=1, wait_ms=20_000, types=("work",), queues=("default",), first=101):
    """Return workers with one parked claim each, as ``(peer, session, rid)``."""
    members = []
    for number in range(first, first + count):
        peer = world.connect()
        session = peer.register(number, types, queues)
        members.append((peer, session, peer.send_claim(session, 1, n, wait_ms)))
        world.settle()
    return members


def fed(members):
    return [number for number, (peer, _, rid) in enumerate(members) if peer.has_reply(rid)]


def test_ready_task_is_granted_immediately(world):
    peer = world.connect()
    peer.submit(task(1), task(2), task(3))
    grants = peer.claim(peer.register(), 1, n=2, wait_ms=20_000)
    assert [id_of(grant) for grant in grants] == [task_id(1), task_id(2)]
    _spec, attempt, crashes, fence, lease_ms, timeout_ms, deadline_ms = grants[0]
    assert (attempt, crashes, lease_ms, timeout_ms, deadline_ms) == (1, 0, 3_000, None, None)
    assert grants[1][3] == fence + 1


def test_claim_without_a_wait_gets_an_immediate_empty_reply(world):
    peer = world.connect()
    assert peer.claim(peer.register(), 1) == []
    assert len(world.broker.leadership.claims) == 0


def test_empty_reply_includes_the_index(world):
    """Clients track the highest index that they have seen, so every reply needs one."""
    peer = world.connect()
    session = peer.register()
    index = peer.submit(task(1, queue="elsewhere")).index
    assert peer.reply(peer.send_claim(session, 1)).index == index
    waiting = peer.send_claim(session, 2, 1, 500)
    world.advance_ms(600)
    assert peer.reply(waiting).index >= index
    replaced = peer.send_claim(session, 3, 1, 500)
    peer.send_claim(session, 4, 1, 500)
    assert peer.reply(replaced).index >= index


def test_parked_claim_joins_the_entry_of_a_submission(world):
    """Both share one entry and one sync."""
    ((peer, _, rid),) = crowd(world, 1, n=5)
    client = world.connect()
    first, second = (client.ask(m.SubmitTask, [task(number)]) for number in (1, 2))
    index = client.reply(first).index
    assert client.reply(second).index == index
    claimed = peer.reply(rid)
    assert claimed.index == index
    assert [id_of(grant) for grant in claimed.grants] == [task_id(1), task_id(2)]  # It arrived after both.


def test_unsuccessful_joined_claims_return_to_the_front(world):
    client = world.connect()
    worker = world.connect()
    client.submit(task(1))
    held = worker.register(99)
    assert len(worker.claim(held, 1)) == 1
    members = crowd(world, 3)
    client.submit(task(1))  # A duplicate, so no task becomes ready.
    world.settle()
    assert fed(members) == []
    assert len(world.broker.leadership.claims) == 3
    client.submit(task(2))
    world.settle()
    assert fed(members) == [0]


def test_other_tasks_of_a_batch_wake_claims_when_ready(world):
    work, other = crowd(world, 1), crowd(world, 1, types=("other",), first=201)
    world.connect().submit(task(1), task(2, type="other"))
    world.settle()
    assert (fed(work), fed(other)) == ([0], [0])
    later = crowd(world, 2, first=301)
    world.connect().submit(task(3, delay_ms=500), task(4))
    world.settle()
    assert fed(later) == [0]
    world.advance_ms(600)
    assert fed(later) == [0, 1]


def test_joined_claims_are_limited_by_tasks_and_skip_paused_queues(world):
    members = crowd(world, 4, n=2)
    commands = world.broker.leadership.proposer.statistics().commands
    world.connect().submit(task(1), task(2), task(3))
    world.settle()
    assert fed(members) == [0, 1]
    assert world.broker.leadership.proposer.statistics().commands == commands + 3
    client = world.connect()
    client.call(m.SetQueue, bytes(15) + b"p", "default", {"paused": True}, "me")
    commands = world.broker.leadership.proposer.statistics().commands
    client.submit(task(4))
    world.settle()
    assert fed(members) == [0, 1]
    assert world.broker.leadership.proposer.statistics().commands == commands + 1


def test_parked_claim_costs_no_entries_or_polling(world):
    members = crowd(world, 3)
    index = world.node.last_index
    world.advance_ms(2_000)
    assert world.node.last_index == index
    assert fed(members) == []
    assert len(world.broker.leadership.claims) == 3


def test_ready_task_wakes_the_oldest_claim(world):
    members = crowd(world, 3)
    submitter = world.connect()
    submitter.submit(task(1))
    assert fed(members) == [0]
    submitter.submit(task(2))
    assert fed(members) == [0, 1]
    assert len(world.broker.leadership.claims) == 1


def test_batch_wakes_exactly_enough_claims(world):
    members = crowd(world, 5, n=2)
    before = world.broker.leadership.proposer.statistics().commands
    world.connect().submit(*[task(number) for number in range(5)])
    assert fed(members) == [0, 1, 2]
    counts = [len(peer.answers[rid].grants) for peer, _, rid in members[:3]]
    assert counts == [2, 2, 1]
    assert world.broker.leadership.proposer.statistics().commands == before + 1 + 3, "one submit, three claims"


def test_only_claims_for_the_queue_and_type_are_woken(world):
    other_type = crowd(world, 1, types=("other",))
    other_queue = [(peer := world.connect(), peer.register(8, queues=("elsewhere",)), 0)]
    rid = other_queue[0][0].send_claim(other_queue[0][1], 1, 1, 20_000)
    right = world.connect()
    right_rid = right.send_claim(right.register(9), 1, 1, 20_000)
    world.settle()
    world.connect().submit(task(1))
    assert fed(other_type) == []
    assert not other_queue[0][0].has_reply(rid)
    assert right.has_reply(right_rid)


@pytest.mark.parametrize("more", [(), tuple(f"t{number}" for number in range(20))], ids=["few types", "many types"])
def test_task_with_inputs_wakes_the_first_capable_worker(world, more):
    other = world.connect()
    other.submit(task(1, queue="elsewhere"))
    session = other.register(1, queues=("elsewhere",))
    (grant,) = other.claim(session, 1)
    other.report(session, complete(grant))
    old = crowd(world, 2, types=("work", *more))
    new = crowd(world, 2, types=("work", *more, Feature.INPUTS), first=201)
    taking = Spec(task_id(2), "work", b"", depends_on=((task_id(1), ON_DONE),), inputs=((task_id(1), ""),))
    index = other.submit(encode(taking)).index
    world.settle()
    assert (fed(old), fed(new)) == ([], [0])
    assert world.broker.replica.applier.applied_index <= index + 1, "nobody is asked in vain"
    (grant,) = new[0][0].reply(new[0][2]).grants
    names, ((_number, parent, state, *_rest),), cursor = grant[8]
    assert (names, parent, state, cursor) == ([""], task_id(1), "completed", None)


def test_claim_times_out_with_an_empty_reply(world):
    ((peer, _, rid),) = crowd(world, 1, wait_ms=1_000)
    world.advance_ms(900)
    assert not peer.has_reply(rid)
    world.advance_ms(150)
    assert peer.reply(rid).grants == []
    assert len(world.broker.leadership.claims) == 0


def test_parked_claim_ends_with_its_connection(world):
    members = crowd(world, 2)
    members[0][0].close()
    world.settle()
    assert len(world.broker.leadership.claims) == 1
    world.connect().submit(task(1))
    assert fed(members[1:]) == [0], "the task is not spent on a waiter that is gone"


def test_connection_reset_releases_a_claim_in_flight(world):
    """The grant is released immediately, without an attempt or a crash, and the next claim gets it."""
    members = crowd(world, 2)
    first = members[0][0]
    first.socket.is_broken = True  # The broker has not noticed yet.
    world.peers.remove(first)
    world.connect().submit(task(1))
    assert fed(members[1:]) == [0]
    (grant,) = members[1][0].answers[members[1][2]].grants
    assert (grant[1], grant[2]) == (1, 0)
    history = world.connect().get(task_id(1))
    assert (history["attempt"], history["crashes"]) == (1, 0)


def test_second_claim_of_a_session_replaces_the_first(world):
    peer = world.connect()
    session = peer.register()
    first = peer.send_claim(session, 1, 1, 20_000)
    other = world.connect()
    second = other.send_claim(session, 2, 1, 20_000)
    assert peer.reply(first).grants == []
    assert not other.has_reply(second)
    assert len(world.broker.leadership.claims) == 1
    peer.submit(task(1))
    assert len(other.reply(second).grants) == 1


def test_repeated_seq_returns_the_tasks_still_held(world):
    peer = world.connect()
    session = peer.register()
    peer.submit(task(1), task(2))
    grants = peer.claim(session, 1, n=2)
    peer.report(session, complete(grants[0]))
    again = world.connect()
    assert again.claim(session, 1, n=2, wait_ms=20_000) == [grants[1]]


def test_repeated_seq_after_a_lost_reply_is_not_parked(world):
    """The reply was written but never read, so the repeated claim gets the grant."""
    peer = world.connect()
    session = peer.register()
    peer.submit(task(1))
    peer.reads = False
    rid = peer.send_claim(session, 1, 1, 20_000)
    world.settle()
    assert rid not in peer.answers
    peer.vanish()
    again = world.connect()
    (grant,) = again.claim(session, 1, 1, 20_000)
    assert id_of(grant) == task_id(1)
    assert again.get(task_id(1))["attempt"] == 1


def test_unknown_session_is_rejected(world):
    peer = world.connect()
    with pytest.raises(SessionLost):
        peer.claim(b"nobody".ljust(16), 1)


def test_session_end_fails_its_parked_claim(world):
    ((peer, session, rid),) = crowd(world, 1)
    world.connect().call(m.DeregisterWorker, session)
    with pytest.raises(SessionLost):
        peer.reply(rid)
    assert len(world.broker.leadership.claims) == 0


@pytest.mark.parametrize(("n", "wait_ms"), [(1_001, 0), (1, 30_001), (0, 0)])
def test_out_of_range_arguments_get_typed_errors(world, n, wait_ms):
    peer = world.connect()
    session = peer.register()
    with pytest.raises(InvalidRequest):
        peer.call(m.ClaimTask, session, 1, [], n, wait_ms)


def test_duplicate_queue_name_is_tolerated(world):
    peer = world.connect()
    session = peer.register()
    rid = peer.send_claim(session, 1, 1, 20_000, queues=("default", "default"))
    world.settle()
    assert len(world.broker.leadership.claims) == 1
    peer.submit(task(1))
    assert len(peer.reply(rid).grants) == 1
    twice = peer.register(2, queues=("default", "default"))
    rid = peer.send_claim(twice, 1, 1, 100)
    world.advance_ms(200)
    assert peer.reply(rid).grants == []


def test_claim_on_several_queues_is_woken_once(world):
    peer = world.connect()
    session = peer.register(1, queues=("a", "b"))
    rid = peer.send_claim(session, 1, 10, 20_000)
    world.settle()
    submitter = world.connect()
    submitter.submit(task(1, queue="b"), task(2, queue="a"), task(3, queue="a", priority=250))
    assert [id_of(grant) for grant in peer.reply(rid).grants] == [task_id(3), task_id(2), task_id(1)]


def test_backpressure_is_sent_to_the_woken_claim(monkeypatch):
    """A task becomes ready while the proposer is full. The parked claim gets an error, and the node keeps running."""
    world = BrokerRig(has_late_sync=True)
    peer = world.connect()
    register = peer.ask(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
    world.settle()
    world.finish_sync()
    peer.reply(register)
    rid = peer.send_claim(b"s" * 16, 1, 1, 20_000)
    world.settle()
    assert len(world.broker.leadership.claims) == 1
    monkeypatch.setattr(limits, "PROPOSER_QUEUE_COMMANDS_MAX", 2)
    submits = [peer.ask(m.SubmitTask, [task(1)])]
    world.settle()  # In flight, because the sync has not finished.
    submits += [peer.ask(m.SubmitTask, [task(number)]) for number in (2, 3, 4)]
    world.settle()
    for _ in range(4):
        world.finish_sync()
    with pytest.raises(Backpressure) as told:
        peer.reply(rid)
    assert told.value.retry_after
    assert [type(peer.answers[rid]) for rid in submits] == [m.SubmitReply] * 3 + [m.ErrorReply]
    assert len(world.broker.leadership.claims) == 0


def test_task_left_by_a_lost_session_wakes_the_next_claim(world):
    """The woken claim's session closes in the same entry. The task must not wait for another event."""
    members = crowd(world, 2)
    submitter = world.connect()
    closer = world.connect()
    # Both reach the proposer in one pass, so the close precedes the claim that the submission wakes.
    submitter.ask(m.SubmitTask, [task(1)])
    for _ in range(3):
        world._serve(submitter)
    world.broker.before_turn()
    closer.ask(m.DeregisterWorker, members[0][1])
    world._serve(closer)
    world.settle()
    assert fed(members[1:]) == [0]


def test_task_left_by_a_full_session_wakes_the_next_claim(world):
    peer = world.connect()
    session = peer.register(1)
    for start in (0, 500):
        peer.submit(*[task(number, type="work") for number in range(start, start + 500)])
    assert len(peer.claim(session, 1, n=999)) == 999
    assert len(peer.claim(session, 2, n=1)) == 1
    full = peer.send_claim(session, 3, 5, 20_000)
    world.settle()
    other = world.connect()
    waiting = other.send_claim(other.register(2), 1, 1, 20_000)
    world.settle()
    assert len(world.broker.leadership.claims) == 2
    world.connect().submit(task(5_000))
    assert peer.reply(full).grants == []
    assert len(other.reply(waiting).grants) == 1


def test_task_left_for_a_higher_priority_one_wakes_the_next_claim(world):
    """The woken claim takes a task from another queue, while a parked claim could take the original one."""
    peer = world.connect()
    both = peer.register(1, types=("work", "toil"), queues=("a", "b"))
    rid = peer.send_claim(both, 1, 1, 20_000)
    toiler = world.connect()
    toil_rid = toiler.send_claim(toiler.register(2, types=("toil",), queues=("b",)), 1, 1, 20_000)
    worker = world.connect()
    work_rid = worker.send_claim(worker.register(3, types=("work",), queues=("a",)), 1, 1, 20_000)
    world.settle()
    world.connect().submit(task(1, queue="a"), task(2, "toil", queue="b", priority=250))
    assert [id_of(grant) for grant in peer.reply(rid).grants] == [task_id(2)]
    assert [id_of(grant) for grant in worker.reply(work_rid).grants] == [task_id(1)]
    assert not toiler.has_reply(toil_rid)


def test_beaten_claim_keeps_its_deadline(world):
    members = crowd(world, 1, wait_ms=2_000)
    world.advance_ms(1_500)
    # The task is taken within one entry, because another claim is already queued for it.
    rival = world.connect()
    session = rival.register(7)
    submitter = world.connect()
    submitter.submit(task(1, queue="side"))
    submitter.ask(m.SubmitTask, [task(2)])
    rival_rid = rival.send_claim(session, 1, 1, 0, queues=("default",))
    world.settle()
    world.advance_ms(600)
    peer, _, rid = members[0]
    answered = [r for p, r in ((peer, rid), (rival, rival_rid)) if p.has_reply(r)]
    assert len(answered) == 2, "both are answered once the first one's time is over"
    total = len(peer.answers[rid].grants) + len(rival.answers[rival_rid].grants)
    assert total == 1


def test_released_tasks_wake_claims(world):
    peer = world.connect()
    session = peer.register()
    peer.submit(task(1))
    (grant,) = peer.claim(session, 1)
    members = crowd(world, 1)
    peer2 = world.connect()
    session2 = peer2.register(5)
    rid = peer2.send_claim(session2, 1, 1, 20_000)
    world.settle()
    assert peer.report(session, release(grant)) == [0]
    assert fed(members) + ([9] if peer2.has_reply(rid) else []) == [0]


def test_lost_leadership_fails_all_parked_claims(world):
    members = crowd(world, 3)
    world.broker.on_role(False)
    world.settle()
    for peer, _session, rid in members:
        with pytest.raises(NotLeader):
            peer.reply(rid)
    assert len(world.broker.leadership.claims) == 0


def test_unreleasable_grant_expires(monkeypatch):
    """The worker has disconnected and the proposer is full, so the lease has to expire."""
    world, peer = late_world(b"a" * 16)
    gone = world.connect()
    gone.send_claim(b"a" * 16, 1, 1, 0)
    world.settle()
    gone.vanish()
    world.settle()
    monkeypatch.setattr(limits, "PROPOSER_QUEUE_COMMANDS_MAX", 1)
    other = peer.ask(m.SubmitTask, [task(2)])
    world.settle()
    world.finish_sync()
    world.finish_sync()
    assert peer.reply(other).items == [0]
    assert peer.state(task_id(1)) == "running"
    monkeypatch.undo()
    for _ in range(100):
        world.advance_ms(50)
        world.finish_sync()
    found = peer.get(task_id(1))
    assert (found["state"], found["crashes"]) == ("pending", 1)


def test_shutdown_replies_to_all_parked_claims(world):
    members = crowd(world, 4)
    world.stop()
    assert [peer.answers[rid].grants for peer, _, rid in members] == [[]] * 4


def late_world(*sessions: bytes):
    """Return a broker whose syncs finish on demand, so that claims can be in flight together."""
    world = BrokerRig(has_late_sync=True)
    peer = world.connect()
    for session in sessions:
        rid = peer.ask(m.RegisterWorker, session, "w", ["work"], ["default"])
        world.settle()
        world.finish_sync()
        peer.reply(rid)
    rid = peer.ask(m.SubmitTask, [task(1)])
    world.settle()
    world.finish_sync()
    peer.reply(rid)
    return world, peer


def test_worker_that_reconnects_before_its_grant_keeps_it():
    """The first connection broke with the claim in flight. The repeated claim gets a valid grant."""
    world, peer = late_world(b"a" * 16)
    broken = world.connect()
    broken.send_claim(b"a" * 16, 1, 1, 0)
    world.settle()
    broken.vanish()
    world.settle()
    rid = peer.send_claim(b"a" * 16, 1, 1, 0)
    world.settle()
    for _ in range(4):
        world.finish_sync()
    (grant,) = peer.answers[rid].grants
    report = peer.ask(m.TaskResult, b"a" * 16, [complete(grant)])
    world.settle()
    world.finish_sync()
    assert peer.answers[report].items == [0]


def test_grant_that_is_not_claimed_again_is_released():
    world, peer = late_world(b"a" * 16)
    broken = world.connect()
    broken.send_claim(b"a" * 16, 1, 1, 0)
    world.settle()
    broken.vanish()
    peer.send_claim(b"a" * 16, 2, 1, 0)
    world.settle()
    for _ in range(4):
        world.finish_sync()
    rid = peer.send_claim(b"a" * 16, 3, 1, 0)
    world.settle()
    world.finish_sync()
    (grant,) = peer.answers[rid].grants
    assert (grant[1], grant[2]) == (1, 0), "no attempt, no crash"


def test_beaten_claim_without_a_wait_replies_immediately():
    world, peer = late_world(b"a" * 16, b"b" * 16)
    first = peer.send_claim(b"a" * 16, 1, 1, 0)
    second = peer.send_claim(b"b" * 16, 1, 1, 0)
    world.settle()
    world.finish_sync()
    world.finish_sync()
    assert len(peer.answers[first].grants) == 1
    assert peer.answers[second].grants == []
    assert len(world.broker.leadership.claims) == 0


def test_beaten_claim_yields_to_a_later_claim_of_its_session():
    world, peer = late_world(b"a" * 16, b"b" * 16)
    rival = peer.send_claim(b"b" * 16, 1, 1, 0)
    world.settle()
    first = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    world.settle()
    world.finish_sync()  # The rival has the task, but the first claim is already proposed.
    second = peer.send_claim(b"a" * 16, 2, 1, 20_000)
    world.settle()
    assert len(world.broker.leadership.claims) == 1
    world.finish_sync()
    assert len(peer.answers[rival].grants) == 1
    assert peer.answers[first].grants == []
    assert second not in peer.answers
    peer.ask(m.SubmitTask, [task(2)])
    world.settle()
    for _ in range(3):
        world.finish_sync()
    assert len(peer.answers[second].grants) == 1


def test_shutdown_replies_to_a_claim_in_flight(world):
    """The claim gets no task. If it were parked, it would never get a response."""
    late = BrokerRig(has_late_sync=True)
    peer = late.connect()
    rid = peer.ask(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
    late.settle()
    late.finish_sync()
    peer.reply(rid)
    rid = peer.ask(m.SubmitTask, [task(1)])
    late.settle()
    late.finish_sync()
    peer.reply(rid)
    first = peer.send_claim(b"s" * 16, 1, 1, 20_000)
    second = peer.send_claim(b"s" * 16, 2, 1, 20_000)
    late.settle()
    late.stop()
    for _ in range(3):
        late.finish_sync()
    assert len(peer.answers[first].grants) == 1
    assert peer.answers[second].grants == []
    assert late.broker.is_idle


# ---- paused queues --------------------------------------------------------------------------------------


def set_queue(world, queue="default", **changes):
    operation = world.random.bytes(16)
    return world.connect().call(m.SetQueue, operation, queue, changes, "ana").settings


def test_paused_queue_wakes_no_claim_and_costs_no_entries(world):
    set_queue(world, paused=True)
    members = crowd(world, 2)
    world.connect().submit(task(1), task(2))
    before = world.broker.leadership.proposer.statistics().commands
    world.advance_ms(2_000)
    assert fed(members) == []
    assert len(world.broker.leadership.claims) == 2
    assert world.broker.leadership.proposer.statistics().commands == before


def test_resuming_wakes_exactly_enough_claims(world):
    set_queue(world, paused=True)
    members = crowd(world, 5, n=2)
    world.connect().submit(*[task(number) for number in range(5)])
    before = world.broker.leadership.proposer.statistics().commands
    assert set_queue(world, paused=False)["paused"] is None
    assert fed(members) == [0, 1, 2]
    assert world.broker.leadership.proposer.statistics().commands == before + 1 + 3, "one resume, three claims"


def test_claim_on_two_queues_waits_for_the_unpaused_one(world):
    set_queue(world, "mail", paused=True)
    ((peer, session, rid),) = crowd(world, 1, n=5, queues=("mail", "default"))
    world.connect().submit(task(1, queue="mail"))
    assert not peer.has_reply(rid)
    world.connect().submit(task(2))
    (grant,) = peer.reply(rid).grants
    assert id_of(grant) == task_id(2)
    peer.report(session, complete(grant))
    assert peer.claim(session, 2, 5) == []
    set_queue(world, "mail", paused=False)
    assert [id_of(grant) for grant in peer.claim(session, 3, 5)] == [task_id(1)]


def test_paused_tasks_wake_no_claim_on_recheck(world):
    set_queue(world, "mail", paused=True)
    world.connect().submit(task(1, queue="mail"))
    members = crowd(world, 2, queues=("mail", "default"))
    before = world.broker.leadership.proposer.statistics().commands
    world.connect().submit(task(2))
    assert fed(members) == [0]
    assert world.broker.leadership.proposer.statistics().commands == before + 2, "one submit, one claim"


def test_earlier_pause_leaves_the_claim_parked(world):
    """The claim was proposed for a ready task, but the pause precedes it in the log."""
    submitter, peer = world.connect(), world.connect()
    session = peer.register()
    submitter.submit(task(1))
    paused = submitter.ask(m.SetQueue, b"p" * 16, "default", {"paused": True}, "ana")
    rid = peer.send_claim(session, 1, 1, 20_000)
    assert submitter.has_reply(paused)
    assert not peer.has_reply(rid)
    set_queue(world, paused=False)
    assert [id_of(grant) for grant in peer.reply(rid).grants] == [task_id(1)]


# ---- numbers ------------------------------------------------------------------------------------------


def granted_twice(world):
    """Set up a session whose last grant has sequence number 2, with one more task ready."""
    peer = world.connect()
    peer.submit(task(1), task(2), task(3))
    session = peer.register()
    peer.claim(session, 1)
    return peer, session, peer.claim(session, 2)[0]


def test_old_seq_is_rejected_immediately(world):
    peer, session, _grant = granted_twice(world)
    before = world.broker.leadership.proposer.statistics().commands
    error = peer.error(peer.send_claim(session, 1, 1, 20_000))
    assert isinstance(error, InvalidRequest)
    assert error.detail["field"] == "seq"
    assert "2" in error.message
    assert world.broker.leadership.proposer.statistics().commands == before


def test_repeated_seq_returns_the_rest_of_its_grant(world):
    peer, session, grant = granted_twice(world)
    assert peer.claim(session, 2, 1, 20_000) == [grant]


def test_exhausted_seq_waits_without_log_entries(world):
    """A worker that never increments the number would otherwise cause hundreds of entries per second."""
    peer, session, grant = granted_twice(world)
    peer.report(session, complete(grant))
    before = world.broker.leadership.proposer.statistics().commands
    rid = peer.send_claim(session, 2, 1, 20_000)
    peer.submit(task(4))
    assert not peer.has_reply(rid)
    world.advance_ms(300)
    assert peer.reply(rid).grants == []
    assert world.broker.leadership.proposer.statistics().commands == before + 1, "one submit"
    assert [id_of(grant) for grant in peer.claim(session, 3)] == [task_id(3)]


# ---- given up ----------------------------------------------------------------------------------------


def give_up(peer, rid, session, seq):
    return peer.ask(m.GiveUp, rid, [session, seq])


def untouched(peer, number=1):
    """Return whether the task is pending as if it had never been granted."""
    found = peer.get(task_id(number))
    return (found["state"], found["attempt"], found["crashes"]) == ("pending", 0, 0)


def test_abandoned_parked_claim_gets_no_tasks(world):
    (_, _, _), (peer, session, rid) = crowd(world, 2)
    peer.reply(give_up(peer, rid, session, 1))
    assert peer.reply(rid).grants == []
    assert len(world.broker.leadership.claims) == 1
    peer.submit(task(1), task(2))
    assert peer.state(task_id(1)) == "running", "the other worker has it"
    assert untouched(peer, 2)


def test_claim_abandoned_in_flight_releases_its_grant():
    world, peer = late_world(b"a" * 16)
    rid = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    world.settle()
    assert rid not in peer.answers
    give_up(peer, rid, b"a" * 16, 1)
    world.settle()
    assert peer.answers[rid].grants == []
    for _ in range(4):
        world.finish_sync()
    assert untouched(peer)
    assert world.broker.statistics.counters.leases_expired == 0


def test_claim_abandoned_in_flight_and_repeated_keeps_its_grant():
    """Both have the same number, so the grant belongs to the second one."""
    world, peer = late_world(b"a" * 16)
    rid = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    world.settle()
    give_up(peer, rid, b"a" * 16, 1)
    again = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    world.settle()
    for _ in range(6):
        world.finish_sync()
    assert peer.answers[rid].grants == []
    (grant,) = peer.answers[again].grants
    report = peer.ask(m.TaskResult, b"a" * 16, [complete(grant)])
    world.settle()
    world.finish_sync()
    assert peer.answers[report].items == [0]


def test_abandoning_a_granted_claim_releases_its_tasks(world):
    peer = world.connect()
    peer.submit(task(1), task(2))
    session = peer.register()
    rid = peer.send_claim(session, 1, n=2)
    first, second = peer.reply(rid).grants
    assert peer.report(session, complete(second)) == [0]
    peer.reply(give_up(peer, rid, session, 1))
    assert untouched(peer)
    assert peer.state(task_id(2)) == "completed"
    assert peer.report(session, complete(first)) == [[2, 2]], "stale: it is pending"
    assert peer.claim(session, 1) == [], "the number was used"
    assert [id_of(grant) for grant in peer.claim(session, 2)] == [task_id(1)]


def test_abandoning_an_old_claim_does_not_affect_a_later_one(world):
    peer = world.connect()
    peer.submit(task(1), task(2))
    session = peer.register()
    rid = peer.send_claim(session, 1)
    peer.reply(rid)
    peer.claim(session, 2)
    peer.reply(give_up(peer, rid, session, 1))
    assert peer.state(task_id(1)) == peer.state(task_id(2)) == "running"


def test_released_task_wakes_the_next_claim(world):
    peer = world.connect()
    peer.submit(task(1))
    session = peer.register()
    rid = peer.send_claim(session, 1)
    peer.reply(rid)
    ((other, _, waiting),) = crowd(world, 1)
    give_up(peer, rid, session, 1)
    assert [id_of(grant) for grant in other.reply(waiting).grants] == [task_id(1)]


# ---- what it costs -------------------------------------------------------------------------------------


def types_of(kind: str, number: int) -> tuple[str, ...]:
    """Return task types that are unrelated to the tasks in these tests."""
    return {
        "the same": ("idle",),
        "each its own": (f"idle-{number}",),
        "many": tuple(f"idle-{n}" for n in range(50)),
    }[kind]


@pytest.mark.parametrize("kind", ["the same", "each its own", "many"])
def test_unrelated_parked_claims_add_no_cost_to_an_entry(kind):
    costs = []
    for count in (10, 100):
        world = BrokerRig()
        for number in range(count):
            crowd(world, 1, types=types_of(kind, number), first=101 + number)
        worker = world.connect()
        session = worker.register(1, types=("work",))
        client = world.connect()

        def run(client=client, worker=worker, session=session):
            client.submit(*[task(number, f"type-{number}") for number in range(100)])
            client.submit(task(1_000))
            (grant,) = worker.claim(session, 1)
            worker.report(session, complete(grant))

        costs.append(count_bytecodes(run))
    assert costs[1] < costs[0] * 1.05


def test_unrelated_ready_tasks_add_no_cost_to_an_entry():
    costs = []
    for count in (10, 500):
        world = BrokerRig()
        crowd(world, 5, types=("idle",))
        client, worker = world.connect(), world.connect()
        client.submit(*[task(number, f"type-{number}") for number in range(count)])
        session = worker.register(1, types=("work",))

        def run(client=client, worker=worker, session=session):
            client.submit(task(1_000))
            (grant,) = worker.claim(session, 1)
            worker.report(session, complete(grant))

        run()
        client.submit(task(1_001))
        costs.append(count_bytecodes(lambda worker=worker, session=session: worker.claim(session, 2)))
    assert costs[1] < costs[0] * 1.05


@pytest.mark.parametrize("seed", range(8))
def test_no_task_stays_ready_while_a_matching_claim_is_parked(seed):
    world = BrokerRig(seed)
    random = SeededRandom(seed)
    queues, types = ("a", "b", "c"), [f"t{number}" for number in range(12)]
    client = world.connect()
    workers, seqs, held, number = [], {}, [], 0
    for _ in range(150):
        match random.below(9):
            case 0 | 1:
                peer = world.connect()
                runs = tuple(types[random.below(12)] for _ in range(1 + random.below(12)))
                where = tuple(queues[random.below(3)] for _ in range(1 + random.below(3)))
                workers.append((peer, peer.register(len(workers) + 1, runs, where)))
            case 2 | 3 | 4 if workers:
                peer, session = workers[random.below(len(workers))]
                seqs[session] = seqs.get(session, 0) + 1
                if not peer.is_closed and session in world.broker.leadership.leases.sessions:
                    held.append((peer, session, peer.send_claim(session, seqs[session], 1 + random.below(4), 20_000)))
            case 5 | 6:
                specs = []
                for _ in range(1 + random.below(6)):
                    number += 1
                    specs.append(
                        task(number, types[random.below(12)], queue=queues[random.below(3)], priority=random.below(256))
                    )
                client.ask(m.SubmitTask, specs)
            case 7:
                number += 1
                changes = {"paused": bool(random.below(3) == 0)}
                client.ask(m.SetQueue, b"%016d" % number, queues[random.below(3)], changes, "me")
            case 8 if held:
                peer, session, rid = held.pop(random.below(len(held)))
                grants = getattr(peer.answers.get(rid), "grants", ())
                if peer.is_closed:
                    continue
                if grants:
                    peer.ask(m.TaskResult, session, [release(grant) for grant in grants])
                elif random.below(2):
                    peer.close()
        if random.below(3):
            world.settle()
            machine = world.broker.replica.applier.machine
            for waiting in world.broker.leadership.claims._parked.values():
                assert not machine.has_ready(waiting.queues, waiting.types), f"seed {seed}"
    world.settle()
    for peer, _session in workers:
        peer.close()
    world.settle()
    claims = world.broker.leadership.claims
    left = (
        claims._parked,
        claims._proposed,
        claims._tasks_being_claimed,
        claims._parked_index._by_pair,
        claims._parked_index._by_types,
    )
    assert not any(left), f"seed {seed}: something was not counted down"


# ---- more than a worker can begin --------------------------------------------------------------------


def test_worker_prefetches_when_no_other_can_start_the_tasks(world):
    peer, submitter = world.connect(), world.connect()
    rid = peer.ask(m.ClaimTask, peer.register(1), 1, [], 10, 20_000, 2)
    world.settle()
    submitter.submit(*[task(number) for number in range(5)])
    assert len(peer.reply(rid).grants) == 5


def test_worker_gets_only_its_free_slots_if_another_is_waiting(world):
    peer, other, submitter = world.connect(), world.connect(), world.connect()
    first = peer.ask(m.ClaimTask, peer.register(1), 1, [], 10, 20_000, 2)
    second = other.ask(m.ClaimTask, other.register(2), 1, [], 10, 20_000, 2)
    world.settle()
    submitter.submit(*[task(number) for number in range(5)])
    assert len(peer.reply(first).grants) == 2
    assert len(other.reply(second).grants) == 3


def test_claim_without_a_free_slot_is_never_parked(world):
    peer = world.connect()
    session = peer.register(1)
    rid = peer.ask(m.ClaimTask, session, 1, [], 10, 20_000, 0)
    world.settle()
    assert peer.reply(rid).grants == []
    peer.submit(task(1, timeout_ms=10), task(2))
    index = world.node.last_index
    assert peer.call(m.ClaimTask, session, 2, [], 10, 20_000, 0).grants == []
    assert len(peer.call(m.ClaimTask, session, 3, [], 10, 20_000, 1).grants) == 2
    assert world.node.last_index == index + 2


def test_upgraded_cluster_does_not_prefetch_until_its_format_is_raised(world, monkeypatch):
    """After a downgrade, the older version must be able to read the log."""
    monkeypatch.setattr(incremental, "next_format_upgrade", lambda *_: None)
    world = BrokerRig()
    peer = world.connect()
    session = peer.register(1)
    peer.submit(*[task(number) for number in range(5)])
    assert peer.call(m.ClaimTask, session, 1, [], 10, 20_000, 0).grants == []
    first, _second = peer.call(m.ClaimTask, session, 2, [], 10, 20_000, 2).grants
    assert world.broker.replica.applier.machine.format == 1
    peer.report(session, [id_of(first), first[3], UNSTARTED, None])
    assert [id_of(grant) for grant in peer.call(m.ClaimTask, session, 3, [], 10, 20_000, 0).grants] == [
        task_id(number) for number in (0, 2, 3, 4)
    ]
