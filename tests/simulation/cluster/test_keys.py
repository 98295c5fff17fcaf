"""API keys in a cluster: any node authenticates, the leader authorizes, and no session outlives its key."""

from typing import Any, Literal

import attrs
import pytest

from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, leader_and_followers
from tests.unit.broker.rig import task, task_id
from tq import config
from tq.auth import api_keys, logins
from tq.auth.api_keys import ApiKey
from tq.errors import BrokerUnavailable, PermissionDenied, SessionLost, Unauthenticated
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster
from tq.sim.random import SeededRandom

pytestmark = pytest.mark.usefixtures("quiet")
ADMIN = api_keys.new(SeededRandom(99))


class KeyClient(ScriptClient):
    """A client that authenticates with an API key."""

    def __init__(self, cluster: SimCluster, node: str, key: ApiKey | str | None) -> None:
        self.cluster = cluster
        self.last_index = 0
        self.client = cluster.hosts[node].connect()
        self.call(m.Hello, 1, 1, "guest", [], None if key is None else ["key", getattr(key, "text", key)])

    def make_key(self, name: str, *permissions: str, **more: Any) -> ApiKey:
        key = api_keys.new(self.cluster.random)
        request = {"id": key.id, "name": name, "secret": ["sha256", key.hash], "permissions": list(permissions), **more}
        self.call(m.Keys, "create", request)
        return key


def guarded(seed: int = 1, required: Literal["true", "false"] = "true") -> SimCluster:
    cluster = SimCluster(seed)
    for host in cluster.hosts.values():
        host.config = attrs.evolve(host.config, auth=config.AuthSection(required=required))
        host.admin_keys = (ADMIN,)
    cluster.start_all()
    cluster.elect()
    cluster.run(100)  # Wait for the nodes to exchange their status
    return cluster


def test_new_key_is_immediately_valid_on_every_node() -> None:
    cluster = guarded()
    _leader, follower, other = leader_and_followers(cluster)
    admin = KeyClient(cluster, follower, ADMIN)
    for number in range(5):
        key = admin.make_key(f"ci{number}", "submit")
        for name in cluster.hosts:
            assert KeyClient(cluster, name, key).submit(number).items
    with pytest.raises(Unauthenticated):
        KeyClient(cluster, other, api_keys.new(cluster.random))
    with pytest.raises(Unauthenticated):
        KeyClient(cluster, other, None)
    assert_replicas_equal(cluster)


def test_login_is_valid_on_every_node_without_leader() -> None:
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    key = KeyClient(cluster, follower, ADMIN).make_key("ci", "submit", "read")
    login = KeyClient(cluster, follower, key).call(m.LogIn).login
    cluster.settle()
    for name in (leader, other):
        assert KeyClient(cluster, name, login).call(m.WhoAmI).name == "ci"
    cluster.network.cut(leader, other)
    cluster.network.cut(follower, other)
    cluster.run(5_000)
    assert KeyClient(cluster, other, login).call(m.WhoAmI).name == "ci"


def test_logout_reaches_every_node() -> None:
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    key = KeyClient(cluster, leader, ADMIN).make_key("ci", "read")
    login = KeyClient(cluster, follower, key).call(m.LogIn).login
    KeyClient(cluster, other, key).call(m.LogOut, logins.parse(login).digest)
    cluster.settle()
    for name in cluster.hosts:
        with pytest.raises(Unauthenticated):
            KeyClient(cluster, name, login)
    assert_replicas_equal(cluster)


def test_leader_authorizes_from_its_own_state() -> None:
    """The leader rejects the write even though the relaying node has not applied the key's revocation."""
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    admin = KeyClient(cluster, leader, ADMIN)
    key = admin.make_key("ci", "submit", "read")
    client = KeyClient(cluster, follower, key)
    client.submit(1)
    cluster.network.cut(leader, follower)
    admin.call(m.Keys, "revoke", {"key": "ci"})
    with pytest.raises((BrokerUnavailable, Unauthenticated)):
        client.answer(client.ask(m.SubmitTask, [task(2)]), 10_000)
    cluster.network.heal()
    cluster.settle()
    assert isinstance(client.client.fatal, Unauthenticated)
    with pytest.raises(Unauthenticated):
        KeyClient(cluster, other, key)
    listed = KeyClient(cluster, follower, ADMIN).call(m.ListTasks, {}).tasks
    assert [row["id"] for row in listed] == [task_id(1)]


