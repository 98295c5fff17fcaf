"""Tests for proposing, parking and waking claims."""

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.leader.parked_claims import fed, parked_workers
from tests.unit.broker.rig import BrokerRig, complete, id_of, release, task, task_id
from tq import limits
from tq.errors import Backpressure, InvalidRequest, NotLeader, SessionLost
from tq.model.enums import Feature
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.protocol import messages as m
from tq.sim.random import SeededRandom


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_ready_task_is_granted_immediately(rig):
    peer = rig.connect()
    peer.submit(task(1), task(2), task(3))
    grants = peer.claim(peer.register(), 1, n=2, wait_ms=20_000)
    assert [id_of(grant) for grant in grants] == [task_id(1), task_id(2)]
    _spec, attempt, crashes, fence, lease_ms, timeout_ms, deadline_ms = grants[0]
    assert (attempt, crashes, lease_ms, timeout_ms, deadline_ms) == (1, 0, 3_000, None, None)
    assert grants[1][3] == fence + 1


def test_claim_reports_queue_waits_on_request(rig):
    """A wait starts when the task becomes ready, so it excludes the task's delay."""
    peer = rig.connect()
    peer.submit(task(1), task(2, delay_ms=600), task(3, delay_ms=700))
    rig.advance_ms(1_000)
    session = peer.register()
    undelayed_ms, delayed_ms = peer.call(m.ClaimTask, session, 1, [], 2, 0, None, True).waits_ms
    assert (undelayed_ms, delayed_ms) == (pytest.approx(1_000, abs=50), pytest.approx(400, abs=50))
    reply = peer.call(m.ClaimTask, session, 2, [], 1, 0)
    assert (len(reply.grants), reply.waits_ms) == (1, None)


def test_claim_without_a_wait_gets_an_immediate_empty_reply(rig):
    peer = rig.connect()
    assert peer.claim(peer.register(), 1) == []
    assert len(rig.broker.leadership.claims) == 0


def test_empty_reply_includes_the_index(rig):
    """Clients track the highest index that they have seen, so every reply needs one."""
    peer = rig.connect()
    session = peer.register()
    index = peer.submit(task(1, queue="elsewhere")).index
    assert peer.reply(peer.send_claim(session, 1)).index == index
    waiting = peer.send_claim(session, 2, 1, 500)
    rig.advance_ms(600)
    assert peer.reply(waiting).index >= index
    replaced = peer.send_claim(session, 3, 1, 500)
    peer.send_claim(session, 4, 1, 500)
    assert peer.reply(replaced).index >= index


def test_parked_claim_joins_the_entry_of_a_submission(rig):
    """Both share one entry and one sync."""
    ((peer, _, rid),) = parked_workers(rig, 1, n=5)
    client = rig.connect()
    first, second = (client.ask(m.SubmitTask, [task(number)]) for number in (1, 2))
    index = client.reply(first).index
    assert client.reply(second).index == index
    claimed = peer.reply(rid)
    assert claimed.index == index
    assert [id_of(grant) for grant in claimed.grants] == [task_id(1), task_id(2)]  # It arrived after both.


