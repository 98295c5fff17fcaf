"""Tests in which three nodes connect over real sockets and exchange messages."""

import copy
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tq.broker.core.address_book import AddressBook
from tq.broker.core.deadlines import Deadlines
from tq.broker.server.peers import PeerNetwork
from tq.config import ClusterSection, Config, NodeSection, PeerEntry
from tq.errors import DataDamaged, ProtocolError
from tq.raft.membership.bootstrap import Identity
from tq.raft.transport.frames import CHANNEL_FORWARD, CHANNEL_RAFT, OUTDATED
from tq.raft.transport.peer_connection import Ident, Rejection
from tq.sim.disk import SimDisk
from tq.system import RealClock, RealRandom


class Here:
    """One node's identity and peer network, and the messages that its Raft node and broker received."""

    def __init__(self, id: str, config: Config, listener: socket.socket, disk: SimDisk | None = None) -> None:
        self.disk = disk or SimDisk()
        self.listener = listener
        self.config = config
        self.raft: list[tuple[str, bytes]] = []
        self.broker: list[tuple[str, int, bytes]] = []
        self.passes: list[int] = []  # The number of messages that each turn found.
        self.changes: list[tuple[str, bool]] = []
        ids = [entry.id for entry in config.cluster.peers]
        self.identity = Identity(self.disk, RealRandom(), node_id=id, peers=ids, has_journal=False)
        self.peers = PeerNetwork(config, self.identity, b"s" * 32, RealClock(), RealRandom())
        self.node: Any = SimpleNamespace(
            receive=self.receive,
            check_incarnation=lambda *_: None,
            is_peer_removed=lambda *_: False,
            membership=SimpleNamespace(
                members=["n1", "n2", "n3"],
                peers=["n2", "n3"],
                voters=("n1", "n2", "n3"),
                records={},
                is_only_voter=False,
                list_index=0,
            ),
            commit_queue=SimpleNamespace(commit_index=0),
            send=None,
            needs_turn=True,
            run_now=self.run_now,
            last_index=0,
        )

    def receive(self, peer: str, message: bytes, incarnation: bytes) -> None:
        assert incarnation == self.identity.initial_members[peer]
        if message == b"nonsense":
            raise ProtocolError("no message of ours")
        self.raft.append((peer, message))

    def run_now(self) -> None:
        self.passes.append(len(self.raft))

    def attach(self) -> None:
        broker: Any = SimpleNamespace(
            config=self.config,
            deadlines=Deadlines(RealClock(), lambda: None),
            status=SimpleNamespace(),
            remote_nodes=SimpleNamespace(corruption=SimpleNamespace(successor=None)),
            router=SimpleNamespace(address_book=AddressBook(self.config, self.node)),
            leadership=SimpleNamespace(membership=SimpleNamespace(join_requests=SimpleNamespace(entries=[]))),
            on_peer=lambda peer, reachable: self.changes.append((peer, reachable)),
            on_peer_message=lambda *message: self.broker.append(message),
            on_peer_messages_lost=lambda _peer: None,
        )
        self.peers.attach(self.node, broker)


@pytest.fixture
async def three(nursery: trio.Nursery) -> AsyncIterator[list[Here]]:
    listeners = []
    for _ in range(3):
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        listeners.append(listener)
    entries = tuple(
        PeerEntry(f"n{number}", f"127.0.0.1:{listener.getsockname()[1]}", f"127.0.0.1:{number}")
        for number, listener in enumerate(listeners, 1)
    )
    cluster = ClusterSection(peers=entries, secret_file="secret")
    actual = []
    for entry, listener in zip(entries, listeners, strict=True):
        actual.append(Here(entry.id, Config(node=NodeSection(id=entry.id), cluster=cluster), listener))
    yield actual
    nursery.cancel_scope.cancel()
    for listener in listeners:
        listener.close()


async def until(condition: Any) -> None:
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.005)


async def test_three_nodes_form_a_cluster_and_exchange_messages(three: list[Here], nursery: trio.Nursery) -> None:
    for here in three:
        nursery.start_soon(here.peers.run, here.listener)
    with trio.fail_after(60):
        for here in three:
            await here.peers.wait_until_formed()
    assert len({here.identity.cluster_id for here in three}) == 1
    n1, n2, n3 = three
    await until(lambda: n1.peers.table.send("n2", CHANNEL_RAFT, b"nobody is there yet"))
    n1.attach()
    n2.attach()
    await until(lambda: ("n2", True) in n1.changes and ("n1", True) in n2.changes)

    def output(message: bytes) -> bool:
        n1.node.send("n2", message)
        n1.peers.table.send("n2", CHANNEL_FORWARD, message)
        return ("n1", message) in n2.raft and ("n1", CHANNEL_FORWARD, message) in n2.broker

    await until(lambda: output(b"hello"))
    await until(lambda: n2.passes[-1] == len(n2.raft))
    assert n3.raft == n3.broker == []
    # Nodes introduce themselves again when the cluster is formed.
    await until(lambda: n1.peers.statistics()["n2"]["reachable"])
    n1.node.send("n2", b"nonsense")
    await until(lambda: ("n2", False) in n1.changes)  # The connection is closed and opened again.
    passes = len(n2.passes)
    with pytest.raises(ProtocolError):
        n2.peers._on_message(n1.identity.build_ident(), CHANNEL_RAFT, b"nonsense")
    assert len(n2.passes) == passes + 1, "the preceding messages still get a turn"
    await until(lambda: output(b"again"))


