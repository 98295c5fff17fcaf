"""The syntax of connection URLs."""

import pytest

from tq.errors import InvalidRequest
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import format_url, mask_brokers, parse, parse_ca, with_access_of, without_credentials


@pytest.mark.parametrize(
    "url", ["tqs://:k@a,b:1?ca=C", "tqs://a,b:1/?ca=C", "tqs://a/?ca=C;tqs://b:1?ca=C", "a?ca=C, tqs://n:p?/@b:1\n"]
)
def test_ca_applies_to_all_addresses(url: str) -> None:
    assert (parse(url), parse_ca(url)) == ([("a", 7379), ("b", 1)], "C")


@pytest.mark.parametrize("path", ["unix:/a@b?ca=C", "embedded:/a@b,c?ca=C"])
def test_path_has_no_credentials_or_parameters(path: str) -> None:
    assert (parse(path), parse_ca(path)) == ([(path, 0)], None)
    assert without_credentials(path) == mask_brokers(path) == path


@pytest.mark.parametrize(
    "url",
    [
        "tqs://{}@a?CA=system",
        "tqs://{}@a?",
        "tqs://{}@a?ca=system&verify=0",
        "tqs://a?password={}",
        "tqs://{}@?ca=system",
        "tqs://{}@a?ca=A,b?ca=B",
        "tq://{}@a?ca=system",
        "{}@a?ca=system",
        "{}@a,tq://b,tqs://c",
        '"tqs://{}@a?ca=system"',
        "https://{}@a",
    ],
)
def test_invalid_url_is_rejected_without_showing_its_password(url: str) -> None:
    url = url.format("ada:planted/password")
    for brokers in (url, url.split(",")):
        with pytest.raises(InvalidRequest) as caught:
            ConnectionOptions(brokers)
        assert caught.value.detail["field"] == "brokers"
        assert "planted" not in f"{caught.value} {caught.value.detail}"


@pytest.mark.parametrize(
    ("brokers", "advice"),
    [
        ('"tqs://:k@a?ca=system"', "quotes"),
        ("'a:7379'", "quotes"),
        ('"a"', "quotes"),
        ("/srv/queue", "embedded:"),
        ("./queue", "embedded:"),
        ("~/queue", "embedded:"),
        ("tqs://ada:first,second@a", "percent-encode"),
        ("tqs://ada:first;second@a", "percent-encode"),
        (f"tq_0123456789ab_{'c' * 49}", "TQ_API_KEY"),
    ],
)
def test_mistake_is_named(brokers: str, advice: str) -> None:
    with pytest.raises(InvalidRequest, match=advice):
        parse(brokers)


def test_only_default_ports_are_omitted() -> None:
    addresses = [("a", 7379), ("::7379", 7379), ("b", 17379)]
    url = format_url(addresses, "C", ":k")
    assert (url, parse(url)) == ("tqs://:k@a,[::7379],b:17379?ca=C", addresses)


@pytest.mark.parametrize(
    ("brokers", "expected"),
    [
        ("tq://:k@a:1", "tq://a:1"),
        ("k@a", "a"),
        (":k@a;tqs://name:p@ss@b/", "a,tqs://b"),
        ("tqs://a,:%74q@[::1]?ca=C", "tqs://a,[::1]?ca=C"),
        ("tq://:k@unix:/socket", "tq://unix:/socket"),
    ],
)
def test_credentials_are_removed_from_every_form(brokers: str, expected: str) -> None:
    assert without_credentials(brokers) == expected


@pytest.mark.parametrize(
    ("source", "brokers", "expected"),
    [
        ("tqs://:k@a,b?ca=C", "c:1", "tqs://:k@c:1?ca=C"),
        ("tqs://:k@a,b?ca=C", "b?ca=C", "tqs://:k@b?ca=C"),
        ("tqs://:k@a,b", "b", "tqs://:k@b"),
        ("tqs://:k@a?ca=C", "tqs://:own@c?ca=D", "tqs://:own@c?ca=D"),
        ("tqs://:k@a?ca=C", "tq://c", "tq://c"),
        ("tqs://:k@a?ca=C", "unix:/socket", "unix:/socket"),
        ("tq://:k@a", "c", "c"),
        (None, "c", "c"),
    ],
)
def test_other_addresses_inherit_access_only_with_tls(source: str | None, brokers: str, expected: str) -> None:
    assert with_access_of(source, brokers) == expected
