"""A long poll whose deadline passes while the process is paused does not report an outage."""

import pytest

from tests.unit.client.rig import CoreRig
from tq.client.operations.base import BaseOperations
from tq.errors import BrokerUnavailable
from tq.protocol import messages as m

TIMEOUT_MS, WAIT_MS = 5_000, 30_000


def start_poll(late_ms):
    """Return a poll whose first request has been unanswered until ``late_ms`` after its deadline."""
    rig = CoreRig()
    clock = rig.clock
    operations = BaseOperations(rig.core, clock, rig.random, TIMEOUT_MS)
    deadline_ms = operations.deadline_ms(None) + WAIT_MS
    poll = operations.long_poll(
        lambda rid: m.PollMessages(rid, b"s" * 16, [], 0, WAIT_MS), m.PollMessagesReply, deadline_ms
    )
    assert next(poll).make_request(1).wait_ms == WAIT_MS
    clock.advance_ms(TIMEOUT_MS + WAIT_MS + late_ms)
    return poll, clock


def test_timeout_that_is_noticed_in_time_is_an_outage():
    poll, _clock = start_poll(late_ms=100)
    with pytest.raises(BrokerUnavailable):
        poll.throw(BrokerUnavailable("no response"))


def test_paused_poll_returns_the_current_state():
    poll, clock = start_poll(late_ms=60_000)
    request = poll.throw(BrokerUnavailable("no response"))
    assert (request.make_request(2).wait_ms, request.deadline_ms) == (0, clock.monotonic_ms() + TIMEOUT_MS)
    reply = m.PollMessagesReply(2, 7, [])
    with pytest.raises(StopIteration) as end:
        poll.send(reply)
    assert end.value.value is reply


def test_paused_poll_is_repeated_only_once():
    poll, clock = start_poll(late_ms=60_000)
    poll.throw(BrokerUnavailable("no response"))
    clock.advance_ms(60_000)
    with pytest.raises(BrokerUnavailable):
        poll.throw(BrokerUnavailable("no response"))
