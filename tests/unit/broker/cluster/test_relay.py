"""Tests for the relay between two brokers. ``far`` is the leader, and ``near`` relays its clients' requests.

The tests deliver the messages between the brokers explicitly, so any of them can be delayed or lost.
"""

from collections import deque

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, Peer, complete, task, task_id
from tq.auth.permissions import Permission
from tq.broker.cluster.relay import REPLY, Relay, RelaySink
from tq.broker.core import framing
from tq.broker.core.connection import Connection
from tq.broker.core.principal import ADMIN_KEY_FILE_CLIENT, KEYLESS_LOCAL_CLIENT, UNRESTRICTED, Principal
from tq.errors import BrokerUnavailable, InternalError, NotLeader
from tq.model import cbor
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.sim.random import SeededRandom


class Two:
    def __init__(self) -> None:
        self.leader_rig, self.follower_rig = BrokerRig(1), BrokerRig(2)
        self.reaches = True
        self.to_leader: deque[bytes] = deque()
        self.to_follower: deque[bytes] = deque()
        self.follower_relay = self.relay(self.follower_rig, self.to_leader, 1)
        self.leader_relay = self.relay(self.leader_rig, self.to_follower, 2)
        self.leader = "leader"
        self.follower_rig.broker.handle_request = self.request  # type: ignore[method-assign]

    def relay(self, rig: BrokerRig, out: deque[bytes], seed: int) -> Relay:
        def send(peer: str, message: bytes) -> bool:
            assert peer in ("leader", "follower", "third")
            if self.reaches:
                out.append(message)
            return self.reaches

        def open_connection(sink: RelaySink, peer: str, _caller: str | None) -> Connection:
            broker = rig.broker
            connection = Connection(sink, peer, broker.unflushed, broker.release_undelivered)
            connection.protocol.skip_hello()
            broker.connections[connection] = None
            return connection

        return Relay(SeededRandom(seed), send, open_connection)

    def deliver_to_leader(self, message: bytes) -> None:
        connection = self.leader_relay.on_message("follower", message)
        if connection is not None:
            framing.handle_buffered_requests(self.leader_rig.broker, connection)

    def request(self, connection: Connection, message: m.Message) -> None:
        if isinstance(message, m.Hello):
            self.follower_rig.broker.dispatcher.dispatch(connection, message)
            return
        try:
            self.follower_relay.forward(self.leader, connection, message)
        except NotLeader as error:
            connection.send_error(message.rid, error)  # type: ignore[attr-defined]

    def carry(self) -> None:
        """Deliver messages until none is in transit and both brokers are idle."""
        while True:
            self.follower_rig.settle()
            self.leader_rig.settle()
            if not self.to_leader and not self.to_follower:
                return
            while self.to_leader:
                self.deliver_to_leader(self.to_leader.popleft())
            while self.to_follower:
                self.follower_relay.on_message("leader", self.to_follower.popleft())
            self.follower_rig.broker.flush()

    def ask(self, client: Peer, kind: type[m.Message], *fields: object) -> int:
        rid = client.ask(kind, *fields)
        self.carry()
        return rid

    def call(self, client: Peer, kind: type[m.Message], *fields: object) -> object:
        return client.reply(self.ask(client, kind, *fields))

    def register(self, client: Peer, number: int = 1) -> bytes:
        session = b"session%09d" % number
        self.call(client, m.RegisterWorker, session, f"worker-{number}", ["work"], ["default"])
        return session


def test_leader_responds_as_to_a_direct_client() -> None:
    two = Two()
    client = two.follower_rig.connect()
    submitted = two.call(client, m.SubmitTask, [task(1), task(2)])
    assert isinstance(submitted, m.SubmitReply)
    assert two.leader_rig.connect().state(task_id(2)) == "pending"
    session = two.register(client)
    claimed = two.call(client, m.ClaimTask, session, 1, [], 2, 0)
    assert isinstance(claimed, m.ClaimReply)
    items = [complete(grant) for grant in claimed.grants]
    assert two.call(client, m.TaskResult, session, items).items == [0, 0]  # type: ignore[attr-defined]
    assert two.leader_rig.connect().state(task_id(1)) == "completed"
    assert len(two.leader_rig.broker.connections) == 3  # The relayed connection, and the two of this test.