def test_claim_follows_a_submission_that_is_in_flight():
    rig = BrokerRig(has_late_sync=True)
    client, worker = rig.connect(), rig.connect()
    registration = worker.ask(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
    for _ in range(5):
        rig.settle()
        rig.finish_sync()
    worker.reply(registration)
    client.ask(m.SubmitTask, [task(1)])
    rig.settle()
    rid = worker.send_claim(b"s" * 16, 1, 1, 20_000)
    rig.settle()
    assert (len(rig.broker.leadership.claims), rig.broker.leadership.proposer.statistics().queued_commands) == (0, 1)
    for _ in range(2):
        rig.finish_sync()
        rig.settle()
    assert [id_of(grant) for grant in worker.reply(rid).grants] == [task_id(1)]


def test_unsuccessful_joined_claims_return_to_the_front(rig):
    client = rig.connect()
    worker = rig.connect()
    client.submit(task(1))
    held = worker.register(99)
    assert len(worker.claim(held, 1)) == 1
    members = parked_workers(rig, 3)
    client.submit(task(1))  # A duplicate, so no task becomes ready.
    rig.settle()
    assert fed(members) == []
    assert len(rig.broker.leadership.claims) == 3
    client.submit(task(2))
    rig.settle()
    assert fed(members) == [0]


def test_other_tasks_of_a_batch_wake_claims_when_ready(rig):
    work, other = parked_workers(rig, 1), parked_workers(rig, 1, types=("other",), first=201)
    rig.connect().submit(task(1), task(2, type="other"))
    rig.settle()
    assert (fed(work), fed(other)) == ([0], [0])
    later = parked_workers(rig, 2, first=301)
    rig.connect().submit(task(3, delay_ms=500), task(4))
    rig.settle()
    assert fed(later) == [0]
    rig.advance_ms(600)
    assert fed(later) == [0, 1]


def test_joined_claims_are_limited_by_tasks_and_skip_paused_queues(rig):
    members = parked_workers(rig, 4, n=2)
    commands = rig.broker.leadership.proposer.statistics().commands
    rig.connect().submit(task(1), task(2), task(3))
    rig.settle()
    assert fed(members) == [0, 1]
    assert rig.broker.leadership.proposer.statistics().commands == commands + 3
    client = rig.connect()
    client.call(m.SetQueue, bytes(15) + b"p", "default", {"paused": True}, "me")
    commands = rig.broker.leadership.proposer.statistics().commands
    client.submit(task(4))
    rig.settle()
    assert fed(members) == [0, 1]
    assert rig.broker.leadership.proposer.statistics().commands == commands + 1


def test_parked_claim_costs_no_entries_or_polling(rig):
    members = parked_workers(rig, 3)
    index = rig.node.last_index
    rig.advance_ms(2_000)
    assert rig.node.last_index == index
    assert fed(members) == []
    assert len(rig.broker.leadership.claims) == 3


def test_ready_task_wakes_the_oldest_claim(rig):
    members = parked_workers(rig, 3)
    submitter = rig.connect()
    submitter.submit(task(1))
    assert fed(members) == [0]
    submitter.submit(task(2))
    assert fed(members) == [0, 1]
    assert len(rig.broker.leadership.claims) == 1


def test_batch_wakes_exactly_enough_claims(rig):
    members = parked_workers(rig, 5, n=2)
    before = rig.broker.leadership.proposer.statistics().commands
    rig.connect().submit(*[task(number) for number in range(5)])
    assert fed(members) == [0, 1, 2]
    counts = [len(peer.answers[rid].grants) for peer, _, rid in members[:3]]
    assert counts == [2, 2, 1]
    assert rig.broker.leadership.proposer.statistics().commands == before + 1 + 3, "one submit, three claims"


def test_only_claims_for_the_queue_and_type_are_woken(rig):
    other_type = parked_workers(rig, 1, types=("other",))
    other_queue = [(peer := rig.connect(), peer.register(8, queues=("elsewhere",)), 0)]
    rid = other_queue[0][0].send_claim(other_queue[0][1], 1, 1, 20_000)
    right = rig.connect()
    right_rid = right.send_claim(right.register(9), 1, 1, 20_000)
    rig.settle()
    rig.connect().submit(task(1))
    assert fed(other_type) == []
    assert not other_queue[0][0].has_reply(rid)
    assert right.has_reply(right_rid)


@pytest.mark.parametrize("more", [(), tuple(f"t{number}" for number in range(20))], ids=["few types", "many types"])
def test_task_with_inputs_wakes_the_first_capable_worker(rig, more):
    other = rig.connect()
    other.submit(task(1, queue="elsewhere"))
    session = other.register(1, queues=("elsewhere",))
    (grant,) = other.claim(session, 1)
    other.report(session, complete(grant))
    old = parked_workers(rig, 2, types=("work", *more))
    new = parked_workers(rig, 2, types=("work", *more, Feature.INPUTS), first=201)
    taking = Spec(task_id(2), "work", b"", depends_on=((task_id(1), ON_DONE),), inputs=((task_id(1), ""),))
    index = other.submit(encode(taking)).index
    rig.settle()
    assert (fed(old), fed(new)) == ([], [0])
    assert rig.broker.replica.applier.applied_index <= index + 1, "no claim is proposed without a task"
    (grant,) = new[0][0].reply(new[0][2]).grants
    names, ((_number, parent, state, *_rest),), cursor = grant[8]
    assert (names, parent, state, cursor) == ([""], task_id(1), "completed", None)


def test_claim_times_out_with_an_empty_reply(rig):
    ((peer, _, rid),) = parked_workers(rig, 1, wait_ms=1_000)
    rig.advance_ms(900)
    assert not peer.has_reply(rid)
    rig.advance_ms(150)
    assert peer.reply(rid).grants == []
    assert len(rig.broker.leadership.claims) == 0


def test_parked_claim_ends_with_its_connection(rig):
    members = parked_workers(rig, 2)
    members[0][0].close()
    rig.settle()
    assert len(rig.broker.leadership.claims) == 1
    rig.connect().submit(task(1))
    assert fed(members[1:]) == [0], "the task is not granted to a disconnected worker"


def test_connection_reset_releases_a_claim_in_flight(rig):
    """The grant is released immediately, without an attempt or a crash, and the next claim gets it."""
    members = parked_workers(rig, 2)
    first = members[0][0]
    first.socket.is_broken = True  # The broker has not noticed yet.
    rig.peers.remove(first)
    rig.connect().submit(task(1))
    assert fed(members[1:]) == [0]
    (grant,) = members[1][0].answers[members[1][2]].grants
    assert (grant[1], grant[2]) == (1, 0)
    history = rig.connect().get(task_id(1))
    assert (history["attempt"], history["crashes"]) == (1, 0)


def test_second_claim_of_a_session_replaces_the_first(rig):
    peer = rig.connect()
    session = peer.register()
    first = peer.send_claim(session, 1, 1, 20_000)
    other = rig.connect()
    second = other.send_claim(session, 2, 1, 20_000)
    assert peer.reply(first).grants == []
    assert not other.has_reply(second)
    assert len(rig.broker.leadership.claims) == 1
    peer.submit(task(1))
    assert len(other.reply(second).grants) == 1


def test_repeated_seq_returns_the_tasks_still_held(rig):
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1), task(2))
    grants = peer.claim(session, 1, n=2)
    peer.report(session, complete(grants[0]))
    again = rig.connect()
    assert again.claim(session, 1, n=2, wait_ms=20_000) == [grants[1]]


