"""Tests for password checks, which run in the background and slow down guessing."""

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded
from tests.unit.broker.rig import Peer
from tq.auth import passwords
from tq.broker.authn.password_check import PENDING_MAX, QUEUE_TIMEOUT_MS, PasswordChecker
from tq.broker.core.background import InlineRunner
from tq.errors import BrokerUnavailable, TqError, Unauthenticated
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom


class Slow:
    """A checker for which a password is correct if it equals its hash. Each check takes 500 ms."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.checked: list[str] = []
        self.results: list[bool | TqError] = []
        self.password_check = PasswordChecker(InlineRunner(), self.clock, SeededRandom(1), self.verify)

    def verify(self, secret: str, hash_: bytes) -> bool:
        self.clock.advance_ms(500)
        self.checked.append(secret)
        return secret.encode() == hash_

    def check(self, secret: str) -> None:
        self.password_check.check(secret, b"right", self.results.append)

    def run_ticks(self, times: int = 2) -> None:
        for _ in range(times):
            self.password_check.tick()


def test_correct_password_is_cached() -> None:
    slow = Slow()
    slow.check("right")
    assert slow.results == []
    slow.run_ticks()
    for _ in range(1_000):
        slow.check("right")
    assert slow.results == [True] * 1_001
    assert slow.checked == ["right"]


def test_wrong_password_delays_the_next_check() -> None:
    slow = Slow()
    slow.check("wrong")
    slow.run_ticks()
    assert slow.results == [False]
    slow.check("guess")
    slow.run_ticks()
    assert slow.checked == ["wrong"]
    slow.clock.advance_ms(QUEUE_TIMEOUT_MS)
    slow.run_ticks()
    assert isinstance(slow.results[1], BrokerUnavailable)
    for _ in range(PENDING_MAX + 1):
        slow.check("guess")
    assert isinstance(slow.results[2], BrokerUnavailable)
    assert not slow.checked[1:]


def test_outdated_password_is_checked_once_and_locks_nobody_out() -> None:
    slow = Slow()
    for _ in range(PENDING_MAX):
        slow.check("old")
    slow.run_ticks()
    slow.clock.advance_ms(QUEUE_TIMEOUT_MS - 1)
    for _ in range(1_000):
        slow.check("old")
    slow.check("right")
    slow.clock.advance_ms(1_000)
    slow.run_ticks()
    assert (slow.checked, slow.results) == (["old", "right"], [False] * (PENDING_MAX + 1_000) + [True])


def test_rejected_password_is_accepted_once_it_is_set() -> None:
    slow = Slow()
    slow.check("next")
    slow.run_ticks()
    slow.clock.advance_ms(60_000)
    slow.password_check.check("next", b"next", slow.results.append, b"right")
    slow.run_ticks()
    assert slow.results == [False, True]


def test_client_authenticates_with_name_and_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    secret = ["bcrypt", passwords.hash_password("correct horse")]
    requests = {"id": "0123456789ab", "name": "ana", "secret": secret, "permissions": ["read"]}
    admin.call(m.Keys, "create", requests)

    def connect_with(text: str) -> Peer:
        peer = Peer(rig)
        rid = peer.ask(m.Hello, 1, 1, "test", [], ["key", text])
        rig.settle()
        for _ in range(4):
            rig.advance_ms(100)
        peer.reply(rid)
        return peer

    ana = connect_with("ana:correct horse")
    assert ana.connection.principal.name == "ana"
    assert ana.call(m.ListTasks, {}).tasks == []
    for wrong in ("ana:correct house", "ben:correct horse"):
        with pytest.raises(Unauthenticated, match="authentication failed"):
            connect_with(wrong)
    admin.call(m.Keys, "revoke", {"key": "ana"})
    assert isinstance(ana.fatal, Unauthenticated)
    with pytest.raises(Unauthenticated):
        connect_with("ana:correct horse")


@pytest.mark.parametrize("password", ["correct horse", "correct house"])
def test_key_that_is_revoked_during_the_check_is_rejected(monkeypatch: pytest.MonkeyPatch, password: str) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    secret = ["bcrypt", passwords.hash_password("correct horse")]
    admin.call(m.Keys, "create", {"id": "0123456789ab", "name": "ana", "secret": secret, "permissions": ["read"]})
    checks = []
    monkeypatch.setattr(PasswordChecker, "check", lambda _self, _secret, _hash, done: checks.append(done))
    peer = Peer(rig)
    rid = peer.ask(m.Hello, 1, 1, "test", [], ["key", f"ana:{password}"])
    rig.settle()
    admin.call(m.Keys, "revoke", {"key": "ana"})
    checks.pop()(password == "correct horse")
    rig.advance_ms(100)
    assert not checks
    with pytest.raises(Unauthenticated):
        peer.reply(rid)