def test_concurrent_clients_get_their_own_responses() -> None:
    two = Two()
    clients = [two.follower_rig.connect() for _ in range(5)]
    requests = []
    for round_ in range(4):
        for number, client in enumerate(clients):
            requests.append((client, client.ask(m.SubmitTask, [task(number * 10 + round_)]), number * 10 + round_))
    two.carry()
    for client, rid, number in requests:
        client.reply(rid)
        assert two.leader_rig.connect().state(task_id(number)) == "pending"


def test_leader_error_is_passed_through() -> None:
    two = Two()
    client = two.follower_rig.connect()
    from tq.errors import SessionLost

    with pytest.raises(SessionLost):
        two.call(client, m.ClaimTask, b"s" * 16, 1, [], 1, 0)


def test_parked_claim_is_woken_and_cancellation_is_pushed() -> None:
    two = Two()
    worker = two.follower_rig.connect()
    session = two.register(worker)
    rid = two.ask(worker, m.ClaimTask, session, 1, [], 1, 30_000)
    assert not worker.has_reply(rid)
    other = two.leader_rig.connect()
    other.submit(task(7))
    two.carry()
    assert len(worker.reply(rid).grants) == 1
    other.call(m.CancelTask, [task_id(7)], 5_000)
    two.carry()
    assert [type(push) for push in worker.pushes] == [m.CancelRunning]


def test_parked_claim_ends_with_its_client() -> None:
    two = Two()
    worker = two.follower_rig.connect()
    session = two.register(worker)
    two.ask(worker, m.ClaimTask, session, 1, [], 1, 30_000)
    assert len(two.leader_rig.broker.leadership.claims) == 1
    worker.close()
    two.carry()
    assert len(two.leader_rig.broker.leadership.claims) == 0
    assert two.follower_relay.statistics() == two.leader_relay.statistics() == {"outgoing": 0, "incoming": 0}


def test_claim_is_abandoned_through_the_relay() -> None:
    two = Two()
    worker = two.follower_rig.connect()
    session = two.register(worker)
    rid = two.ask(worker, m.ClaimTask, session, 1, [], 1, 30_000)
    assert len(two.leader_rig.broker.leadership.claims) == 1
    two.ask(worker, m.GiveUp, rid, [session, 1])
    assert len(two.leader_rig.broker.leadership.claims) == 0
    assert worker.reply(rid).grants == []
    other = two.leader_rig.connect()
    other.submit(task(7))
    assert other.get(task_id(7))["state"] == "pending"


def test_undeliverable_grants_are_released_immediately() -> None:
    two = Two()
    worker = two.follower_rig.connect()
    session = two.register(worker)
    two.ask(worker, m.ClaimTask, session, 1, [], 1, 30_000)
    two.reaches = False
    other = two.leader_rig.connect()
    other.submit(task(7))
    two.leader_rig.settle()
    actual = other.get(task_id(7))
    assert (actual["state"], actual["attempt"], actual["crashes"]) == ("pending", 0, 0)


def test_requests_in_flight_fail_once_when_the_link_is_lost() -> None:
    two = Two()
    client = two.follower_rig.connect()
    rids = [client.ask(m.SubmitTask, [task(number)]) for number in range(3)]
    two.follower_rig.settle()
    two.to_leader.clear()
    two.follower_relay.on_peer_lost("leader")
    two.follower_rig.broker.flush()
    for rid in rids:
        with pytest.raises(BrokerUnavailable, match="is unknown"):
            client.reply(rid)
    two.carry()
    assert two.follower_relay.statistics()["outgoing"] == 0
    two.call(client, m.SubmitTask, [task(1)])


def test_response_after_link_loss_is_ignored() -> None:
    two = Two()
    client = two.follower_rig.connect()
    rid = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    while two.to_leader:
        two.deliver_to_leader(two.to_leader.popleft())
    two.leader_rig.settle()
    late = list(two.to_follower)
    assert late
    two.to_follower.clear()
    two.follower_relay.on_peer_lost("leader")
    for message in late:
        two.follower_relay.on_message("leader", message)
    two.follower_rig.broker.flush()
    with pytest.raises(BrokerUnavailable):
        client.reply(rid)