def test_repeated_seq_after_a_lost_reply_is_not_parked(rig):
    """The reply was written but never read, so the repeated claim gets the grant."""
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1))
    peer.is_reading = False
    rid = peer.send_claim(session, 1, 1, 20_000)
    rig.settle()
    assert rid not in peer.answers
    peer.vanish()
    again = rig.connect()
    (grant,) = again.claim(session, 1, 1, 20_000)
    assert id_of(grant) == task_id(1)
    assert again.get(task_id(1))["attempt"] == 1


def test_unknown_session_is_rejected(rig):
    peer = rig.connect()
    with pytest.raises(SessionLost):
        peer.claim(b"nobody".ljust(16), 1)


def test_session_end_fails_its_parked_claim(rig):
    ((peer, session, rid),) = parked_workers(rig, 1)
    rig.connect().call(m.DeregisterWorker, session)
    with pytest.raises(SessionLost):
        peer.reply(rid)
    assert len(rig.broker.leadership.claims) == 0


@pytest.mark.parametrize(("n", "wait_ms"), [(1_001, 0), (1, 30_001), (0, 0)])
def test_out_of_range_arguments_get_typed_errors(rig, n, wait_ms):
    peer = rig.connect()
    session = peer.register()
    with pytest.raises(InvalidRequest):
        peer.call(m.ClaimTask, session, 1, [], n, wait_ms)


def test_duplicate_queue_name_is_tolerated(rig):
    peer = rig.connect()
    session = peer.register()
    rid = peer.send_claim(session, 1, 1, 20_000, queues=("default", "default"))
    rig.settle()
    assert len(rig.broker.leadership.claims) == 1
    peer.submit(task(1))
    assert len(peer.reply(rid).grants) == 1
    twice = peer.register(2, queues=("default", "default"))
    rid = peer.send_claim(twice, 1, 1, 100)
    rig.advance_ms(200)
    assert peer.reply(rid).grants == []


def test_claim_on_several_queues_is_woken_once(rig):
    peer = rig.connect()
    session = peer.register(1, queues=("a", "b"))
    rid = peer.send_claim(session, 1, 10, 20_000)
    rig.settle()
    submitter = rig.connect()
    submitter.submit(task(1, queue="b"), task(2, queue="a"), task(3, queue="a", priority=250))
    assert [id_of(grant) for grant in peer.reply(rid).grants] == [task_id(3), task_id(2), task_id(1)]


