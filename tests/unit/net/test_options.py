"""Tests that connection options are validated before anything is sent."""

import os
from pathlib import Path
from typing import Any

import pytest

from tests.support.certificates import Signer
from tq.auth import api_keys
from tq.errors import ConfigError, InvalidRequest
from tq.net.options import ConnectionOptions
from tq.sim.random import SeededRandom

KEY, OTHER = (api_keys.new(SeededRandom(seed)).text for seed in (1, 2))


class SecretBytes:
    def get_secret_value(self) -> bytes:
        return KEY.encode()


@pytest.fixture(autouse=True)
def nothing_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TQ_API_KEY", "TQ_API_KEY_FILE", "TQ_CA_FILE"):
        monkeypatch.delenv(name, raising=False)


def test_default_options_have_no_credentials() -> None:
    access = ConnectionOptions("a:1")
    assert (access.read_auth(), access.tls) == (None, None)


def test_api_key_can_be_a_secret_string(monkeypatch: pytest.MonkeyPatch) -> None:
    pydantic = pytest.importorskip("pydantic")  # `make test-bounds` does not install it.
    monkeypatch.setenv("TQ_API_KEY", OTHER)
    assert ConnectionOptions("a:1", api_key=pydantic.SecretStr(KEY)).read_auth() == ["key", KEY]