def test_unreachable_leader_rejects_without_effect() -> None:
    two = Two()
    client = two.follower_rig.connect()
    two.reaches = False
    with pytest.raises(NotLeader):
        two.call(client, m.SubmitTask, [task(1)])


def test_leader_change_fails_requests_in_flight_and_uses_the_new_leader() -> None:
    two = Two()
    client = two.follower_rig.connect()
    rid = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    two.to_leader.clear()
    two.leader = "third"
    later = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    with pytest.raises(BrokerUnavailable, match="leader changed"):
        client.reply(rid)
    assert not client.has_reply(later)


def test_requests_at_another_node_fail_when_a_leader_is_known() -> None:
    """Otherwise, they would wait forever on a working link to a paused or unresponsive node."""
    two = Two()
    client = two.follower_rig.connect()
    rid = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    two.follower_relay.on_leader_changed("leader")
    two.follower_rig.broker.flush()
    assert not client.has_reply(rid)
    two.follower_relay.on_leader_changed("third")
    two.follower_rig.broker.flush()
    with pytest.raises(BrokerUnavailable, match="leader changed"):
        client.reply(rid)


def test_requests_in_flight_fail_without_a_leader() -> None:
    two = Two()
    client = two.follower_rig.connect()
    rid = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    two.follower_relay.on_leader_changed(None)
    two.follower_rig.broker.flush()
    with pytest.raises(BrokerUnavailable, match="leader was lost"):
        client.reply(rid)


def test_link_that_breaks_while_requests_are_failed_fails_each_once() -> None:
    two = Two()

    def send(peer: str, _message: bytes) -> bool:
        if not two.reaches:
            two.follower_relay.on_peer_lost(peer)
        return two.reaches

    two.follower_relay = Relay(SeededRandom(1), send, lambda *_: pytest.fail("the follower opens no connection"))
    requests = [
        (client, client.ask(m.SubmitTask, [task(1)]))
        for client in (two.follower_rig.connect(), two.follower_rig.connect())
    ]
    two.follower_rig.settle()
    two.reaches = False
    two.follower_relay.on_leader_changed("third")
    two.follower_rig.broker.flush()
    assert [type(client.error(rid)) for client, rid in requests] == [BrokerUnavailable] * 2
    assert two.follower_relay.is_idle


def test_undeliverable_response_causes_a_later_close() -> None:
    """The link fails only in the return direction, and the client must not wait forever."""
    two = Two()
    client = two.follower_rig.connect()
    rid = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    while two.to_leader:
        two.deliver_to_leader(two.to_leader.popleft())
    two.reaches = False
    two.leader_rig.settle()
    two.leader_relay.resend_closes()
    two.reaches = True
    two.leader_relay.resend_closes()
    two.carry()
    with pytest.raises(BrokerUnavailable, match="is unknown"):
        client.reply(rid)
    assert two.leader_relay.statistics()["incoming"] == 0
    two.leader_relay.resend_closes()
    assert not two.to_follower


def test_response_lost_in_transit_causes_a_later_close() -> None:
    two = Two()
    client = two.follower_rig.connect()
    rid = client.ask(m.SubmitTask, [task(1)])
    two.follower_rig.settle()
    while two.to_leader:
        two.deliver_to_leader(two.to_leader.popleft())
    two.leader_rig.settle()
    two.to_follower.clear()
    two.reaches = False
    two.leader_relay.on_peer_lost("follower")
    two.reaches = True
    two.leader_relay.resend_closes()
    two.carry()
    with pytest.raises(BrokerUnavailable, match="is unknown"):
        client.reply(rid)