def test_backpressure_is_sent_to_the_woken_claim(monkeypatch):
    """A task becomes ready while the proposer is full. The parked claim gets an error, and the node keeps running."""
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    register = peer.ask(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
    rig.settle()
    rig.finish_sync()
    peer.reply(register)
    rid = peer.send_claim(b"s" * 16, 1, 1, 20_000)
    rig.settle()
    assert len(rig.broker.leadership.claims) == 1
    monkeypatch.setattr(limits, "PROPOSER_QUEUE_COMMANDS_MAX", 2)
    submits = [peer.ask(m.SubmitTask, [task(1)])]
    rig.settle()  # In flight, because the sync has not finished.
    submits += [peer.ask(m.SubmitTask, [task(number)]) for number in (2, 3, 4)]
    rig.settle()
    for _ in range(4):
        rig.finish_sync()
    with pytest.raises(Backpressure) as reported:
        peer.reply(rid)
    assert reported.value.retry_after
    assert [type(peer.answers[rid]) for rid in submits] == [m.SubmitReply] * 3 + [m.ErrorReply]
    assert len(rig.broker.leadership.claims) == 0


def test_task_left_by_a_lost_session_wakes_the_next_claim(rig):
    """The woken claim's session closes in the same entry. The task must not wait for another event."""
    members = parked_workers(rig, 2)
    submitter = rig.connect()
    closer = rig.connect()
    # Both reach the proposer in one pass, so the close precedes the claim that the submission wakes.
    submitter.ask(m.SubmitTask, [task(1)])
    for _ in range(3):
        rig._serve(submitter)
    rig.broker.before_turn()
    closer.ask(m.DeregisterWorker, members[0][1])
    rig._serve(closer)
    rig.settle()
    assert fed(members[1:]) == [0]


def test_task_left_by_a_full_session_wakes_the_next_claim(rig):
    peer = rig.connect()
    session = peer.register(1)
    for start in (0, 500):
        peer.submit(*[task(number, type="work") for number in range(start, start + 500)])
    assert len(peer.claim(session, 1, n=999)) == 999
    assert len(peer.claim(session, 2, n=1)) == 1
    full = peer.send_claim(session, 3, 5, 20_000)
    rig.settle()
    other = rig.connect()
    waiting = other.send_claim(other.register(2), 1, 1, 20_000)
    rig.settle()
    assert len(rig.broker.leadership.claims) == 2
    rig.connect().submit(task(5_000))
    assert peer.reply(full).grants == []
    assert len(other.reply(waiting).grants) == 1


def test_task_left_for_a_higher_priority_one_wakes_the_next_claim(rig):
    """The woken claim takes a task from another queue, while a parked claim could take the original one."""
    peer = rig.connect()
    both = peer.register(1, types=("work", "toil"), queues=("a", "b"))
    rid = peer.send_claim(both, 1, 1, 20_000)
    toiler = rig.connect()
    toil_rid = toiler.send_claim(toiler.register(2, types=("toil",), queues=("b",)), 1, 1, 20_000)
    worker = rig.connect()
    work_rid = worker.send_claim(worker.register(3, types=("work",), queues=("a",)), 1, 1, 20_000)
    rig.settle()
    rig.connect().submit(task(1, queue="a"), task(2, "toil", queue="b", priority=250))
    assert [id_of(grant) for grant in peer.reply(rid).grants] == [task_id(2)]
    assert [id_of(grant) for grant in worker.reply(work_rid).grants] == [task_id(1)]
    assert not toiler.has_reply(toil_rid)


def test_beaten_claim_keeps_its_deadline(rig):
    members = parked_workers(rig, 1, wait_ms=2_000)
    rig.advance_ms(1_500)
    # The task is taken within one entry, because another claim is already queued for it.
    rival = rig.connect()
    session = rival.register(7)
    submitter = rig.connect()
    submitter.submit(task(1, queue="side"))
    submitter.ask(m.SubmitTask, [task(2)])
    rival_rid = rival.send_claim(session, 1, 1, 0, queues=("default",))
    rig.settle()
    rig.advance_ms(600)
    peer, _, rid = members[0]
    answered = [r for p, r in ((peer, rid), (rival, rival_rid)) if p.has_reply(r)]
    assert len(answered) == 2, "both get a reply after the first claim times out"
    total = len(peer.answers[rid].grants) + len(rival.answers[rival_rid].grants)
    assert total == 1


def test_released_tasks_wake_claims(rig):
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1))
    (grant,) = peer.claim(session, 1)
    members = parked_workers(rig, 1)
    peer2 = rig.connect()
    session2 = peer2.register(5)
    rid = peer2.send_claim(session2, 1, 1, 20_000)
    rig.settle()
    assert peer.report(session, release(grant)) == [0]
    assert fed(members) + ([9] if peer2.has_reply(rid) else []) == [0]


