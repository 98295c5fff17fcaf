"""What a page shows can be searched."""

import json
import re
from urllib.parse import urlencode

import pytest

from tq.model.enums import PROMISE_KEY_HEADER

ARGUMENTS = {"n": 4242, "name": "Pend", "note": "it's a=b, é", "tags": ["x", None], "map": {"k": True}}


def list_ids(page):
    return re.findall(r'<tr data-key="([^"]+)"', page)


@pytest.mark.parametrize("separators", [(",", ":"), (", ", ": ")], ids=["compact", "spaced"])
@pytest.mark.parametrize(
    "text",
    [
        "n=4242",
        "name='Pend'",
        "name='Pe…",
        "n=4242, name='Pend'",
        'note="it\'s a=b, é"',
        "tags=['x', None]",
        "map={'k': True}",
    ],
)
def test_arguments_are_found_as_they_are_displayed(visitor, separators, text):
    id = visitor.client.submit("shop.greet", json.dumps(ARGUMENTS, separators=separators).encode()).id
    visitor.client.submit("shop.greet", b'{"min": 4242, "name": "Other"}')
    assert text.removesuffix("…") in visitor.open("/tasks")
    for path, name in ("/tasks", "payload"), ("/search", "q"):
        assert list_ids(visitor.open(f"{path}?{urlencode({name: text})}")) == [id]


@pytest.mark.parametrize(
    "url", ["/search?q=A4", "/tasks?key=A4", "/search?q=key%3D'A4'", "/search?q=approve", "/tasks?type=approve"]
)
def test_promise_is_found_by_its_key_and_short_name(visitor, url):
    id = visitor.client.submit("shop.approve", promise=True, headers={PROMISE_KEY_HEADER: "A4"}).id
    visitor.client.submit("shop.disapprove")
    assert list_ids(visitor.open(url)) == [id]


def test_ambiguous_short_name_offers_each_type(visitor):
    for name in ("shop.greet", "blog.greet"):
        visitor.client.submit(name)
    assert re.findall(r'type=([\w.]+)"><code>', visitor.open("/search?q=greet")) == ["blog.greet", "shop.greet"]


@pytest.mark.parametrize("dots", ["", "…", "...", "... "])
def test_shortened_id_is_found(visitor, dots):
    id = visitor.client.submit("job").id
    assert list_ids(visitor.open(f"/tasks?{urlencode({'id_suffix': dots + id[-12:]})}")) == [id]
    visitor.open(f"/search?{urlencode({'q': dots + id[-12:]})}")
    assert visitor.url == f"/tasks/{id}"


@pytest.mark.parametrize("name", ["id_prefix", "id_suffix", "within"])
def test_invalid_filter_keeps_the_form(visitor, name):
    page = visitor.open(f"/tasks?{name}=xyz&type=shop.greet")
    assert ('name="type" value="shop.greet"' in page, "notice now" in page, "/bulk/" in page) == (True, True, False)
