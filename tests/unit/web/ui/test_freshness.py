"""The links to other nodes."""

import pytest

from tq.web.ui.site import list_other_pages


def status(address, page):
    nodes = [{"id": "n1", "address": "a:1", "page": "http://a:8080"}, {"id": "n2", "address": address, "page": page}]
    return {"cluster": {"answered_by": "n1"}, "nodes": nodes}


@pytest.mark.parametrize(
    ("address", "page", "link"),
    [
        ("broker2:7379", "https://ui.example:8443", "https://ui.example:8443"),
        ("broker2:7379", "http://0.0.0.0:8080", "http://broker2:8080"),
        ("[fd00::2]:7379", "http://[::]:8080", "http://[fd00::2]:8080"),
        ("127.0.0.1:7381", "http://127.0.0.1:8082", "http://127.0.0.1:8082"),
        ("broker2:7379", "http://127.0.0.1:8080", None),
        ("broker2:7379", "http://localhost:8080", None),
        ("broker2:7379", None, None),
    ],
)
def test_link_names_an_address_that_the_browser_can_open(address, page, link):
    known = {}
    for reported in (page, None):  # An unreachable node reports none.
        assert list_other_pages(status(address, reported), known) == ({"n2": link} if link else {})
