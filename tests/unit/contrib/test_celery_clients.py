"""Handling of the tq URLs in Celery's configuration."""

from __future__ import annotations

import pytest

from tq.auth import api_keys
from tq.contrib.celery_clients import redact_url
from tq.sim.random import SeededRandom


@pytest.mark.parametrize("url", ["tq://:{}@a:1", "tq://{}@a:1,b:2", "tq://{}", "tq://a:1/{}", "tq://:{}@a:1;tq://{}:1"])
def test_api_key_is_redacted_anywhere_in_a_url(url: str) -> None:
    key = api_keys.new(SeededRandom(7)).text
    secret = key.rpartition("_")[2]
    shown = redact_url(url.format(key, key))
    assert secret not in shown
    assert shown.startswith("tq://")