def test_lost_leadership_fails_all_parked_claims(rig):
    members = parked_workers(rig, 3)
    rig.broker.on_role(False)
    rig.settle()
    for peer, _session, rid in members:
        with pytest.raises(NotLeader):
            peer.reply(rid)
    assert len(rig.broker.leadership.claims) == 0


def test_unreleasable_grant_expires(monkeypatch):
    """The worker has disconnected and the proposer is full, so the lease has to expire."""
    rig, peer = late_sync_rig(b"a" * 16)
    gone = rig.connect()
    gone.send_claim(b"a" * 16, 1, 1, 0)
    rig.settle()
    gone.vanish()
    rig.settle()
    monkeypatch.setattr(limits, "PROPOSER_QUEUE_COMMANDS_MAX", 1)
    other = peer.ask(m.SubmitTask, [task(2)])
    rig.settle()
    rig.finish_sync()
    rig.finish_sync()
    assert peer.reply(other).items == [0]
    assert peer.state(task_id(1)) == "running"
    monkeypatch.undo()
    for _ in range(100):
        rig.advance_ms(50)
        rig.finish_sync()
    actual = peer.get(task_id(1))
    assert (actual["state"], actual["crashes"]) == ("pending", 1)


def test_shutdown_replies_to_all_parked_claims(rig):
    members = parked_workers(rig, 4)
    rig.stop()
    assert [peer.answers[rid].grants for peer, _, rid in members] == [[]] * 4


def late_sync_rig(*sessions: bytes):
    """Return a broker whose syncs finish on demand, so that claims can be in flight together."""
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    for session in sessions:
        rid = peer.ask(m.RegisterWorker, session, "w", ["work"], ["default"])
        rig.settle()
        rig.finish_sync()
        peer.reply(rid)
    rid = peer.ask(m.SubmitTask, [task(1)])
    rig.settle()
    rig.finish_sync()
    peer.reply(rid)
    return rig, peer


def test_worker_that_reconnects_before_its_grant_keeps_it():
    """The first connection broke with the claim in flight. The repeated claim gets a valid grant."""
    rig, peer = late_sync_rig(b"a" * 16)
    broken = rig.connect()
    broken.send_claim(b"a" * 16, 1, 1, 0)
    rig.settle()
    broken.vanish()
    rig.settle()
    rid = peer.send_claim(b"a" * 16, 1, 1, 0)
    rig.settle()
    for _ in range(4):
        rig.finish_sync()
    (grant,) = peer.answers[rid].grants
    report = peer.ask(m.TaskResult, b"a" * 16, [complete(grant)])
    rig.settle()
    rig.finish_sync()
    assert peer.answers[report].items == [0]


def test_grant_that_is_not_claimed_again_is_released():
    rig, peer = late_sync_rig(b"a" * 16)
    broken = rig.connect()
    broken.send_claim(b"a" * 16, 1, 1, 0)
    rig.settle()
    broken.vanish()
    peer.send_claim(b"a" * 16, 2, 1, 0)
    rig.settle()
    for _ in range(4):
        rig.finish_sync()
    rid = peer.send_claim(b"a" * 16, 3, 1, 0)
    rig.settle()
    rig.finish_sync()
    (grant,) = peer.answers[rid].grants
    assert (grant[1], grant[2]) == (1, 0), "no attempt, no crash"


def test_beaten_claim_without_a_wait_replies_immediately():
    rig, peer = late_sync_rig(b"a" * 16, b"b" * 16)
    first = peer.send_claim(b"a" * 16, 1, 1, 0)
    second = peer.send_claim(b"b" * 16, 1, 1, 0)
    rig.settle()
    rig.finish_sync()
    rig.finish_sync()
    assert len(peer.answers[first].grants) == 1
    assert peer.answers[second].grants == []
    assert len(rig.broker.leadership.claims) == 0


