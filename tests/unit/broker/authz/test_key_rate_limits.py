"""Tests for the request rate limit of API keys."""

from __future__ import annotations

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import task
from tq.broker.authz.authorization import KeyRateLimiter
from tq.errors import RateLimited
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock


def test_bucket_refills_over_time() -> None:
    clock = VirtualClock()
    rates = KeyRateLimiter(clock)
    for _ in range(10):
        rates.consume("k", 10, 1)
    with pytest.raises(RateLimited) as reported:
        rates.consume("k", 10, 1)
    assert reported.value.retry_after == 0.1
    rates.consume("other", 10, 1)
    clock.advance_ms(100)
    rates.consume("k", 10, 1)
    with pytest.raises(RateLimited):
        rates.consume("k", 10, 1)


def test_large_batch_passes_and_delays_later_requests() -> None:
    clock = VirtualClock()
    rates = KeyRateLimiter(clock)
    rates.consume("k", 100, 1_000)
    clock.advance_ms(8_900)
    with pytest.raises(RateLimited):
        rates.consume("k", 100, 1)
    clock.advance_ms(200)
    rates.consume("k", 100, 1)


def test_submissions_and_reads_count_but_worker_requests_do_not() -> None:
    rig = Guarded()
    peer = rig.connect_with_key(make_key(rig.connect_with_key(ADMIN), "ci", "submit", "read", "work", rate=5))
    session = peer.register()
    peer.submit(*[task(number) for number in range(4)])
    peer.call(m.Queues)
    with pytest.raises(RateLimited, match="5 tasks and other requests per second"):
        peer.submit(task(9))
    for seq in range(1, 20):
        peer.claim(session, seq)
        peer.heartbeat(session)
        peer.call(m.Ping)
    rig.advance_ms(1_000)
    peer.submit(task(9))
