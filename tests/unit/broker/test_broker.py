"""Tests for the whole broker, from the wire to the disk, across restarts and with misbehaving clients."""

import pytest

from tests.unit.broker.rig import BrokerRig, Peer, complete, id_of, lease, task, task_id
from tq import limits
from tq.broker.core.periodic import IDLE_TICK_MS, TICK_MS
from tq.broker.core.routing import HOLD_MS
from tq.config import Config
from tq.errors import DataDamaged, StorageFailed
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.protocol.connection import ClientConnection
from tq.raft.log.segments import PREALLOCATED_BYTES
from tq.sim.disk import PowerLoss
from tq.sim.random import SeededRandom


def test_task_round_trip():
    rig = BrokerRig()
    peer = rig.connect()
    assert peer.submit(task(1)).items == [0]
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    assert peer.report(session, complete(grant)) == [0]
    assert peer.state(task_id(1)) == "completed"


def test_broker_is_idle_while_it_waits_for_a_distant_checkpoint():
    rig = BrokerRig(settings=Config())
    rig.connect().submit(task(1))
    rig.advance_ms(200)
    assert (rig.store.checkpointed_index, rig.broker.tick_delay_ms()) == (0, IDLE_TICK_MS)


def test_idle_broker_ticks_less_often():
    rig = BrokerRig()
    peer = rig.connect()
    broker = rig.broker
    stirs = []
    broker.request_tick = lambda: stirs.append(broker.applied_index)
    rig.advance_ms(1_000)
    assert broker.tick_delay_ms() == IDLE_TICK_MS
    assert not stirs
    peer.submit(task(1, delay_ms=1_100))
    assert stirs
    assert broker.tick_delay_ms() == TICK_MS, "a checkpoint is due"
    rig.advance_ms(1_000)
    assert TICK_MS <= broker.tick_delay_ms() <= 100, "the idle interval does not delay a timer"
    rig.advance_ms(1_000)
    assert broker.tick_delay_ms() == IDLE_TICK_MS
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    rig.advance_ms(1_000)
    assert broker.tick_delay_ms() == TICK_MS, "a lease may expire"
    peer.report(session, complete(grant))
    rig.advance_ms(1_000)
    assert broker.tick_delay_ms() == IDLE_TICK_MS
    peer.submit(task(2))
    rig.advance_ms(1_000)
    stirs.clear()
    peer.ask(m.WaitTask, task_id(2), 100)
    rig.settle()
    assert stirs, "the new wait adds an earlier deadline"
    assert broker.tick_delay_ms() <= 100


# ---- durable before visible ---------------------------------------------------------------------------


def test_no_response_is_sent_before_its_sync():
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    rid = peer.ask(m.SubmitTask, [task(1)])
    rig.advance_ms(2_000)
    assert rid not in peer.answers
    ping = peer.ask(m.Ping)
    rig.settle()
    assert ping in peer.answers, "the event loop keeps running during a sync"
    rig.finish_sync()
    assert peer.reply(rid).items == [0]


def test_many_clients_share_one_sync():
    rig = BrokerRig(has_late_sync=True)
    peers = [rig.connect() for _ in range(50)]
    peers[0].ask(m.SubmitTask, [task(0)])
    rig.settle()
    before = rig.node.statistics().syncs
    rids = [peer.ask(m.SubmitTask, [task(number)]) for number, peer in enumerate(peers, 1)]
    rig.settle()
    rig.finish_sync()
    rig.finish_sync()
    assert all(peer.reply(rid).items == [0] for peer, rid in zip(peers, rids, strict=True))
    assert rig.node.statistics().syncs - before == 2


def test_failed_sync_stops_the_node_without_responses():
    rig = BrokerRig()
    peer = rig.connect()
    rig.disk.fail_sync()
    rid = peer.ask(m.SubmitTask, [task(1)])
    with pytest.raises(StorageFailed):
        rig.settle()
    assert rid not in peer.answers
    with pytest.raises(StorageFailed):
        rig.passes.run_once()


