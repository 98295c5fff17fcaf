import pytest

from tq.errors import InvalidRequest
from tq.protocol.addresses import BACKOFF_MS_MAX, BACKOFF_MS_MIN, AddressRotation, backoff_ms, format_address, parse
from tq.protocol.messages import Nodes


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:7000", [("127.0.0.1", 7000)]),
        ("a:1, b:2,a:1", [("a", 1), ("b", 2)]),
        ("host", [("host", 7379)]),
        ("[::1]:80", [("::1", 80)]),
        ("[::1]", [("::1", 7379)]),
        (["a:1", "b:2"], [("a", 1), ("b", 2)]),
        *(  # These paths resemble an API key or a URL with credentials.
            (path, [(path, 0)])
            for kind in ("embedded", "unix")
            for path in (f"{kind}:/srv/tq_integrations_{'0f' * 16}/queue", f"{kind}:/srv/tq:/ada@example.org")
        ),
    ],
)
def test_valid_addresses_are_parsed(text: str, expected: list[tuple[str, int]]) -> None:
    assert parse(text) == expected


@pytest.mark.parametrize("text", ["", ",", "a:b", "a:0", "a:99999", ":5", []])
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="brokers"):
        parse(text)


def test_leader_hint_is_tried_first_and_once() -> None:
    addresses = AddressRotation(parse("a:1,b:2"))
    assert addresses.next_address() == ("a", 1)
    addresses.prefer("c:3", 0)
    assert [addresses.next_address() for _ in range(3)] == [("c", 3), ("b", 2), ("a", 1)]
    addresses.prefer(None, 0)
    addresses.prefer("not an address:", 0)
    assert addresses.next_address() == ("b", 2)


def test_discovered_addresses_are_tried_after_configured_ones() -> None:
    addresses = AddressRotation(parse("a:1,b:2"))
    assert addresses.next_address() == ("a", 1)
    addresses.learn(Nodes(["b:2", "c:3", "d:4"]), bytes(16))
    assert [addresses.next_address() for _ in range(5)] == [("b", 2), ("a", 1), ("c", 3), ("d", 4), ("b", 2)]
    addresses.learn(Nodes(["e:5"]), bytes(16))  # one frame was valid
    addresses.learn(Nodes(["not an address:"]), bytes(16))
    assert [addresses.next_address() for _ in range(4)] == [("a", 1), ("b", 2), ("e", 5), ("a", 1)]


@pytest.mark.parametrize(("configured", "learned"), [("127.0.0.1:1", 1), ("localhost:1", 1), ("unix:/run/tq", 0)])
def test_loopback_client_ignores_discovered_addresses(configured: str, learned: int) -> None:
    addresses = AddressRotation(parse(configured))
    addresses.learn(Nodes(["broker4:7379", "127.0.0.1:2"]), bytes(16))
    assert [addresses.next_address() for _ in range(2 + learned)] == [
        *parse(configured),
        *[("127.0.0.1", 2)] * learned,
        *parse(configured),
    ]


def test_address_formatting_round_trips() -> None:
    for text in ("127.0.0.1:1", "[::1]:2"):
        (address,) = parse(text)
        assert format_address(address) == text


def test_backoff_doubles_up_to_limit_with_jitter() -> None:
    assert [backoff_ms(failures, 0) for failures in (1, 2, 3, 100)] == [25, 50, 100, BACKOFF_MS_MAX // 2]
    assert {backoff_ms(1, draw) for draw in range(1_000)} == set(range(25, BACKOFF_MS_MIN + 1))
