"""Hashing and verification of user-chosen passwords."""

import subprocess
import sys

import pytest

from tq.auth import passwords
from tq.errors import InvalidRequest, Unsupported


def test_hash_matches_only_its_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    long = "correct horse battery staple " * 4  # bcrypt itself uses only 72 bytes.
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
def test_passlib_hashes_are_accepted(secret: str, hash_: bytes) -> None:
    """Clusters of release 0.2.0 stored such hashes."""
    assert passwords.verify(secret, b"$bcrypt-sha256$v=2,t=2b,r=4" + hash_)


def test_malformed_or_slow_hash_never_matches() -> None:
    slow = b"$bcrypt-sha256$v=2,t=2b,r=31$XHxWMb3bM7CHcpL1kV7JPe$Y5MEK1ycr6ooNclzV7EEUB45xOC.BEa"
    for hash_ in (b"", b"\xff", b"password", b"$2b$12$short", slow):
        assert not passwords.verify("correct horse", hash_)


def test_new_hash_has_the_format_that_older_nodes_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    _, scheme, settings, salt, digest = passwords.hash_password("correct horse").split(b"$")
    assert (scheme, settings, len(salt), len(digest)) == (b"bcrypt-sha256", b"v=2,t=2b,r=4", 22, 31)


def test_missing_library_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "bcrypt", None)
    with pytest.raises(Unsupported, match="pip install bcrypt"):
        passwords.hash_password("correct horse")


def test_client_without_passlib_creates_a_valid_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    with monkeypatch.context() as without_passlib:
        without_passlib.setitem(sys.modules, "passlib", None)
        without_passlib.setitem(sys.modules, "tq.auth.password_scheme", None)
        hash_ = passwords.hash_password("correct horse")
    assert passwords.verify("correct horse", hash_)


def test_passlib_is_imported_on_first_use() -> None:
    program = "import sys, tq.auth.passwords; sys.exit('passlib' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_verify_accepts_any_string(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    hash_ = passwords.hash_password("correct horse")
    for secret in ("\0" * 20, "\udc80", "x" * 5_000, ""):
        assert not passwords.verify(secret, hash_)


def test_short_password_is_rejected_without_repeating_it() -> None:
    with pytest.raises(InvalidRequest, match="12 to 1000") as caught:
        passwords.hash_password("hunter2")
    assert "hunter2" not in caught.value.message


def test_parse_splits_name_and_password() -> None:
    assert passwords.parse("ana:a:b") == passwords.PasswordKey("ana", "a:b")
    assert "a:b" not in repr(passwords.parse("ana:a:b"))
    for text in ("", "ana", "ana:", ":secret", "tq_0123456789ab_" + "0" * 49):
        assert passwords.parse(text) is None


def test_password_with_a_lone_surrogate_is_rejected() -> None:
    with pytest.raises(InvalidRequest):
        passwords.hash_password("correct horse \udce9")