def test_client_closed_during_link_loss_is_closed_on_the_leader_later() -> None:
    two = Two()
    worker = two.follower_rig.connect()
    session = two.register(worker)
    two.ask(worker, m.ClaimTask, session, 1, [], 1, 30_000)
    two.reaches = False
    two.follower_relay.on_peer_lost("leader")
    assert two.leader_relay.statistics()["incoming"] == 1
    two.reaches = True
    two.follower_relay.resend_closes()
    two.carry()
    assert two.leader_relay.statistics()["incoming"] == 0
    other = two.leader_rig.connect()
    other.submit(task(7))
    two.leader_rig.settle()
    assert other.get(task_id(7))["state"] == "pending"  # The claim of a disconnected client has not taken it.


def test_stopping_leader_responds_and_its_goaway_is_not_forwarded() -> None:
    two = Two()
    worker = two.follower_rig.connect()
    session = two.register(worker)
    rid = two.ask(worker, m.ClaimTask, session, 1, [], 1, 30_000)
    two.leader_rig.stop()
    two.carry()
    assert worker.reply(rid).grants == []
    assert worker.pushes == []


def test_connection_ids_are_not_reused_after_a_restart() -> None:
    two = Two()
    client = two.follower_rig.connect()
    two.call(client, m.SubmitTask, [task(1)])
    first = next(iter(two.follower_relay._outgoing))
    restarted = two.relay(two.follower_rig, two.to_leader, 3)
    restarted.on_message("leader", cbor.dumps([REPLY, first, encode(m.PingReply(1, 1))]))
    assert restarted.statistics() == {"outgoing": 0, "incoming": 0}


@pytest.mark.parametrize("message", [None, [], [9, b"x"], [0, b"x"], [2, "x"]])
def test_malformed_relay_message_stops_the_node(message: object) -> None:
    with pytest.raises(InternalError, match="relay message"):
        Two().follower_relay.on_message("leader", cbor.dumps(message))


def test_relay_is_idle_when_only_long_polls_are_pending() -> None:
    """Parked claims end with their connection, and their grants are released, so shutdown need not wait for them."""
    two = Two()
    client = two.follower_rig.connect()
    session = two.register(client)
    assert two.follower_relay.is_idle
    client.ask(m.SubmitTask, [task(1)], False)
    two.follower_rig.settle()
    assert not two.follower_relay.is_idle
    two.carry()
    assert two.follower_relay.is_idle
    assert len(two.call(client, m.ClaimTask, session, 1, [], 5, 1_000).grants) == 1  # type: ignore[attr-defined]
    two.ask(client, m.ClaimTask, session, 2, [], 5, 5_000)
    assert two.follower_relay.is_idle
    two.ask(client, m.PeekSignal, task_id(1), "approved", 0, 5_000)
    assert two.follower_relay.is_idle
    client.ask(m.ClaimTask, session, 3, [], 5, 0)
    two.follower_rig.settle()
    assert not two.follower_relay.is_idle


def test_idle_check_cost_is_independent_of_client_count() -> None:
    """The check runs at every tick."""
    two = Two()
    costs = []
    for count in (5, 50):
        for number in range(count):
            client = two.follower_rig.connect()
            client.ask(m.ClaimTask, b"%016d" % number, 1, ["default"], 1, 1_000)
        two.follower_rig.settle()
        costs.append(count_bytecodes(lambda: two.follower_relay.is_idle))
    assert costs[0] == costs[1]


KEYED = Principal("ci", "0123456789ab", Permission.SUBMIT)


@pytest.mark.parametrize(
    ("principal", "reported"),
    [
        (UNRESTRICTED, [[["none", "client"]], []]),
        (KEYLESS_LOCAL_CLIENT, [[["local", "client"]], [["local", "client"]]]),
        (ADMIN_KEY_FILE_CLIENT, [[["file-admin", "client"]]] * 2),
        (KEYED, [[["0123456789ab", "client"]]] * 2),
    ],
)
def test_principal_is_sent_to_the_leader(principal: Principal, reported: list[list[object]]) -> None:
    sent: list[list[object]] = []
    client = BrokerRig().connect()
    client.connection.principal = principal
    relay = Relay(
        SeededRandom(1), lambda _peer, data: sent.append(cbor.loads(data)) is None, lambda *_: client.connection
    )
    for rid in (1, 2):
        relay.forward("leader", client.connection, m.Workers(rid))
    assert [message[3:] for message in sent] == reported
