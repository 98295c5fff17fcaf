"""The client address that trusted proxies report."""

import pytest

from tq.web.proxies import TrustedProxies


@pytest.mark.parametrize(
    ("peer", "forwarded_for", "client"),
    [
        ("127.0.0.1", "", "127.0.0.1"),
        ("127.0.0.1", "198.51.100.7", "198.51.100.7"),
        ("::ffff:127.0.0.1", "198.51.100.7", "198.51.100.7"),  # Through a dual-stack socket.
        ("198.51.100.9", "198.51.100.7", "198.51.100.9"),
        ("10.0.0.1", "203.0.113.5, 198.51.100.7, 10.9.9.9", "198.51.100.7"),  # The first address is forged.
        ("10.0.0.1", "198.51.100.7:51234", "198.51.100.7"),
        ("10.0.0.1", "[2001:db8::7]:51234", "2001:db8::7"),
        ("10.0.0.1", "10.0.0.3, 10.0.0.2", "10.0.0.3"),
        ("10.0.0.1", "198.51.100.7, unknown", "10.0.0.1"),
        ("10.0.0.1", "x" * 5_000, "10.0.0.1"),
        ("", "198.51.100.7", ""),
    ],
)
def test_client_address_comes_from_trusted_proxies(peer: str, forwarded_for: str, client: str) -> None:
    assert TrustedProxies(["10.0.0.0/8"]).resolve_client_address(peer, forwarded_for) == client


def test_uvicorn_variable_is_supported() -> None:
    assert TrustedProxies([], "*").resolve_client_address("198.51.100.9", "198.51.100.7") == "198.51.100.7"
    assert TrustedProxies([], "10.0.0.1, proxy").resolve_client_address("10.0.0.1", "198.51.100.7") == "198.51.100.7"
    assert TrustedProxies([], "10.0.0.1").resolve_client_address("127.0.0.1", "198.51.100.7") == "127.0.0.1", (
        "it takes the place of loopback"
    )
    assert (
        TrustedProxies(["127.0.0.1"], "10.0.0.1").resolve_client_address("127.0.0.1", "198.51.100.7") == "198.51.100.7"
    )
