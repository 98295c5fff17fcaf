"""Tests for a node's listening addresses, and for the security that exposed ones require."""

import socket
from typing import Any

import pytest

from tests.unit.broker.server.listener import free_port
from tq.broker.server import addresses
from tq.config import Config, NodeSection, TlsSection
from tq.errors import ConfigError


@pytest.fixture(autouse=True)
def clear_resolver_cache() -> None:
    addresses.resolve.cache_clear()


def places(*ips: str, port: int) -> list[addresses.AddressInfo]:
    """Return resolver results like those that /etc/hosts can produce."""
    return [
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", (ip, port, 0, 0))
        if ":" in ip
        else (socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port))
        for ip in ips
    ]


def test_address_in_use_is_rejected() -> None:
    address = f"127.0.0.1:{free_port()}"
    (listener,) = addresses.open_listeners("node.listen", address)
    with listener, pytest.raises(ConfigError, match=r"node\.listen.* another broker"):
        addresses.open_listeners("node.listen", address)


def test_unknown_host_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"node\.listen"):
        addresses.open_listeners("node.listen", "no-such-host.invalid:7379")


def test_all_local_addresses_of_a_name_are_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    """127.0.0.1 comes first, because clients use it by default. 192.0.2.1 belongs to no machine."""
    port = free_port()
    actual = places("192.0.2.1", "127.0.0.2", "127.0.0.1", "127.0.0.1", port=port)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_more: list(actual))
    listeners = addresses.open_listeners("node.listen", f"here:{port}")
    assert [listener.getsockname()[0] for listener in listeners] == ["127.0.0.1", "127.0.0.2"]
    for listener in listeners:
        listener.close()
    actual[:] = places("192.0.2.1", port=port)
    with pytest.raises(ConfigError, match="not an address of this machine"):
        addresses.open_listeners("node.listen", f"elsewhere:{port}")


@pytest.mark.parametrize(
    ("address", "is_exposed"),
    [
        ("127.0.0.1:1", False),
        ("127.9.9.9:1", False),
        ("[::1]:1", False),
        ("0.0.0.0:1", True),
        ("[::]:1", True),
        ("192.0.2.1:1", True),
    ],
)
def test_exposure_depends_on_the_address(address: str, is_exposed: bool) -> None:
    assert addresses.is_exposed("node.listen", address) is is_exposed


def test_name_is_exposed_if_any_address_is(monkeypatch: pytest.MonkeyPatch) -> None:
    actual = places("127.0.1.1", port=1)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_more: list(actual))
    assert not addresses.is_exposed("node.listen", "n1:1")
    actual += places("192.0.2.1", port=1)
    assert not addresses.is_exposed("node.listen", "n1:1"), "the checked addresses are the ones opened"
    addresses.resolve.cache_clear()
    assert addresses.is_exposed("node.listen", "n1:1")


# ---- security requirements -----------------------------------------------------------------------------


def at(listen: str, **tls: Any) -> Config:
    files = {"client_cert_file": "cert", "client_key_file": "key"}
    return Config(node=NodeSection(listen=listen), tls=TlsSection(**files, **tls))


def test_exposed_address_requires_tls_and_a_key() -> None:
    def asks(config: Config) -> tuple[str, bool]:
        actual = addresses.resolve_auto_settings(config)
        return actual.tls.clients, actual.requires_api_keys

    assert asks(at("127.0.0.1:7379")) == ("false", False)
    assert asks(at("0.0.0.0:7379")) == ("true", True)
    assert asks(at("0.0.0.0:7379", clients="false")) == ("false", True)
    metrics = Config(node=NodeSection(metrics_listen="0.0.0.0:9091"))
    assert asks(metrics) == ("false", True)


def test_exposed_client_port_requires_a_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host name is resolved at startup."""
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_more: places("192.0.2.1", port=1))
    with pytest.raises(ConfigError, match=r"tls.cert_file is not set"):
        addresses.load_client_tls(addresses.resolve_auto_settings(Config(node=NodeSection(listen="n1:7379"))))


def test_peers_without_tls_must_be_local(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host name is resolved at startup."""
    addresses.check_peer_tls(Config())
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_more: places("192.0.2.1", port=1))
    with pytest.raises(ConfigError, match=r"node\.peer_listen.*`tq certs issue`"):
        addresses.check_peer_tls(Config(node=NodeSection(peer_listen="n1:7380")))