@pytest.mark.parametrize("error", [StorageFailed, DataDamaged])
def test_unreadable_store_stops_the_node_without_responses(monkeypatch, error):
    rig = BrokerRig()
    peer = rig.connect()

    def fail(_table, _key):
        raise error("the store is closed")

    monkeypatch.setattr(rig.store.txn, "get", fail)
    rid = peer.ask(m.GetTask, task_id(1))
    with pytest.raises(error):
        rig.settle()
    assert rid not in peer.answers


def test_full_disk_stops_the_node_without_responses():
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1))
    rig.disk.fill_after(50)
    rid = peer.ask(m.SubmitTask, [task(2, payload=bytes(PREALLOCATED_BYTES))])
    with pytest.raises(StorageFailed):
        rig.settle()
    assert rid not in peer.answers
    rig.disk.fill_after(1 << 40)
    rig.lose_power()
    rig.start()
    assert rig.connect().state(task_id(1)) == "pending"


@pytest.mark.parametrize("seed", range(15))
def test_acknowledged_writes_survive_power_loss_at_any_point(seed):
    random = SeededRandom(seed)
    rig = BrokerRig(seed)
    peer = rig.connect()
    session = peer.register()
    rig.disk.stop_at(rig.disk.steps + 1 + random.below(60))
    accepted, done, fences = [], [], []
    try:
        for number in range(1, 200):
            peer.submit(task(number))
            accepted.append(number)
            (grant,) = peer.claim(session, number)
            fences.append(grant[3])
            peer.report(session, complete(grant, b"%d" % number))
            done.append(number)
            rig.advance_ms(20)
    except PowerLoss:
        pass
    else:
        raise AssertionError(f"seed {seed}: the power did not go")
    rig.lose_power()
    rig.start()
    peer = rig.connect()
    for number in accepted:
        actual = peer.get(task_id(number))
        if number in done:
            assert (actual["state"], actual["result"]) == ("completed", b"%d" % number), f"seed {seed}"
    peer.submit(task(1_000, priority=255))
    (grant,) = peer.claim(peer.register(2), 1)
    assert id_of(grant) == task_id(1_000)
    assert grant[3] > max(fences, default=0), f"seed {seed}: a fence repeats"


# ---- restarts -----------------------------------------------------------------------------------------


def test_sessions_and_leases_survive_a_restart():
    rig = BrokerRig()
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1), task(2))
    (grant,) = peer.claim(session, 1)
    rig.restart()
    peer = rig.connect()
    assert peer.heartbeat(session, lease(grant)).lost == []
    assert peer.report(session, complete(grant)) == [0]
    assert [id_of(grant) for grant in peer.claim(session, 2)] == [task_id(2)]
    (worker,) = peer.call(m.Workers).workers
    assert worker["name"] == "worker-1"


def test_claim_whose_reply_was_lost_in_a_crash_is_repeated():
    rig = BrokerRig()
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1))
    peer.is_reading = False
    peer.send_claim(session, 1)
    rig.settle()
    rig.restart()
    (grant,) = rig.connect().claim(session, 1)
    assert (id_of(grant), grant[1]) == (task_id(1), 1)


def test_only_reads_are_served_before_the_leader_is_ready():
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    rid = peer.ask(m.SubmitTask, [task(1)])
    rig.settle()
    rig.finish_sync()
    assert peer.reply(rid)
    rig.broker.router.is_serving = False
    rid = peer.ask(m.SubmitTask, [task(2)])
    rig.settle()
    assert peer.call(m.GetTask, task_id(1))
    assert rid not in peer.answers, "it is the leader and will serve soon"
    rig.clock.advance_ms(HOLD_MS)
    rig.broker.tick()
    rig.settle()
    assert isinstance(peer.answers[rid], m.ErrorReply)