async def test_two_nodes_wait_for_the_third(three: list[Here], nursery: trio.Nursery) -> None:
    for here in three[:2]:
        nursery.start_soon(here.peers.run, here.listener)
    await until(lambda: three[0].identity.awaited_peers == ["n3"])
    with trio.move_on_after(0.2) as waiting:
        await three[0].peers.wait_until_formed()
    assert waiting.cancelled_caught


async def test_node_with_another_data_directory_is_visibly_rejected(three: list[Here], nursery: trio.Nursery) -> None:
    for here in three:
        nursery.start_soon(here.peers.run, here.listener)
    with trio.fail_after(60):
        for here in three:
            await here.peers.wait_until_formed()
    n1 = three[0]
    assert n1.peers.statistics()["n2"]["refused"] is None
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        wiped = Here("n2", three[1].config, listener)
        nursery.start_soon(wiped.peers.run, listener)
        await until(lambda: n1.peers.statistics()["n2"]["refused"] is not None)
        assert "cannot rejoin the cluster, because its data directory" in str(n1.peers.statistics()["n2"]["refused"])
        await until(lambda: "rejected this node" in str(wiped.peers.statistics()["n1"]["reason"]))
        with pytest.raises(DataDamaged, match="only voter"):
            await wiped.peers.check_alone()


async def test_single_node_continues_if_a_configured_peer_has_another_cluster(
    three: list[Here], nursery: trio.Nursery
) -> None:
    """This happens when a cluster is about to grow onto a machine that was tried out before."""
    disks = [SimDisk(), SimDisk()]
    for disk, here in zip(disks, three, strict=False):
        Identity(disk, RealRandom(), node_id=here.config.node.id, peers=[], has_journal=False)
    alone, other = (
        Here(here.config.node.id, here.config, here.listener, disk) for here, disk in zip(three, disks, strict=False)
    )
    nursery.start_soon(other.peers.run, other.listener)
    nursery.start_soon(alone.peers.run, alone.listener)
    await until(lambda: "rejected this node" in str(alone.peers.statistics()["n2"]["reason"]))
    assert "data of another cluster" in str(alone.peers.statistics()["n2"]["reason"])
    await alone.peers.check_alone()


async def test_sole_voter_stops_on_learning_that_its_cluster_has_grown(three: list[Here]) -> None:
    """None of the other nodes was reachable when it started."""
    here = three[0]
    here.attach()
    here.peers.table.on_bye(OUTDATED, "of several it is one of those that are refused")
    here.node.membership.is_only_voter = True
    with pytest.raises(DataDamaged, match="only voter"):
        here.peers.table.on_bye(OUTDATED, "n1 runs on an older copy")


async def test_removed_node_learns_of_its_removal_from_logged_members(three: list[Here], nursery: trio.Nursery) -> None:
    for here in three:
        nursery.start_soon(here.peers.run, here.listener)
    with trio.fail_after(60):
        for here in three:
            await here.peers.wait_until_formed()
    n1, _, n3 = three
    n1.node.membership.members, n1.node.is_peer_removed = ["n1", "n2"], lambda *_: True
    n1.attach()
    cluster = ClusterSection(peers=(n3.config.peer_entry,), secret_file="secret")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        again = Here("n3", Config(node=NodeSection(id="n3"), cluster=cluster), listener, n3.disk)
        nursery.start_soon(again.peers.run, listener)
        assert not await again.peers.was_removed([])
        assert await again.peers.was_removed([n1.config.peer_entry])


async def test_copy_of_a_running_node_is_detected_after_its_log_grows(
    three: list[Here], nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tq.broker.server.peers.TOKEN_ROTATION_S", 0.01)
    for here in three:
        nursery.start_soon(here.peers.run, here.listener)
    with trio.fail_after(60):
        for here in three:
            await here.peers.wait_until_formed()
    n1, n2, _ = three
    n2.attach()
    await until(lambda: n2.peers.statistics()["n1"]["reachable"])
    older = copy.deepcopy(n2.disk)
    checked: list[int] = []
    verify = n1.identity.validate_peer

    def checked_by_n1(ident: Ident) -> Rejection | None:
        if ident.node_id == "n2" and ident.rollback_tokens is not None:
            checked.append(ident.rollback_tokens.number)
        return verify(ident)

    monkeypatch.setattr(n1.identity, "validate_peer", checked_by_n1)
    n2.node.last_index = 7
    await until(lambda: checked)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        put_back = Here("n2", n2.config, listener, older)
        nursery.start_soon(put_back.peers.run, listener)
        await until(lambda: "older copy" in str(n1.peers.statistics()["n2"]["refused"]))