def test_disconnected_key_holder_does_not_become_anonymous() -> None:
    """When keys are optional, an anonymous client has every permission."""
    cluster = guarded(required="false")
    leader, follower, _other = leader_and_followers(cluster)
    admin = KeyClient(cluster, leader, None)
    client = KeyClient(cluster, follower, admin.make_key("ci", "submit"))
    client.submit(1)
    cluster.network.cut(leader, follower)
    admin.call(m.Keys, "revoke", {"key": "ci"})
    for number in range(2, 6):
        client.ask(m.SubmitTask, [task(number)])
        cluster.run(20)
    cluster.network.heal()
    cluster.settle()
    assert [row["id"] for row in admin.call(m.ListTasks, {}).tasks] == [task_id(1)]


def test_forbidden_request_is_rejected_through_any_node() -> None:
    cluster = guarded()
    leader, follower, _other = leader_and_followers(cluster)
    key = KeyClient(cluster, follower, ADMIN).make_key("ci", "submit")
    for name in (leader, follower):
        client = KeyClient(cluster, name, key)
        with pytest.raises(PermissionDenied):
            client.call(m.ChangeCluster, "transfer", {})
        with pytest.raises(PermissionDenied):
            client.call(m.ListTasks, {}, linearizable=True)


def test_without_leader_only_key_file_admits_unknown_keys() -> None:
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    key = KeyClient(cluster, leader, ADMIN).make_key("ci", "submit", "read")
    cluster.settle()
    cluster.kill(leader)
    cluster.kill(other)
    cluster.run(3_000)
    assert KeyClient(cluster, follower, key).call(m.ListTasks, {}).tasks == []
    assert KeyClient(cluster, follower, ADMIN).call(m.Queues).queues == []
    with pytest.raises(BrokerUnavailable, match="cannot check with the leader"):
        KeyClient(cluster, follower, api_keys.new(cluster.random))


def test_revocation_ends_worker_session_on_another_node() -> None:
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    admin = KeyClient(cluster, other, ADMIN)
    worker = KeyClient(cluster, follower, admin.make_key("w", "work"))
    thief = KeyClient(cluster, leader, admin.make_key("x", "work"))
    session = worker.register()
    admin.submit(1)
    assert worker.claim(session)
    with pytest.raises(SessionLost):
        thief.claim(session, 2)
    admin.call(m.Keys, "revoke", {"key": "w"})
    cluster.run(300)
    assert isinstance(worker.client.fatal, Unauthenticated)
    shown = admin.call(m.GetTask, task_id(1), linearizable=True).task
    assert (shown["state"], shown["attempt"], shown["crashes"]) == ("pending", 0, 0)


def test_audit_records_name_and_address_through_any_node() -> None:
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    admin = KeyClient(cluster, follower, ADMIN)
    ana = KeyClient(cluster, other, admin.make_key("ana", "operate"))
    ana.call(m.SetQueue, b"o" * 16, "mail", {"paused": True}, "x")
    rows = KeyClient(cluster, leader, ADMIN).call(m.Audit).rows
    assert [(row["by"], row["what"], row["address"]) for row in rows] == [
        ("ana", "queue.set", f"client at {other}"),
        ("file-admin", "key.create", f"client at {follower}"),
    ]


def test_old_leader_audits_leadership_transfer() -> None:
    cluster = guarded()
    leader, follower, other = leader_and_followers(cluster)
    admin = KeyClient(cluster, other, ADMIN)
    admin.make_key("ci", "submit")
    assert admin.call(m.ChangeCluster, "transfer", {"from": leader, "to": follower}).answer["to"] == follower
    cluster.run_until(lambda: cluster.leader() == follower, 5_000, "the other one leads")
    (row, _created) = KeyClient(cluster, follower, ADMIN).call(m.Audit).rows
    assert (row["by"], row["what"], row["facts"]) == ("file-admin", "cluster.transfer", {"to": follower})