def test_log_time_continues_across_a_restart_with_the_clock_set_back():
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1, delay_ms=60_000))
    created = peer.get(task_id(1))["created_ms"]
    rig.clock.jump_wall_ms(-3_600_000)
    rig.restart()
    peer = rig.connect()
    peer.submit(task(2))
    assert peer.get(task_id(2))["created_ms"] >= created
    assert peer.state(task_id(1)) == "scheduled"
    (node,) = peer.call(m.ClusterStatus).status["nodes"]
    assert node["log_time_ahead_ms"] > 3_000_000


def test_checkpoints_do_not_disturb_a_running_worker():
    rig = BrokerRig()
    peer = rig.connect()
    for number in range(1, 40):
        peer.submit(task(number))
        rig.advance_ms(60)
    before = rig.store.checkpointed_index
    assert before > 10
    rig.crash()
    assert rig.store.checkpointed_index == before
    rig.start()
    assert rig.broker.applied_index >= before


# ---- stopping -----------------------------------------------------------------------------------------


def test_graceful_stop_responds_to_requests_in_flight():
    rig = BrokerRig(has_late_sync=True)
    peer, idle = rig.connect(), rig.connect()
    rid = peer.ask(m.SubmitTask, [task(1)])
    rig.settle()
    queued = peer.ask(m.SubmitTask, [task(2)])
    rig.settle()
    rig.stop()
    assert not rig.broker.is_idle
    for peer_ in (peer, idle):
        (goaway,) = peer_.pushes
        assert isinstance(goaway, m.GoAway)
        assert goaway.leader is None, "GOAWAY must not redirect clients to the stopping leader"
    assert rid not in peer.answers
    for _ in range(3):
        rig.finish_sync()
    assert peer.answers[rid].items == [0]
    assert peer.answers[queued].items == [0]
    assert rig.broker.is_idle


def test_requests_after_goaway_are_rejected_not_lost():
    rig = BrokerRig()
    peer = rig.connect()
    rid = peer.ask(m.Ping)
    rig.broker.stop()  # The ping is in flight.
    rig.settle()
    reply = peer.answers[rid]
    assert isinstance(reply, m.ErrorReply)
    assert reply.error[0] == "UNAVAILABLE"
    assert reply.error[2] is True


def test_broker_is_not_idle_while_a_response_is_unread():
    rig = BrokerRig()
    peer = rig.connect(room=2_000)
    peer.submit(task(1, payload=bytes(10_000)))
    peer.is_reading = False
    peer.ask(m.GetTask, task_id(1))
    rig.stop()
    assert not rig.broker.is_idle
    peer.is_reading = True
    rig.settle()
    assert rig.broker.is_idle


def test_stop_with_unauthenticated_connections():
    rig = BrokerRig()
    mute = Peer(rig)
    half = Peer(rig)
    half.send_bytes(b"\x00\x00")
    rig.settle()
    rig.stop()
    assert rig.broker.is_idle
    assert mute.is_closed or mute.pushes


# ---- statistics ---------------------------------------------------------------------------------------


def test_statistics_and_status():
    rig = BrokerRig()
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1), task(2))
    peer.claim(session, 1)
    rig.advance_ms(500)
    stats = peer.call(m.Stats).stats
    assert stats["tasks"]["running"] == 1
    assert stats["tasks"]["pending"] == 1
    assert (stats["workers"], stats["leases"], stats["connections"]) == (1, 1, 1)
    assert ["default", "created", 2] in stats["events"]
    assert stats["proposer"]["queued_commands"] == 0
    assert stats["raft"]["role"] == "LEADER"
    status = peer.call(m.ClusterStatus).status
    (node,) = status["nodes"]
    assert (node["role"], node["reachable"], node["serving"]) == ("leader", True, True)
    assert node["applied"] == node["commit"] == node["last"]
    assert status["cluster"]["name"] == "tq"


