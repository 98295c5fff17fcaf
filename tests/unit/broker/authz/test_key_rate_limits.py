"""Tests for the request rate limit of API keys."""

from contextlib import nullcontext

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import complete, task, task_id
from tq.broker.authz.authorization import KeyRateLimiter
from tq.errors import RateLimited
from tq.model.task_log import LOG_VALUE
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


@pytest.mark.parametrize(
    ("number", "name", "wait_ms", "is_free"),
    [
        pytest.param(1, LOG_VALUE, 0, True, id="own running task"),
        pytest.param(1, "stage", 0, False, id="other value"),
        pytest.param(1, None, 0, False, id="all values"),
        pytest.param(1, LOG_VALUE, 1, False, id="wait"),
        pytest.param(2, LOG_VALUE, 0, False, id="finished task"),
        pytest.param(3, LOG_VALUE, 0, False, id="task of another key"),
        pytest.param(4, LOG_VALUE, 0, False, id="pending task"),
        pytest.param(5, LOG_VALUE, 0, False, id="unknown task"),
    ],
)
def test_only_the_log_read_of_the_keys_own_running_task_is_free(
    number: int, name: str | None, wait_ms: int, is_free: bool
) -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    peer = rig.connect_with_key(make_key(admin, "worker", "submit", "work", rate=1))
    admin.submit(*[task(each) for each in (1, 2, 3, 4)])
    session = peer.register()
    _running, finished = peer.claim(session, 1, 2)
    peer.report(session, complete(finished))
    admin.claim(admin.register(2), 1)
    peer.submit(task(9))
    with pytest.raises(RateLimited):
        peer.submit(task(10))
    with nullcontext() if is_free else pytest.raises(RateLimited):
        peer.call(m.GetValues, task_id(number), name, wait_ms=wait_ms)
