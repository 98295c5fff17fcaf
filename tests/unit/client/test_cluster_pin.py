"""A running client stays with its cluster, and switches only to a cluster that has replaced it."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import attrs
import pytest

from tests.unit.client.rig import CoreRig
from tq import App
from tq.client.core import ClientCore, Connect, State
from tq.client.requests import Call, Subscription
from tq.contrib import celery_clients
from tq.errors import BrokerUnavailable
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation, format_address, parse
from tq.protocol.cluster_pin import NO_CLUSTER, REPLACEMENT_WAIT_MS, ClusterPin, WrongBroker
from tq.protocol.connection import BrokerConnection
from tq.protocol.peer import REMOVED, RESTORED

OURS, OTHER = b"O" * 16, b"X" * 16
THREE = ("a:1", "b:1", "c:1")


@attrs.frozen
class Node:
    cluster_id: bytes
    members: Sequence[str] = ()
    features: Sequence[str] = ()
    leader: str | None = None

    def hello(self) -> m.HelloReply:
        return m.HelloReply(0, 1, list(self.features), {}, 1_000, self.cluster_id, "n", self.leader, "tq/test", 0)


def cluster(cluster_id: bytes, members: Sequence[str]) -> dict[str, Node]:
    return dict.fromkeys(members, Node(cluster_id, members))


class Network(CoreRig):
    """A client core and the brokers that answer at each address."""

    def __init__(self, brokers: str, nodes: dict[str, Node], reach_ms: int | None = None) -> None:
        super().__init__()
        self.switches: list[bytes] = []
        pin = ClusterPin(lambda _old, new, _address: self.switches.append(new))
        self.core = ClientCore(AddressRotation(parse(brokers), pin), self.clock, self.random, "test", reach_ms)
        self.nodes = nodes
        self.served_by: Node | None = None
        self.call()

    def change(self, nodes: dict[str, Node]) -> None:
        self.nodes = nodes
        self.core.on_connection_lost("reset")

    def call(self, timeout_ms: int = 30_000) -> Call:
        """Run one request until it is answered or fails."""
        deadline_ms = self.clock.monotonic_ms() + timeout_ms
        call = self.ping(deadline_ms)
        self.served_by = None
        while not call.done:
            if self.clock.monotonic_ms() >= deadline_ms:
                self.core.give_up(call)
            elif self.core.state is State.READY:
                self.served_by = self.nodes[str(self.core.address)]
                self.requests = self.read()
                self.reply(m.PingReply(self.requests[-1].rid, 70))
            elif isinstance(step := self.step(), Connect):
                self._greet(self.nodes.get(format_address(step.address)))
            elif not call.done:
                self.clock.advance_ms(10)
        self.step()
        return call

    def _greet(self, node: Node | None) -> None:
        if node is None:
            self.core.on_connect_failed("Connection refused")
            return
        self.peer = BrokerConnection()
        self.core.on_connected()
        self.read()
        self.reply(node.hello(), *([m.Nodes(list(node.members), True)] if node.members else []))

    def reaches(self, timeout_ms: int = 30_000) -> bytes | None:
        self.call(timeout_ms)
        return None if self.served_by is None else self.served_by.cluster_id


@pytest.mark.parametrize("brokers", ["a:1", "a:1,b:1,c:1"])
@pytest.mark.parametrize("features", [[], [RESTORED]])
def test_one_reachable_member_keeps_the_client(brokers: str, features: list[str]) -> None:
    network = Network(brokers, cluster(OURS, THREE))
    for _ in range(5):
        network.change({"a:1": Node(OTHER, features=features), "c:1": Node(OURS, THREE)})
        assert network.reaches() == OURS
        network.clock.advance_ms(2 * REPLACEMENT_WAIT_MS)
    assert network.switches == []


def test_the_address_of_a_former_member_is_not_followed_during_an_outage() -> None:
    network = Network("a:1,b:1,c:1", cluster(OURS, THREE))
    network.reply(m.Nodes(["b:1", "c:1", "d:1"], True))
    network.change({"a:1": Node(OTHER)})
    error = network.call().error
    assert isinstance(error, BrokerUnavailable)
    assert OTHER.hex() in error.message
    network.nodes["d:1"] = Node(OURS)
    assert network.reaches() == OURS


def test_an_unrelated_broker_in_the_list_is_never_used() -> None:
    network = Network("a:1,b:1", {"a:1": Node(OURS), "b:1": Node(OTHER)})
    network.change({"b:1": Node(OTHER)})
    assert network.reaches() is None


def test_a_single_broker_that_was_recreated_is_followed_immediately() -> None:
    network = Network("a:1", {"a:1": Node(OURS)})
    network.change({"a:1": Node(OTHER)})
    assert network.reaches(timeout_ms=10) == OTHER
    assert network.switches == [OTHER]


@pytest.mark.parametrize("brokers", ["a:1", "a:1,b:1,c:1"])
@pytest.mark.parametrize("reach_ms", [None, 0])
def test_a_recreated_cluster_is_followed_after_the_wait(brokers: str, reach_ms: int | None) -> None:
    network = Network(brokers, cluster(OURS, THREE), reach_ms)
    network.change(cluster(OTHER, THREE))
    assert network.reaches(timeout_ms=REPLACEMENT_WAIT_MS - 100) is None
    network.clock.advance_ms(600_000)
    assert network.reaches(timeout_ms=500) == OTHER
    assert network.switches == [OTHER]


def test_attempts_from_before_an_idle_period_do_not_count() -> None:
    network = Network("a:1,b:1,c:1", cluster(OURS, THREE))
    network.change({"a:1": Node(OTHER), "b:1": Node(OTHER)})
    assert network.reaches(timeout_ms=1_000) is None
    network.clock.advance_ms(600_000)
    network.nodes = {"a:1": Node(OTHER), "b:1": Node(OTHER), "c:1": Node(OTHER)} | {network.tried[-1]: Node(OURS)}
    assert network.reaches() == OURS


def test_a_restored_cluster_is_followed_at_any_given_address_despite_a_removed_node() -> None:
    network = Network("a:1,z:1", cluster(OURS, THREE))
    network.change({"a:1": Node(OURS, features=[REMOVED]), "z:1": Node(OTHER, features=[RESTORED])})
    assert network.reaches() == OTHER


@pytest.mark.parametrize(
    ("leader", "features", "is_followed"), [(None, [RESTORED], True), ("a:1", [RESTORED], False), (None, [], False)]
)
def test_a_new_program_leaves_a_leaderless_node_only_for_a_restored_cluster(
    leader: str | None, features: list[str], is_followed: bool
) -> None:
    addresses = AddressRotation(parse("a:1,b:1,c:1"))
    addresses.admit(Node(OURS, leader=leader).hello(), addresses.next_address(), 0)
    with suppress(WrongBroker):
        addresses.admit(Node(OTHER, features=features, leader="b:1").hello(), addresses.next_address(), 0)
    assert addresses.pin.cluster_id == (OTHER if is_followed else OURS)


def test_a_client_that_first_connected_during_an_election_stays_once_it_was_served() -> None:
    network = Network("a:1,b:1,c:1", {"a:1": Node(OURS, THREE, leader=None)})
    network.change({"b:1": Node(OTHER, features=[RESTORED], leader="b:1"), "c:1": Node(OURS, THREE)})
    assert network.reaches() == OURS


def test_a_removed_node_sends_the_client_to_a_member() -> None:
    member = Node(OURS, ["b:1"])
    network = Network("a:1", {"a:1": Node(OURS, features=[REMOVED], leader="b:1"), "b:1": member})
    assert network.served_by is member


def test_a_node_without_a_cluster_changes_nothing() -> None:
    network = Network("a:1", {"a:1": Node(NO_CLUSTER)})
    for cluster_id in (OURS, NO_CLUSTER):
        network.change({"a:1": Node(cluster_id)})
        assert network.reaches() == cluster_id
    assert (network.core.cluster_id, network.switches) == (OURS, [])


def test_an_event_stream_continues_in_a_replacement_with_a_shorter_log() -> None:
    network = Network("a:1", {"a:1": Node(OURS)})
    received: list[Any] = []
    subscription = Subscription(None, None, received.append)
    network.core.subscribe(subscription, None)
    network.reply(m.SubscribeReply(network.read()[0].rid, 70, True))
    network.change({"a:1": Node(OTHER)})
    network.call()
    rid, event = network.requests[0].rid, [3, 0, 0, b"i" * 16, 5, "default", "echo", 0, None]
    network.reply(m.SubscribeReply(rid, 2, True), m.Event(rid, [event]))
    assert received == [[event]]
    assert not subscription.complete


def test_a_switch_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    addresses = AddressRotation([("a", 1)], ConnectionOptions("a:1").pin)
    for cluster_id in (OURS, OTHER):
        addresses.admit(Node(cluster_id).hello(), addresses.next_address(), 0)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert OURS.hex() in record.getMessage()
    assert OTHER.hex() in record.getMessage()


def test_later_clients_of_an_app_or_of_celery_share_the_pin() -> None:
    app, url = App("pinned.test:1,pinned.test:2"), "tq://pinned.test:3,pinned.test:4"
    for new_client in (app._connect, lambda: celery_clients.create_client(url, {})):
        with new_client() as first, new_client() as second:
            one, two = first._connection_options.addresses
            first._connection_options.pin.check(Node(OURS).hello(), one)
            with pytest.raises(WrongBroker):
                second._connection_options.pin.check(Node(OTHER).hello(), two)