def test_beaten_claim_yields_to_a_later_claim_of_its_session():
    rig, peer = late_sync_rig(b"a" * 16, b"b" * 16)
    rival = peer.send_claim(b"b" * 16, 1, 1, 0)
    rig.settle()
    first = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    rig.settle()
    rig.finish_sync()  # The rival has the task, but the first claim is already proposed.
    second = peer.send_claim(b"a" * 16, 2, 1, 20_000)
    rig.settle()
    assert len(rig.broker.leadership.claims) == 1
    rig.finish_sync()
    assert len(peer.answers[rival].grants) == 1
    assert peer.answers[first].grants == []
    assert second not in peer.answers
    peer.ask(m.SubmitTask, [task(2)])
    rig.settle()
    for _ in range(3):
        rig.finish_sync()
    assert len(peer.answers[second].grants) == 1


def test_shutdown_replies_to_a_claim_in_flight(rig):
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


def set_queue(rig, queue="default", **changes):
    operation = rig.random.bytes(16)
    return rig.connect().call(m.SetQueue, operation, queue, changes, "ana").settings


def test_paused_queue_wakes_no_claim_and_costs_no_entries(rig):
    set_queue(rig, paused=True)
    members = parked_workers(rig, 2)
    rig.connect().submit(task(1), task(2))
    before = rig.broker.leadership.proposer.statistics().commands
    rig.advance_ms(2_000)
    assert fed(members) == []
    assert len(rig.broker.leadership.claims) == 2
    assert rig.broker.leadership.proposer.statistics().commands == before


def test_resuming_wakes_exactly_enough_claims(rig):
    set_queue(rig, paused=True)
    members = parked_workers(rig, 5, n=2)
    rig.connect().submit(*[task(number) for number in range(5)])
    before = rig.broker.leadership.proposer.statistics().commands
    assert set_queue(rig, paused=False)["paused"] is None
    assert fed(members) == [0, 1, 2]
    assert rig.broker.leadership.proposer.statistics().commands == before + 1 + 3, "one resume, three claims"


def test_claim_on_two_queues_waits_for_the_unpaused_one(rig):
    set_queue(rig, "mail", paused=True)
    ((peer, session, rid),) = parked_workers(rig, 1, n=5, queues=("mail", "default"))
    rig.connect().submit(task(1, queue="mail"))
    assert not peer.has_reply(rid)
    rig.connect().submit(task(2))
    (grant,) = peer.reply(rid).grants
    assert id_of(grant) == task_id(2)
    peer.report(session, complete(grant))
    assert peer.claim(session, 2, 5) == []
    set_queue(rig, "mail", paused=False)
    assert [id_of(grant) for grant in peer.claim(session, 3, 5)] == [task_id(1)]


def test_paused_tasks_wake_no_claim_on_recheck(rig):
    set_queue(rig, "mail", paused=True)
    rig.connect().submit(task(1, queue="mail"))
    members = parked_workers(rig, 2, queues=("mail", "default"))
    before = rig.broker.leadership.proposer.statistics().commands
    rig.connect().submit(task(2))
    assert fed(members) == [0]
    assert rig.broker.leadership.proposer.statistics().commands == before + 2, "one submit, one claim"


def test_earlier_pause_leaves_the_claim_parked(rig):
    """The claim was proposed for a ready task, but the pause precedes it in the log."""
    submitter, peer = rig.connect(), rig.connect()
    session = peer.register()
    submitter.submit(task(1))
    paused = submitter.ask(m.SetQueue, b"p" * 16, "default", {"paused": True}, "ana")
    rid = peer.send_claim(session, 1, 1, 20_000)
    assert submitter.has_reply(paused)
    assert not peer.has_reply(rid)
    set_queue(rig, paused=False)
    assert [id_of(grant) for grant in peer.reply(rid).grants] == [task_id(1)]


# ---- sequence numbers ---------------------------------------------------------------------------------


def granted_twice(rig):
    """Set up a session whose last grant has sequence number 2, with one more task ready."""
    peer = rig.connect()
    peer.submit(task(1), task(2), task(3))
    session = peer.register()
    peer.claim(session, 1)
    return peer, session, peer.claim(session, 2)[0]


