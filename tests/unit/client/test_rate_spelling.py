"""Rates as people type them."""

import pytest

from tq import App, InvalidRequest
from tq.testing import memory_broker


@pytest.mark.parametrize(
    ("typed", "stored"),
    [("100/minute", "100/m"), ("1000/day", "1000/d"), ("200_000/m", "200000/m"), ("1,500 per 2 weeks", "1500/14d")],
)
def test_spelling_is_accepted_wherever_a_rate_is(typed, stored):
    assert App().limit("api", quota=typed).value == stored
    with memory_broker() as broker:
        assert broker.client.set_limit("api", rate=typed).value == stored
        assert broker.client.set_queue("mail", rate=typed).rate == stored
        assert broker.client.submit("work", b"", rate_key="key", rate=typed).outcome == "created"


@pytest.mark.parametrize("typed", ["1,5/s", "100/month", "100/M", "0/day", "5/0 seconds"])
def test_ambiguous_or_empty_rate_is_rejected(typed):
    with pytest.raises(InvalidRequest):
        App().limit("api", rate=typed)
