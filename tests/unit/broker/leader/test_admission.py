"""Under overload, workers are served first and submitters are slowed down."""

import os
import tracemalloc

import attrs
import pytest
import trio

from tests.unit.broker.rig import SESSION, BrokerRig, Peer, complete, lease, task, task_id
from tests.unit.broker.server.listener import running
from tq import limits
from tq.broker.core import framing
from tq.broker.core.routing import LeaderState, Router
from tq.broker.leader.admission import PAUSE_REQUESTS
from tq.errors import Backpressure
from tq.model.manifest import TaskDeclaration
from tq.protocol import messages as m
from tq.protocol.codec import encode


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def flood(peer: Peer, count: int = 1_000, *, first: int = 1) -> list[int]:
    return [peer.ask(m.SubmitTask, [task(number)]) for number in range(first, first + count)]


def indexes(peer: Peer, rids: list[int]) -> list[int]:
    """Return the log entry of each request. Raise if one was rejected."""
    return [peer.reply(rid).index for rid in rids]


def test_claim_and_outcome_overtake_a_flood_of_submissions(rig):
    submitter, worker = rig.connect(), rig.connect()
    session = worker.register()
    submitter.submit(task(0))
    (grant,) = worker.claim(session, 1)
    submitter.submit(task(5_000))
    submissions = flood(submitter)
    work = [worker.ask(m.TaskResult, session, [complete(grant)]), worker.send_claim(session, 2)]
    last = max(indexes(worker, work))
    assert sum(index <= last for index in indexes(submitter, submissions)) < 250


def test_large_batches_do_not_delay_a_claim(rig):
    submitter, worker = rig.connect(room=limits.MIB), rig.connect()
    session = worker.register()
    before = submitter.submit(task(0)).index
    for first in range(1, 5_000, 1_000):
        submitter.ask(m.SubmitTask, [task(first + offset) for offset in range(1_000)])
    while submitter.has_broker_input:
        submitter.serve()
    assert worker.reply(worker.send_claim(session, 1)).index <= before + 2


def test_connections_take_turns(rig):
    heavy, light = rig.connect(), rig.connect()
    submissions = flood(heavy)
    assert light.submit(task(0)).index <= min(indexes(heavy, submissions)) + 1 < rig.broker.applied_index


def test_requests_keep_their_order_except_for_pings(rig):
    peer = rig.connect()
    rids = [*flood(peer, 500), peer.ask(m.CancelTask, [task_id(500)], 0)]
    ping = peer.call(m.Ping)
    assert ping.index < indexes(peer, rids)[0]
    assert indexes(peer, rids) == sorted(indexes(peer, rids))
    assert peer.state(task_id(500)) == "cancelled"


def test_heartbeat_does_not_wait_behind_its_connections_submissions(rig):
    worker = rig.connect()
    session = worker.register()
    worker.submit(task(0))
    (grant,) = worker.claim(session, 1)
    reconnected = rig.connect()
    flood(reconnected, 500)
    heartbeat = reconnected.ask(m.Heartbeat, session, [lease(grant)])
    reconnected.serve()
    reconnected.take()
    assert reconnected.answers[heartbeat].lost == []


def test_starting_fleet_delays_neither_submitters_nor_reconnecting_workers(rig):
    types = [f"shop.tasks.job{number}" for number in range(300)]
    fleet, submitter, worker = [rig.connect() for _ in range(60)], rig.connect(), rig.connect()
    worker.call(m.RegisterWorker, SESSION, "old", types, ["default"])
    rids = [peer.ask(m.RegisterWorker, b"%016d" % n, "new", types, ["default"]) for n, peer in enumerate(fleet)]
    again = worker.ask(m.RegisterWorker, SESSION, "old", types, ["default"])
    last = max(submitter.submit(task(1)).index, worker.reply(again).index)
    assert sum(peer.reply(rid).index <= last for peer, rid in zip(fleet, rids, strict=True)) < 20


def test_waiting_registrations_take_about_as_much_memory_as_their_frames(rig):
    types = [f"shop.tasks.job{number}" for number in range(300)]
    manifest = [[TaskDeclaration(type_, "default").to_wire() for type_ in types], [], True]
    fields = "new", types, ["default"], {}, None, None, None, manifest
    fleet = [rig.connect() for _ in range(30)]

    def register(number: int) -> int:
        rid = fleet[number].ask(m.RegisterWorker, b"%016d" % number, *fields)
        fleet[number].serve()
        return rid

    rids = [register(number) for number in range(10)]
    assert rig.broker.dispatcher.admission
    tracemalloc.start()
    try:
        rids += [register(number) for number in range(10, 30)]
        bytes_each = tracemalloc.get_traced_memory()[0] / 20
    finally:
        tracemalloc.stop()
    assert bytes_each < 3 * len(encode(m.RegisterWorker(1, SESSION, *fields)))
    for peer, rid in zip(fleet, rids, strict=True):
        peer.reply(rid)
    (version,) = rig.broker.replica.machine.manifests.versions.values()
    assert (list(version.tasks), version.queues) == (types, {"default": 30})


