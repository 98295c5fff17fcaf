"""Tests for authentication on one node. ``tests/simulation/cluster/test_keys.py`` covers three nodes."""

from typing import Any

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import BrokerRig, Peer, complete, task, task_id
from tq.auth import api_keys, logins
from tq.auth.api_keys import ApiKey
from tq.auth.logins import LOGIN_MS
from tq.broker.authn import logins as ended_logins
from tq.broker.core.principal import ADMIN_KEY_FILE_CLIENT, KEYLESS_LOCAL_CLIENT, UNAUTHENTICATED, UNRESTRICTED
from tq.broker.handlers.logins import LOGOUTS_PER_S
from tq.errors import InvalidRequest, PermissionDenied, RateLimited, SessionLost, Unauthenticated, Unsupported
from tq.protocol import messages as m
from tq.sim.random import SeededRandom


def test_open_node_requires_no_key() -> None:
    rig = BrokerRig()
    assert rig.connect().connection.principal is UNRESTRICTED


def test_required_key_rejects_keyless_clients() -> None:
    rig = Guarded()
    with pytest.raises(Unauthenticated, match="api_key="):
        rig.connect_with_key(None)


def test_required_elsewhere_exempts_local_clients() -> None:
    """A keyless client that another node has admitted keeps its rights when it is relayed."""
    rig = Guarded("elsewhere")
    with pytest.raises(Unauthenticated):
        rig.connect_with_key(None)
    peer = Peer(rig)
    for identity, principal in {"local": KEYLESS_LOCAL_CLIENT, "none": UNAUTHENTICATED}.items():
        rig.broker.authenticator.authenticate_relayed(peer.connection, identity)
        assert peer.connection.principal is principal


@pytest.mark.parametrize("auth", [["key"], ["password", "x"], ["key", 5], []])
def test_unknown_auth_method_is_rejected(auth: list[Any]) -> None:
    with pytest.raises(Unsupported):
        Peer(BrokerRig()).call(m.Hello, 1, 1, "test", [], auth)


def test_invalid_key_is_rejected_even_if_keys_are_optional() -> None:
    rig = BrokerRig()
    for text, reason in (
        ("secret", "malformed"),
        (ADMIN.text[:-1] + "x", "wrong or missing character"),
        (ADMIN.text, "never created"),
    ):
        with pytest.raises(Unauthenticated, match=reason):
            Peer(rig).call(m.Hello, 1, 1, "test", [], ["key", text])


def test_admin_file_key_can_create_the_first_key() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    assert admin.connection.principal is ADMIN_KEY_FILE_CLIENT
    key = make_key(admin, "ci", "submit")
    client = rig.connect_with_key(key)
    assert client.connection.principal.name == "ci"
    assert client.submit(task(1)).items == [0]
    assert client.get(task_id(1))["state"] == "pending"
    with pytest.raises(PermissionDenied, match=r"listing tasks .* read .*\(ci\).* submit"):
        client.call(m.ListTasks, {})
    with pytest.raises(PermissionDenied):
        client.call(m.Keys, "list")
    with pytest.raises(PermissionDenied):
        client.call(m.SetQueue, b"o" * 16, "default", {"paused": True}, "ci")


def test_revoking_a_key_closes_its_connections() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    key = make_key(admin, "ci", "submit")
    first, second = rig.connect_with_key(key), rig.connect_with_key(key)
    admin.call(m.Keys, "revoke", {"key": "ci"})
    rig.settle()
    for peer in (first, second):
        assert isinstance(peer.fatal, Unauthenticated)
        assert peer.is_closed
    with pytest.raises(Unauthenticated, match="was revoked"):
        rig.connect_with_key(key)
    with pytest.raises(Unauthenticated, match="never created"):  # A client without the secret learns nothing.
        rig.connect_with_key(api_keys.new(SeededRandom(7), key.id))
    assert not admin.is_closed


def test_rotated_secret_stays_valid_for_its_grace_period() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    old = make_key(admin, "ci", "submit")
    new = api_keys.new(SeededRandom(2), old.id)
    client = rig.connect_with_key(old)
    admin.call(m.Keys, "rotate", {"key": "ci", "secret": ["sha256", new.hash], "keep_ms": 5_000})
    rig.connect_with_key(new)
    rig.connect_with_key(old)
    assert not client.is_closed
    rig.advance_ms(5_100)
    assert isinstance(client.fatal, Unauthenticated)
    assert not rig.connect_with_key(new).is_closed
    with pytest.raises(Unauthenticated):
        rig.connect_with_key(old)


