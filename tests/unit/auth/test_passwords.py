"""Secrets that a person has chosen."""

from __future__ import annotations

import pytest

from tq.auth import passwords
from tq.errors import InvalidRequest


def test_a_hash_knows_its_secret_and_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    long = "correct horse battery staple " * 4  # more than the 72 bytes that bcrypt itself looks at
    hash_ = passwords.hash_password(long)
    assert len(hash_) <= 200
    assert passwords.verify(long, hash_)
    assert not passwords.verify(long[:-1], hash_)
    assert passwords.hash_password(long) != hash_


@pytest.mark.parametrize(
    ("secret", "hash_"),
    [
        ("correct horse battery staple", b"$9DEK2XZk8geKyxkbp0SUt.$64Gg/KMpNRgMGLrdtFF3A264bH.NLMy"),
        ("Grüße aus dem Ofen " * 9, b"$6MAmBVu1/bLtP7Ktr4vlu.$e0lVuQU.sE.mXCBfl5uhc9Ij5/CQUfG"),
    ],
)
def test_hashes_that_passlib_made_are_known(secret: str, hash_: bytes) -> None:
    """As in clusters of 0.2.0."""
    assert passwords.verify(secret, b"$bcrypt-sha256$v=2,t=2b,r=4" + hash_)


def test_a_hash_that_is_none_knows_nothing() -> None:
    slow = b"$bcrypt-sha256$v=2,t=2b,r=31$XHxWMb3bM7CHcpL1kV7JPe$Y5MEK1ycr6ooNclzV7EEUB45xOC.BEa"
    for hash_ in (b"", b"\xff", b"password", b"$2b$12$short", slow):
        assert not passwords.verify("correct horse", hash_)


def test_whatever_is_typed_is_right_or_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    hash_ = passwords.hash_password("correct horse")
    for secret in ("\0" * 20, "\udc80", "x" * 5_000, ""):
        assert not passwords.verify(secret, hash_)


def test_what_is_short_is_refused_without_saying_it() -> None:
    with pytest.raises(InvalidRequest, match="12 to 1000") as told:
        passwords.hash_password("hunter2")
    assert "hunter2" not in told.value.message


def test_name_and_secret() -> None:
    assert passwords.parse("ana:a:b") == passwords.PasswordKey("ana", "a:b")
    assert "a:b" not in repr(passwords.parse("ana:a:b"))
    for text in ("", "ana", "ana:", ":secret", "tq_0123456789ab_" + "0" * 49):
        assert passwords.parse(text) is None