def test_flooding_connection_is_not_read_until_its_requests_are_admitted(rig):
    peer, resumed = rig.connect(), []
    peer.connection.on_resume = lambda: resumed.append(True)
    submissions = flood(peer, 200)
    peer.serve()
    assert len(rig.broker.dispatcher.admission) == PAUSE_REQUESTS
    assert not resumed
    while rig.passes.run_once():
        pass
    assert resumed
    framing.handle_buffered_requests(rig.broker, peer.connection)
    assert peer.reply(submissions[-1]).items == [0]


@pytest.mark.parametrize(
    ("limit", "value"), [("PROPOSER_QUEUE_COMMANDS_MAX", 300), ("PROPOSER_QUEUE_BYTES_MAX", 15_000)]
)
def test_requests_are_rejected_only_at_the_limit(rig, monkeypatch, limit, value):
    monkeypatch.setattr(limits, limit, value)
    peer = rig.connect()
    submissions = flood(peer)
    assert peer.reply(submissions[300]).items == [0]
    assert isinstance(peer.error(submissions[-1]), Backpressure)
    assert peer.reply(flood(peer, 300, first=2_000)[-1]).items == [0]


def test_closed_connection_keeps_its_submissions_but_starts_no_wait(rig):
    peer = rig.connect()
    flood(peer, 300)
    peer.ask(m.WaitTask, task_id(1), 30_000)
    peer.serve()
    peer.connection.close()
    rig.settle()
    assert rig.connect().state(task_id(300)) == "pending"
    assert not len(rig.broker.replica.waits)


def become_follower(rig: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Make the broker forward requests, and return the list that receives its messages to the leader."""
    sent: list[bytes] = []
    rig.broker.router.is_serving = False
    monkeypatch.setattr(Router, "leader_state", LeaderState.REMOTE)
    monkeypatch.setattr(rig.broker.remote_nodes.relay, "_send", lambda _peer, data: sent.append(data) or True)
    return sent


def test_follower_forwards_a_flood_before_its_client_can_disconnect(rig, monkeypatch):
    peer = rig.connect()
    sent = become_follower(rig, monkeypatch)
    flood(peer, 300)
    peer.serve()
    assert len(sent) == 300


def test_former_leader_opens_no_relay_for_a_closed_connection(rig, monkeypatch):
    peer = rig.connect()
    flood(peer, 300)
    peer.serve()
    peer.connection.close()
    become_follower(rig, monkeypatch)
    rig.settle()
    assert not rig.broker.dispatcher.admission
    assert rig.broker.remote_nodes.relay.statistics()["outgoing"] == 0


def test_stopping_broker_responds_to_every_waiting_request(rig):
    peer = rig.connect()
    submissions = flood(peer, 500)
    peer.serve()
    rig.broker.stop()
    assert peer.error(submissions[-1]).retryable
    assert rig.broker.is_idle


def test_submission_latency_includes_the_wait(rig):
    peer = rig.connect()
    flood(peer, 500)
    peer.serve()
    rig.clock.advance_ms(100)
    rig.settle()
    assert rig.broker.statistics.counters.submit_latency.as_dict()["sum"] == pytest.approx(50)


def test_slow_disk_gets_larger_entries(rig, monkeypatch):
    slow = attrs.evolve(rig.node.statistics(), sync_p50_ms=100)
    monkeypatch.setattr(rig.node, "statistics", lambda: slow)
    peer = rig.connect()
    submissions = flood(peer)
    peer.serve()
    rig.tick()
    assert len(set(indexes(peer, submissions))) == 1


async def test_listener_resumes_a_paused_connection():
    async with running() as run:
        client, rids = await run.connect(), range(10, 1_000)
        await client.stream.send_all(b"".join(client.protocol.send(m.SubmitTask(rid, [task(rid)])) for rid in rids))
        for rid in rids:
            assert (await client.answer(rid)).items == [0]


async def test_registrations_are_decoded_over_several_turns():
    async with running() as run:
        fleet = [await run.connect() for _ in range(100)]
        counts = [run.rig.broker.request_count]
        for number, client in enumerate(fleet):  # Nothing is awaited, so all requests arrive in the same turn.
            request = m.RegisterWorker(9, b"%016d" % number, "new", ["work"], ["default"])
            os.write(client.stream.socket.fileno(), client.protocol.send(request))
        while counts[-1] < counts[0] + len(fleet):
            await trio.lowlevel.checkpoint()
            counts.append(run.rig.broker.request_count)
        assert sum(count > counts[0] for count in counts) > 3