def test_old_seq_is_rejected_immediately(rig):
    peer, session, _grant = granted_twice(rig)
    before = rig.broker.leadership.proposer.statistics().commands
    error = peer.error(peer.send_claim(session, 1, 1, 20_000))
    assert isinstance(error, InvalidRequest)
    assert error.detail["field"] == "seq"
    assert "2" in error.message
    assert rig.broker.leadership.proposer.statistics().commands == before


def test_repeated_seq_returns_the_rest_of_its_grant(rig):
    peer, session, grant = granted_twice(rig)
    assert peer.claim(session, 2, 1, 20_000) == [grant]


def test_exhausted_seq_waits_without_log_entries(rig):
    """A worker that never increments the number would otherwise cause hundreds of entries per second."""
    peer, session, grant = granted_twice(rig)
    peer.report(session, complete(grant))
    before = rig.broker.leadership.proposer.statistics().commands
    rid = peer.send_claim(session, 2, 1, 20_000)
    peer.submit(task(4))
    assert not peer.has_reply(rid)
    rig.advance_ms(300)
    assert peer.reply(rid).grants == []
    assert rig.broker.leadership.proposer.statistics().commands == before + 1, "one submit"
    assert [id_of(grant) for grant in peer.claim(session, 3)] == [task_id(3)]


# ---- abandoned claims --------------------------------------------------------------------------------


def give_up(peer, rid, session, seq):
    return peer.ask(m.GiveUp, rid, [session, seq])


def untouched(peer, number=1):
    """Return whether the task is pending as if it had never been granted."""
    actual = peer.get(task_id(number))
    return (actual["state"], actual["attempt"], actual["crashes"]) == ("pending", 0, 0)


def test_abandoned_parked_claim_gets_no_tasks(rig):
    (_, _, _), (peer, session, rid) = parked_workers(rig, 2)
    peer.reply(give_up(peer, rid, session, 1))
    assert peer.reply(rid).grants == []
    assert len(rig.broker.leadership.claims) == 1
    peer.submit(task(1), task(2))
    assert peer.state(task_id(1)) == "running", "the other worker has it"
    assert untouched(peer, 2)


def test_claim_abandoned_in_flight_releases_its_grant():
    rig, peer = late_sync_rig(b"a" * 16)
    rid = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    rig.settle()
    assert rid not in peer.answers
    give_up(peer, rid, b"a" * 16, 1)
    rig.settle()
    assert peer.answers[rid].grants == []
    for _ in range(4):
        rig.finish_sync()
    assert untouched(peer)
    assert rig.broker.statistics.counters.leases_expired == 0


def test_claim_abandoned_in_flight_and_repeated_keeps_its_grant():
    """Both have the same number, so the grant belongs to the second one."""
    rig, peer = late_sync_rig(b"a" * 16)
    rid = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    rig.settle()
    give_up(peer, rid, b"a" * 16, 1)
    again = peer.send_claim(b"a" * 16, 1, 1, 20_000)
    rig.settle()
    for _ in range(6):
        rig.finish_sync()
    assert peer.answers[rid].grants == []
    (grant,) = peer.answers[again].grants
    report = peer.ask(m.TaskResult, b"a" * 16, [complete(grant)])
    rig.settle()
    rig.finish_sync()
    assert peer.answers[report].items == [0]


def test_abandoning_a_granted_claim_releases_its_tasks(rig):
    peer = rig.connect()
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


def test_abandoning_an_old_claim_does_not_affect_a_later_one(rig):
    peer = rig.connect()
    peer.submit(task(1), task(2))
    session = peer.register()
    rid = peer.send_claim(session, 1)
    peer.reply(rid)
    peer.claim(session, 2)
    peer.reply(give_up(peer, rid, session, 1))
    assert peer.state(task_id(1)) == peer.state(task_id(2)) == "running"


def test_released_task_wakes_the_next_claim(rig):
    peer = rig.connect()
    peer.submit(task(1))
    session = peer.register()
    rid = peer.send_claim(session, 1)
    peer.reply(rid)
    ((other, _, waiting),) = parked_workers(rig, 1)
    give_up(peer, rid, session, 1)
    assert [id_of(grant) for grant in other.reply(waiting).grants] == [task_id(1)]


# ---- cost per entry ------------------------------------------------------------------------------------


def types_of(kind: str, number: int) -> tuple[str, ...]:
    """Return task types that are unrelated to the tasks in these tests."""
    return {"the same": ("idle",), "each its own": (f"idle-{number}",), "many": tuple(f"idle-{n}" for n in range(50))}[
        kind
    ]