def test_removing_an_admin_key_closes_its_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = [ADMIN, api_keys.new(SeededRandom(98))]
    monkeypatch.setattr(Guarded, "admin_keys", lambda _self: tuple(keys))
    rig = Guarded()
    first, second = [rig.connect_with_key(key) for key in keys]
    rig.clock.advance_ms(61_000)
    rig.tick()
    assert not first.is_closed
    del keys[0]
    rig.clock.advance_ms(61_000)
    rig.tick()
    assert isinstance(first.fatal, Unauthenticated)
    assert not second.is_closed


@pytest.mark.parametrize("reads", [[(ADMIN,)], [(), (ADMIN,)]], ids=["immediately", "after catching up"])
def test_admin_key_removed_right_after_its_acceptance_closes_the_connection(
    monkeypatch: pytest.MonkeyPatch, reads: list[tuple[ApiKey, ...]]
) -> None:
    """``reads`` holds the file's keys at each successive read. Afterwards, the file is empty."""
    remaining_reads: list[tuple[ApiKey, ...]] = []
    monkeypatch.setattr(Guarded, "admin_keys", lambda _self: remaining_reads.pop(0) if remaining_reads else ())
    rig = Guarded()
    remaining_reads.extend(reads)
    admin = rig.connect_with_key(ADMIN)
    assert admin.connection.principal is ADMIN_KEY_FILE_CLIENT
    rig.clock.advance_ms(61_000)
    rig.tick()
    assert isinstance(admin.fatal, Unauthenticated)


def test_login_replaces_its_key_for_twelve_hours() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    client = rig.connect_with_key(make_key(admin, "ci", "submit"))
    login = client.call(m.LogIn).login
    visitor = rig.connect_with_text(login)
    assert visitor.connection.principal.name == "ci"
    assert visitor.call(m.LogIn).login is None, "a login cannot be renewed"
    with pytest.raises(Unauthenticated, match="login has expired"):
        rig.connect_with_text(login[:-1] + ("0" if login[-1] != "0" else "1"))
    with pytest.raises(Unauthenticated, match="login has expired"):
        rig.connect_with_text(login.replace("_17", "_18"))
    rig.clock.advance_ms(LOGIN_MS)
    rig.tick()
    assert isinstance(visitor.fatal, Unauthenticated)
    assert not client.is_closed
    with pytest.raises(Unauthenticated, match="login has expired"):
        rig.connect_with_text(login)


def test_login_ends_with_its_key() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    old = make_key(admin, "ci", "submit")
    of_file, of_key = admin.call(m.LogIn).login, rig.connect_with_key(old).call(m.LogIn).login
    assert rig.connect_with_text(of_file).connection.principal is ADMIN_KEY_FILE_CLIENT
    visitor = rig.connect_with_text(of_key)
    new = api_keys.new(SeededRandom(2), old.id)
    admin.call(m.Keys, "rotate", {"key": "ci", "secret": ["sha256", new.hash]})
    rig.settle()
    assert isinstance(visitor.fatal, Unauthenticated)
    with pytest.raises(Unauthenticated):
        rig.connect_with_text(of_key)
    again = rig.connect_with_key(new).call(m.LogIn).login
    admin.call(m.Keys, "revoke", {"key": "ci"})
    with pytest.raises(Unauthenticated):
        rig.connect_with_text(again)


def test_keyless_client_gets_no_login() -> None:
    assert BrokerRig().connect().call(m.LogIn).login is None


def test_key_expires_automatically() -> None:
    rig = Guarded()
    key = make_key(rig.connect_with_key(ADMIN), "ci", "submit", expires_in_ms=2_000)
    client = rig.connect_with_key(key)
    rig.advance_ms(2_100)
    assert isinstance(client.fatal, Unauthenticated)
    with pytest.raises(Unauthenticated, match="has expired"):
        rig.connect_with_key(key)


def test_worker_session_belongs_to_its_key() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    worker = rig.connect_with_key(make_key(admin, "w", "work"))
    other = rig.connect_with_key(make_key(admin, "x", "work", seed=2))
    session = worker.register()
    admin.submit(task(1))
    (grant,) = worker.claim(session, 1)
    with pytest.raises(SessionLost):
        other.claim(session, 2)
    with pytest.raises(SessionLost):
        other.report(session, complete(grant))
    with pytest.raises(PermissionDenied):
        other.report(other.register(2), complete(grant))
    with pytest.raises(SessionLost):
        other.call(m.GiveUp, 99, [session, 1])
    with pytest.raises(PermissionDenied):
        rig.connect_with_key(make_key(admin, "app", "submit", seed=3)).call(m.GiveUp, 99, [session, 1])
    assert admin.get(task_id(1))["state"] == "running"
    admin.call(m.Keys, "revoke", {"key": "w"})
    rig.advance_ms(100)
    shown = admin.get(task_id(1))
    assert (shown["state"], shown["attempt"], shown["crashes"]) == ("pending", 0, 0)
    assert [lifecycle.name for lifecycle in rig.broker.leadership.leases.sessions.values()] == ["worker-2"]


