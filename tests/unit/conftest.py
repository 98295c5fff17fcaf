"""Fixtures that the unit tests of several packages share."""

import pytest

from tq.protocol import codec


@pytest.fixture
def unknown_request_type(monkeypatch):
    """Return a request type that is unknown during the test, as it is to an older broker. All types are in use."""
    monkeypatch.delitem(codec.MESSAGES, 0x3F)
    monkeypatch.delitem(codec._DECODERS, 0x3F)
    return 0x3F