@pytest.mark.parametrize("kind", ["the same", "each its own", "many"])
def test_unrelated_parked_claims_add_no_cost_to_an_entry(kind):
    costs = []
    for count in (10, 100):
        rig = BrokerRig()
        for number in range(count):
            parked_workers(rig, 1, types=types_of(kind, number), first=101 + number)
        worker = rig.connect()
        session = worker.register(1, types=("work",))
        client = rig.connect()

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
        rig = BrokerRig()
        parked_workers(rig, 5, types=("idle",))
        client, worker = rig.connect(), rig.connect()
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
    rig = BrokerRig(seed)
    random = SeededRandom(seed)
    queues, types = ("a", "b", "c"), [f"t{number}" for number in range(12)]
    client = rig.connect()
    workers, seqs, held, number = [], {}, [], 0
    for _ in range(150):
        match random.below(9):
            case 0 | 1:
                peer = rig.connect()
                runs = tuple(types[random.below(12)] for _ in range(1 + random.below(12)))
                where = tuple(queues[random.below(3)] for _ in range(1 + random.below(3)))
                workers.append((peer, peer.register(len(workers) + 1, runs, where)))
            case 2 | 3 | 4 if workers:
                peer, session = workers[random.below(len(workers))]
                seqs[session] = seqs.get(session, 0) + 1
                if not peer.is_closed and session in rig.broker.leadership.leases.sessions:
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
            rig.settle()
            machine = rig.broker.replica.applier.machine
            for waiting in rig.broker.leadership.claims._parked.values():
                assert not machine.has_ready(waiting.queues, waiting.types), f"seed {seed}"
    rig.settle()
    for peer, _session in workers:
        peer.close()
    rig.settle()
    claims = rig.broker.leadership.claims
    left = (
        claims._parked,
        claims._proposed,
        claims._tasks_being_claimed,
        claims._parked_index._by_queue_and_type,
        claims._parked_index._by_queue_and_type_set,
    )
    assert not any(left), f"seed {seed}: something was not counted down"


# ---- prefetching -------------------------------------------------------------------------------------


def test_worker_prefetches_when_no_other_can_start_the_tasks(rig):
    peer, submitter = rig.connect(), rig.connect()
    rid = peer.ask(m.ClaimTask, peer.register(1), 1, [], 10, 20_000, 2)
    rig.settle()
    submitter.submit(*[task(number) for number in range(5)])
    assert len(peer.reply(rid).grants) == 5


def test_worker_gets_only_its_free_slots_if_another_is_waiting(rig):
    peer, other, submitter = rig.connect(), rig.connect(), rig.connect()
    first = peer.ask(m.ClaimTask, peer.register(1), 1, [], 10, 20_000, 2)
    second = other.ask(m.ClaimTask, other.register(2), 1, [], 10, 20_000, 2)
    rig.settle()
    submitter.submit(*[task(number) for number in range(5)])
    assert len(peer.reply(first).grants) == 2
    assert len(other.reply(second).grants) == 3


def test_claim_without_a_free_slot_is_never_parked(rig):
    peer = rig.connect()
    session = peer.register(1)
    rid = peer.ask(m.ClaimTask, session, 1, [], 10, 20_000, 0)
    rig.settle()
    assert peer.reply(rid).grants == []
    peer.submit(task(1, timeout_ms=10), task(2))
    index = rig.node.last_index
    assert peer.call(m.ClaimTask, session, 2, [], 10, 20_000, 0).grants == []
    assert len(peer.call(m.ClaimTask, session, 3, [], 10, 20_000, 1).grants) == 2
    assert rig.node.last_index == index + 2


@pytest.mark.parametrize("link", [{"order_key": "k"}, {"depends_on": ((task_id(1), ON_DONE),)}])
@pytest.mark.parametrize("claims_first", [True, False])
def test_successor_is_granted_in_the_entry_of_its_predecessors_outcome(link, claims_first):
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1, order_key=link.get("order_key")), task(2, **link))
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    claim = peer.send_claim(session, 2, 1, 30_000) if claims_first else None
    rig.settle()
    report = peer.ask(m.TaskResult, session, [complete(grant)])
    claim = claim or peer.send_claim(session, 2, 1, 30_000)
    rig.settle()
    assert (len(peer.reply(claim).grants), peer.reply(claim).index) == (1, peer.reply(report).index)
