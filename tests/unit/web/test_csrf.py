"""Host and origin checks, with the headers that browsers and proxies send."""

import pytest

from tq.errors import PermissionDenied, WrongHost
from tq.web.csrf import CsrfGuard

GUARD = CsrfGuard(["tasks.example", "xn--mnchen-3ya.example"], ["https://dash.example"], 8080)
AT_PORT = "http://tasks.example:8000"


@pytest.mark.parametrize(
    ("origin", "host", "others"),
    [
        (AT_PORT, "tasks.example:8000", {}),
        (AT_PORT, "tasks.example", {}),  # nginx: Host $host
        (AT_PORT, "tasks.example:80", {}),  # nginx: Host $host:$server_port, with ports changed before it
        (AT_PORT, "127.0.0.1:8080", {}),  # nginx: only proxy_pass
        (AT_PORT, "tq_servers", {}),  # nginx: proxy_pass to an upstream
        ("https://tasks.example", "tasks.example:443", {}),
        ("http://Tasks.Example", "TASKS.example.", {}),
        ("http://10.0.0.7:8000", "10.0.0.7", {}),
        ("http://10.0.0.7:8000", "127.0.0.1:8080", {"x-forwarded-host": "10.0.0.7:8000"}),  # Apache httpd
        ("http://10.0.0.7:8000", "127.0.0.1:8080", {"x-forwarded-host": "10.0.0.7:8000, inner.example"}),
        ("null", "tasks.example", {"sec-fetch-site": "same-origin"}),
    ],
)
def test_same_origin_request_is_allowed(origin: str, host: str, others: dict[str, str]) -> None:
    GUARD.check("POST", {"host": host, "origin": origin, **others}, is_page=True)


@pytest.mark.parametrize(
    ("origin", "host", "others"),
    [
        ("http://elsewhere.example", "tasks.example", {}),
        ("http://elsewhere.example", "127.0.0.1:8080", {"x-forwarded-host": "elsewhere.example"}),
        ("http://tasks.example.elsewhere.example", "tasks.example", {}),
        ("http://elsewhere.example:8000", "127.0.0.1:8080", {}),
        ("http://10.0.0.8", "127.0.0.1:8080", {}),
        ("http://127.0.0.1:3000", "127.0.0.1:8080", {}),
        ("http://tasks.example:3000", "tasks.example:8080", {}),  # No proxy, and a page from another port.
        ("http://tq_servers", "127.0.0.1:8080", {}),
        ("null", "tasks.example", {}),
        ("http://[broken", "tasks.example", {}),
        (AT_PORT, "tasks.example:8000", {"sec-fetch-site": "same-site"}),
        ("https://dash.example", "tasks.example", {}),
    ],
)
def test_cross_site_request_is_rejected(origin: str, host: str, others: dict[str, str]) -> None:
    headers = {"host": host, "origin": origin, **others}
    GUARD.check("GET", headers, is_page=True)
    with pytest.raises(PermissionDenied, match=r"http\.hosts"):
        GUARD.check("POST", headers, is_page=True)


def test_allowed_origin_may_use_only_the_api() -> None:
    headers = {"host": "tasks.example", "origin": "https://dash.example", "sec-fetch-site": "cross-site"}
    GUARD.check("POST", headers)
    assert not GUARD.is_same_origin(headers), "so a login is not theirs"


def test_unlisted_host_name_is_rejected() -> None:
    for host in ("elsewhere.example", "", "a b", "[broken"):
        with pytest.raises(WrongHost):
            GUARD.check("GET", {"host": host})
    with pytest.raises(WrongHost):
        CsrfGuard([]).check("GET", {"host": "tq_servers"})
    GUARD.check("GET", {})
