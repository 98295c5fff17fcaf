"""Parsing of request headers, and sanitizing of response headers."""

import pytest

from tq.web.api.http import build_content_headers, unquote_header


@pytest.mark.parametrize(
    ("header", "sent", "name"),
    [
        ("image/png", "image/png", None),
        ('text/csv; charset="utf-8"; header=present', 'text/csv; charset="utf-8"; header=present', None),
        ('text/csv; name="Łódź.csv"', "text/csv", "%C5%81%C3%B3d%C5%BA.csv"),
        ('text/csv; name="a;b.csv"; charset=latin-1', 'text/csv; name="a;b.csv"; charset=latin-1', "a%3Bb.csv"),
        ("text/plain\n", "text/plain", None),
        ("text/plain\r\nSet-Cookie: a=b", "text/plain", None),
        ('text/plain; name="a\r\nb"', "text/plain", "a%0D%0Ab"),
        ("Łódź", "application/octet-stream", None),
        ("", "application/octet-stream", None),
    ],
)
def test_any_content_type_becomes_a_valid_header(header: str, sent: str, name: str | None) -> None:
    headers = build_content_headers(header)
    assert headers["Content-Type"] == sent
    assert headers.get("Content-Disposition") == (None if name is None else f"attachment; filename*=UTF-8''{name}")


@pytest.mark.parametrize(
    ("header", "key"), [('"order-17"', "order-17"), ("order-17", "order-17"), (r'"a\"b"', 'a"b'), ('"', '"')]
)
def test_quoted_header_is_unquoted(header: str, key: str) -> None:
    assert unquote_header(header) == key