def test_key_file_can_be_named_in_bytes(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.touch(0o600)
    path.write_text(KEY)
    assert ConnectionOptions("a:1", api_key=bytes(path)).read_auth() == ["key", KEY]


@pytest.mark.parametrize("key", [KEY.encode(), SecretBytes(), [KEY]], ids=lambda key: type(key).__name__)
def test_api_key_of_another_type_is_rejected_and_not_shown(key: Any) -> None:
    with pytest.raises(InvalidRequest, match=type(key).__name__) as caught:
        ConnectionOptions("a:1", api_key=key)
    assert caught.value.detail == {"field": "api_key"}
    assert KEY not in str(caught.value)


@pytest.mark.parametrize("brokers", ["tqs://a:1,b:2", "a:1,tqs://b:2", ["tqs://a:1", "b:2"]])
def test_one_tls_address_enables_tls_for_all(brokers: Any) -> None:
    access = ConnectionOptions(brokers)
    assert access.tls is not None
    assert access.addresses == [("a", 1), ("b", 2)]


@pytest.mark.parametrize(
    ("brokers", "key"),
    [
        (f"tqs://:{KEY}@a:1,b:2", KEY),
        (f"tqs://{KEY}@a:1/;tqs://:{KEY}@b:2", KEY),
        ([f"tqs://ana:{KEY}@a:1", "b:2"], KEY),
        ("tqs://ana:correct%20horse@a:1,b:2", "ana:correct horse"),
        ("tqs://a:1,b:2", OTHER),
    ],
)
def test_address_can_contain_api_key(brokers: Any, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in Celery's configuration. A key in the address takes precedence over the environment."""
    monkeypatch.setenv("TQ_API_KEY", OTHER)
    access = ConnectionOptions(brokers)
    assert access.addresses == [("a", 1), ("b", 2)]
    assert access.read_auth() == ["key", key]
    assert ConnectionOptions(brokers, api_key=OTHER).read_auth() == ["key", OTHER]


@pytest.mark.parametrize(
    "brokers", [f"tq://:{KEY}@a:1,tq://:{OTHER}@b", f"tq://:{KEY}@a:x", f"redis://:{KEY}@a:1", f"tq://:{KEY}x@a:1"]
)
def test_invalid_address_error_hides_api_key(brokers: str) -> None:
    with pytest.raises(InvalidRequest) as rejection:
        ConnectionOptions(brokers)
    assert KEY[-20:] not in f"{rejection.value} {rejection.value.detail}"


def test_ca_file_implies_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca_file = Signer(tmp_path).ca_file
    assert ConnectionOptions("a:1", ca_file=ca_file).tls is not None
    monkeypatch.setenv("TQ_CA_FILE", ca_file)
    assert ConnectionOptions("a:1").tls is not None
    assert ConnectionOptions("a:1", tls=False).tls is None
    assert ConnectionOptions("tq://a:1").tls is None


@pytest.mark.parametrize(
    ("brokers", "more"),
    [
        ("tq://a:1,tqs://b:2", {}),
        ("tqs://a:1", {"tls": False}),
        ("tq://a:1", {"tls": True}),
        ("a:1", {"tls": False, "ca_file": "x"}),
    ],
)
def test_conflicting_options_are_rejected(brokers: str, more: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        ConnectionOptions(brokers, **more)


def test_key_file_is_reread_for_each_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_text(f"{KEY}\n")
    monkeypatch.setenv("TQ_API_KEY_FILE", str(file))
    access = ConnectionOptions("a:1")
    assert access.read_auth() == ["key", KEY]
    file.write_text(f"{OTHER}\n{KEY}\n")
    assert access.read_auth() == ["key", OTHER]
    assert ConnectionOptions("a:1", api_key=KEY).read_auth() == ["key", KEY]
    monkeypatch.setenv("TQ_API_KEY", KEY)
    assert ConnectionOptions("a:1").read_auth() == ["key", KEY]


def test_custom_secret_is_sent_unchanged(tmp_path: Path) -> None:
    file = tmp_path / "ana.key"
    file.touch(0o600)
    file.write_text("ana:richtig großes Pferd\n", encoding="utf-8")
    assert ConnectionOptions("a:1", api_key=file).read_auth() == ["key", "ana:richtig großes Pferd"]
    assert ConnectionOptions("a:1", api_key="ana:correct horse").read_auth() == ["key", "ana:correct horse"]


def test_invalid_options_fail_immediately(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="wrong or missing character") as raised:
        ConnectionOptions("a:1", api_key=KEY[:-1] + "x")
    assert KEY[16:-1] not in str(raised.value)
    file = tmp_path / "key"
    with pytest.raises(ConfigError, match=r"cannot read.*No such file"):
        ConnectionOptions("a:1", api_key=file)
    file.write_text("secret")
    with pytest.raises(InvalidRequest, match=r"/key: .* malformed"):
        ConnectionOptions("a:1", api_key=file)
    with pytest.raises(ConfigError, match="no PEM certificate"):
        ConnectionOptions("a:1", ca_file=file)
    with pytest.raises(ConfigError, match="cannot read the CA"):
        ConnectionOptions("a:1", ca_file=tmp_path / "gone")


def test_world_readable_key_file_logs_warning(tmp_path: Path) -> None:
    file = tmp_path / "ci.key"
    file.write_text(KEY)
    file.chmod(0o644)
    with pytest.warns(UserWarning, match="`chmod 600`"):
        access = ConnectionOptions("a:1", api_key=file)
    assert access.read_auth() == ["key", KEY]
    file.chmod(0o640)
    assert ConnectionOptions("a:1", api_key=file).read_auth() == ["key", KEY]


def test_key_file_formatting_is_tolerated(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.touch(0o600)
    for data in (f"{KEY}\n".encode(), f'"{KEY}"\r\n'.encode("utf-8-sig"), f"{KEY}\r\n".encode("utf-16")):
        file.write_bytes(data)
        assert ConnectionOptions("a:1", api_key=file).read_auth() == ["key", KEY]
    assert ConnectionOptions("a:1", api_key=f"'{KEY}'").read_auth() == ["key", KEY], (
        "as docker takes it from its file of variables"
    )


def test_key_file_can_be_a_pipe() -> None:
    """``--api-key-file <(pass show tq)`` is a pipe."""
    reader, writer = os.pipe()
    os.write(writer, f"{KEY}\n".encode())
    os.close(writer)
    try:
        access = ConnectionOptions("a:1", api_key=Path(f"/dev/fd/{reader}"))
        assert access.read_auth() == access.read_auth() == ["key", KEY]
    finally:
        os.close(reader)
