"""At most one relay holds the lease, and no relay can end another one's lease."""

from contextlib import closing

import pytest

from tests.unit.contrib.outbox.fixtures import url
from tq.contrib.outbox import relay_lease
from tq.contrib.outbox.relay_lease import HANDOVER_AFTER_MS, IDLE_MS, LEASE_MS, Lease
from tq.contrib.outbox.tables import open_database

__all__ = ["url"]


class Clock:
    now_ms = 1_000_000

    def wall_ms(self):
        return self.now_ms

    monotonic_ms = wall_ms


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(relay_lease, "RealClock", lambda: clock)
    return clock


@pytest.fixture
def leases(url, clock):
    """Three relays' leases. The first one is held."""
    with closing(open_database(url)) as database, database.transaction():
        leases = [Lease(database, name) for name in "abc"]
        assert leases[0].acquire()
        yield leases


@pytest.mark.parametrize(
    ("action", "elapsed_ms", "is_free"),
    [
        (Lease.acquire, LEASE_MS, False),
        (Lease.acquire, LEASE_MS + 1, True),
        (Lease.acquire, -LEASE_MS, False),
        (Lease.acquire, -LEASE_MS - 1, True),  # The holder's clock is implausibly far ahead.
        (Lease.shorten, IDLE_MS, False),
        (Lease.shorten, IDLE_MS + 1, True),
        (Lease.release, 0, True),
    ],
)
def test_another_relay_takes_over_only_after_the_expiry(leases, clock, action, elapsed_ms, is_free):
    holder, other, _ = leases
    action(holder)
    clock.now_ms += elapsed_ms
    assert (other.is_available(), other.acquire(), holder.is_uninterrupted()) == (is_free, is_free, not is_free)


@pytest.mark.parametrize("action", [Lease.shorten, Lease.release, Lease.acquire])
def test_former_holder_cannot_end_its_successors_lease(leases, clock, action):
    former, successor, third = leases
    clock.now_ms += LEASE_MS + 1
    assert successor.acquire()
    action(former)
    clock.now_ms += LEASE_MS
    assert not third.acquire()
    assert successor.is_uninterrupted()


def test_lease_is_handed_to_the_first_relay_that_requests_it(leases, clock):
    holder, first, second = leases
    first.request()
    second.request()
    second.release()
    assert holder.acquire()
    clock.now_ms += HANDOVER_AFTER_MS
    assert (holder.acquire(), second.acquire(), first.acquire()) == (False, False, True)


def test_lease_that_was_handed_to_a_dead_relay_expires_early(leases, clock):
    holder, dead, _ = leases
    dead.request()
    clock.now_ms += HANDOVER_AFTER_MS
    assert not holder.acquire()
    clock.now_ms += IDLE_MS + 1
    assert holder.acquire()


def test_stopped_relay_withdraws_its_request(leases, clock):
    holder, stopped, _ = leases
    stopped.request()
    stopped.release()
    clock.now_ms += HANDOVER_AFTER_MS
    assert holder.acquire()