def test_same_seed_gives_the_same_run():
    def run() -> tuple[bytes, int]:
        rig = BrokerRig(5)
        peers = [rig.connect() for _ in range(5)]
        for number, peer in enumerate(peers):
            peer.ask(m.SubmitTask, [task(number)])
            peer.ask(m.WaitTask, task_id(0), 100)
        rig.advance_ms(300)
        return rig.node.commit_queue.read(rig.node.last_index, rig.node.last_index + 1)[0].data, rig.disk.steps

    assert run() == run()


# ---- misbehaving clients ------------------------------------------------------------------------------


GARBAGE = {
    "http": b"GET / HTTP/1.1\r\n\r\n",
    "ones": b"\xff" * 4_096,
    "zeros": bytes(4_096),
    "huge length": b"\x7f\xff\xff\xff\x02",
    "sixteen megabytes": (limits.FRAME_BYTES_MAX).to_bytes(4, "big") + b"\x02",
    "a reply": b"\x00\x00\x00\x03\x82\x81\x01",
    "empty": b"\x00\x00\x00\x00",
    "deep": b"\x00\x00\x01\x01\x02" + b"\x81" * 256,
    "not an array": b"\x00\x00\x00\x02\x02\x01",
    "no rid": b"\x00\x00\x00\x02\x1f\x80",
    "text rid": b"\x00\x00\x00\x04\x1f\x81\x61a",
}


@pytest.mark.parametrize("name", GARBAGE)
@pytest.mark.parametrize("after_hello", [False, True], ids=["first", "after hello"])
def test_garbage_closes_only_its_connection(name, after_hello):
    rig = BrokerRig()
    good = rig.connect()
    bad = rig.connect() if after_hello else Peer(rig)
    rid = bad.ask(m.GetTask, task_id(1), 7, 1_000_000) if after_hello else None
    bad.send_bytes(GARBAGE[name])
    rig.settle()
    if name == "sixteen megabytes" and after_hello:
        assert not bad.is_closed  # A frame of the maximum length, so the broker waits for the rest.
    else:
        assert bad.is_closed
        assert bad.fatal is not None
        assert bad.fatal.code == "PROTOCOL"
    assert good.submit(task(1)).items == [0]
    assert rid is None or rid not in bad.answers


def test_duplicate_request_id_in_flight():
    rig = BrokerRig(has_late_sync=True)
    bad = rig.connect()
    data = encode(m.SubmitTask(77, [task(1)]))
    bad.send_bytes(data + data)
    rig.settle()
    assert bad.is_closed
    rig.finish_sync()
    rig.finish_sync()
    good = rig.connect()
    rid = good.ask(m.GetTask, task_id(1))
    assert good.reply(rid).task["state"] == "pending", "the valid request was executed"


def test_requests_before_hello():
    rig = BrokerRig()
    bad = Peer(rig)
    bad.send_bytes(encode(m.Ping(1)))
    rig.settle()
    assert bad.is_closed


def test_client_disconnects_with_a_thousand_requests_in_flight():
    rig = BrokerRig(has_late_sync=True)
    good = rig.connect()
    bad = rig.connect()
    for number in range(limits.REQUESTS_IN_FLIGHT_MAX):
        bad.ask(m.SubmitTask, [task(number)])
    rig.settle()
    bad.vanish()
    rig.settle()
    for _ in range(4):
        rig.finish_sync()
    assert bad.is_closed
    rid = good.ask(m.Ping)
    assert good.reply(rid)
    assert len(rig.broker.connections) == 1