def test_next_leader_closes_sessions_of_revoked_keys() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    worker = rig.connect_with_key(make_key(admin, "w", "work"))
    worker.register()
    admin.call(m.Keys, "revoke", {"key": "w"})
    assert rig.broker.leadership.leases.sessions
    rig.broker.replica.checkpoint()
    rig.restart()
    rig.advance_ms(100)
    assert not rig.broker.leadership.leases.sessions


def test_request_after_a_pending_revocation_is_rejected() -> None:
    """The request arrives in the same turn, so it would follow the revocation in the log."""
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    client = rig.connect_with_key(make_key(admin, "ci", "submit"))
    admin.ask(m.Keys, "revoke", {"key": "ci"})
    rig.broker.flush()
    admin.serve()
    client.ask(m.SubmitTask, [task(1)])
    rig.settle()
    assert admin.call(m.ListTasks, {}).tasks == []


def test_audit_log_records_changes_with_their_actor() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    operator = rig.connect_with_key(make_key(admin, "ana", "operate"))
    settings = operator.call(m.SetQueue, b"o" * 16, "mail", {"paused": True}, "somebody else").settings
    assert settings["paused"]["by"] == "ana"
    rows = admin.call(m.Audit).rows
    assert [(row["what"], row["by"], row["outcome"]) for row in rows] == [
        ("queue.set", "ana", ""),
        ("key.create", "file-admin", ""),
    ]
    assert admin.call(m.Audit, None, {"what": "key."}).rows == rows[1:]
    assert admin.call(m.Audit, None, {"by": "ben"}).rows == []
    with pytest.raises(InvalidRequest):
        admin.call(m.Audit, None, {"who": "ben"})


def test_new_cluster_audits_changes_before_it_has_keys() -> None:
    rig = BrokerRig()
    peer = rig.connect()
    peer.call(m.SetQueue, b"o" * 16, "mail", {"paused": True}, "ana")
    assert [row["what"] for row in peer.call(m.Audit).rows] == ["queue.set"]


def test_scrape_counts_as_a_use_of_its_key() -> None:
    rig = Guarded()
    key = make_key(rig.connect_with_key(ADMIN), "prometheus", "read")
    authenticator = rig.broker.authenticator
    authenticator.authenticate_http(api_keys.new(SeededRandom(7), key.id).text)
    authenticator.authenticate_http(ADMIN.text)
    assert authenticator.last_used() == {}
    authenticator.authenticate_http(key.text)
    assert list(authenticator.last_used()) == [key.id]


@pytest.mark.parametrize("is_admin_file", [False, True])
def test_logout_ends_only_that_login(is_admin_file: bool) -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    owner = admin if is_admin_file else rig.connect_with_key(make_key(admin, "ci", "read"))
    ended = owner.call(m.LogIn).login
    rig.clock.advance_ms(1)
    other = owner.call(m.LogIn).login
    visitor, copy, bystander = map(rig.connect_with_text, (ended, ended, other))
    visitor.call(m.LogOut, logins.parse(ended).digest)
    assert isinstance(copy.fatal, Unauthenticated)
    assert not bystander.is_closed
    assert not owner.is_closed

    (_action, name, *_), *_ = ended_logins.build_command(logins.parse(ended).digest).items
    with pytest.raises(InvalidRequest):
        admin.call(m.UpdateKeyValues, [[1, name, None, 0]])
    rig.clock.advance_ms(LOGIN_MS - 1_000)
    rig.tick()
    with pytest.raises(Unauthenticated):
        rig.connect_with_text(ended)
    assert not rig.connect_with_text(other).is_closed


def test_read_only_key_cannot_fill_the_store_with_logouts() -> None:
    rig = Guarded()
    reader = rig.connect_with_key(make_key(rig.connect_with_key(ADMIN), "ci", "read"))
    for number in range(LOGOUTS_PER_S):
        reader.call(m.LogOut, bytes([number]) * 32)
    with pytest.raises(RateLimited):
        reader.call(m.LogOut, b"x" * 32)