def test_many_workers_claim_and_disconnect():
    rig = BrokerRig()
    good = rig.connect()
    for number in range(1, 40):
        bad = rig.connect()
        session = bad.register(number)
        bad.send_claim(session, 1, 1_000, 30_000)
        rig.settle()
        bad.vanish() if number % 2 else bad.close()
    rig.settle()
    assert len(rig.broker.leadership.claims) == 0
    assert good.submit(task(1)).items == [0]
    assert good.state(task_id(1)) == "pending"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_mangled_requests_are_harmless(seed):
    """Valid requests are corrupted, truncated, duplicated and mixed, and arrive in pieces of any size."""
    random = SeededRandom(seed)
    rig = BrokerRig(seed)
    good = rig.connect()
    good.submit(task(1))
    session = good.register()
    for _ in range(20):
        bad = Peer(rig)
        bad.is_reading = False
        talk = ClientConnection()
        data = bytearray(talk.send(m.Hello(0, 1, 1, "bad")))
        for rid in range(1, 12):
            data += encode(_request(random, rid, session))
        for _ in range(random.below(4)):
            at = random.below(len(data))
            match random.below(3):
                case 0:
                    data[at] ^= 1 << random.below(8)
                case 1:
                    del data[at : at + 1 + random.below(9)]
                case _:
                    data[at:at] = data[at : at + random.below(40)]
        while data:
            size = 1 + random.below(200)
            bad.send_bytes(bytes(data[:size]))
            del data[:size]
            rig.settle()
            if bad.is_closed:
                break
        if random.below(2):
            bad.close()
        rig.advance_ms(random.below(100))
    assert good.call(m.Ping).index, f"seed {seed}"
    assert good.submit(task(99)).items == [0], f"seed {seed}"


def _request(random: SeededRandom, rid: int, session: bytes) -> m.Message:
    id = task_id(random.below(4))
    requests: list[m.Message] = [
        m.Ping(rid),
        m.SubmitTask(rid, [task(random.below(4))] * random.below(3)),
        m.GetTask(rid, id),
        m.WaitTask(rid, id, random.below(1_000)),
        m.ListTasks(rid, {"state": "pending"}),
        m.CancelTask(rid, [id], 100),
        m.RetryTasks(rid, random.bytes(16), [id]),
        m.PurgeTasks(rid, random.bytes(16), None, {"state": "cancelled"}),
        m.RegisterWorker(rid, session, "worker-1", ["work"], ["default"]),
        m.ClaimTask(rid, session, random.below(5), ["default", "default"], 1 + random.below(10), random.below(500)),
        m.TaskResult(rid, session, [[id, random.below(100_000), 0, ["text/plain", b"x"]]]),
        m.Heartbeat(rid, session, [[id, random.below(100_000)]]),
        m.Subscribe(rid, None, [0, 0]),
        m.Unsubscribe(rid, random.below(12)),
        m.GiveUp(rid, random.below(12), [session, random.below(5)] if random.below(2) else None),
        m.DeregisterWorker(rid, random.bytes(16)),
        m.ExplainTask(rid, id),
        m.Stats(rid),
        m.Queues(rid),
        m.Workers(rid),
        m.ClusterStatus(rid),
    ]
    return requests[random.below(len(requests))]


def test_submit_and_claim_latencies_are_recorded() -> None:
    rig = BrokerRig(has_late_sync=True)
    client, worker = rig.connect(), rig.connect()
    rid = worker.ask(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
    rig.settle()
    rig.finish_sync()
    worker.reply(rid)
    claim = worker.send_claim(b"s" * 16, 1, wait_ms=30_000)
    rig.settle()
    submit = client.ask(m.SubmitTask, [task(1)])
    rig.settle()
    rig.clock.advance_ms(300)
    for _ in range(4):
        rig.finish_sync()
    client.reply(submit)
    worker.reply(claim)
    stats = rig.broker.status.node_stats()
    for name in ("submit_seconds", "claim_wait_seconds"):
        reported = stats[name]
        assert (reported["count"], reported["sum"]) == (1, pytest.approx(0.3)), name
        assert dict(reported["buckets"])[0.2] == 0, name
        assert dict(reported["buckets"])[0.5] == 1, name


def test_connections_are_ordered():
    """The order of GOAWAY messages must not vary, or a seed would not reproduce its run."""
    rig = BrokerRig()
    peers = [rig.connect() for _ in range(30)]
    assert list(rig.broker.connections) == [peer.connection for peer in peers]
