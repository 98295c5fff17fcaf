"""Prefetching tasks with unique keys and time limits, which must hold although the task waits at its worker."""

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.model.enums import Feature, Outcome
from tq.model.positions import GRANT_FENCE
from tq.model.task_spec import UNIQUE_PENDING, UNIQUE_RUNNING
from tq.statemachine import commands as c
from tq.statemachine.settings import Settings

HOUR_MS = 3_600_000
NEW_KINDS = [{"unique": ("k", UNIQUE_RUNNING)}, {"deadline_ms": 10_000}, {"timeout_ms": 1_000}]


def backlog(fields, *, features=tuple(Feature), **options):
    d = Driver(**options)
    d.open_session(types=("echo", *features))
    d.submit(1, **fields)
    return d


def grant(d, slots=0):
    """Return the fencing token, or None if nothing was granted."""
    grants = d.execute(c.ClaimAhead(SESSION, d.index, [], 10, slots))
    return grants[0][GRANT_FENCE] if grants else None


def state_after(d, wait_ms, timer):
    d.now_ms += wait_ms
    d.advance(timer)
    return d.state(1)


@pytest.mark.parametrize("fields", NEW_KINDS)
def test_task_is_prefetched_only_if_worker_and_cluster_allow_it(fields):
    assert grant(backlog(fields))
    assert not grant(backlog(fields, features=set(Feature) - {Feature.TIMED_START}))
    assert not grant(backlog(fields, settings=Settings(crashes_max=1)))
    assert not grant(backlog(fields, format_=13))


@pytest.mark.parametrize(
    "fields",
    [{"unique": ("k", UNIQUE_PENDING)}, {"deadline_ms": 9_999}, {"expires_in_ms": HOUR_MS}, {"timeout_ms": 999}],
)
def test_task_that_must_start_immediately_needs_a_free_slot(fields):
    d = backlog(fields)
    assert not grant(d)
    assert grant(d, slots=1)


@pytest.mark.parametrize(
    ("timeout_ms", "slots", "allowed_ms"), [(1_000, 0, 1_100), (1_000, 1, 1_000), (10_000, 0, 10_000)]
)
def test_short_timeout_allows_for_the_wait(timeout_ms, slots, allowed_ms):
    d = backlog({"timeout_ms": timeout_ms})
    grant(d, slots)
    d.restart()
    assert state_after(d, allowed_ms - 1, c.Timer.TIMEOUT) == "running"
    assert state_after(d, 1, c.Timer.TIMEOUT) == "scheduled"


ENDINGS = {
    "unstarted": lambda d, fence: d.report(id_of(1), fence, Outcome.UNSTARTED),
    "interrupted": lambda d, fence: d.report(id_of(1), fence, Outcome.RELEASE),
    "crash": lambda d, fence: d.execute(c.LeasesExpire([[id_of(1), fence]])),
    "session closed": lambda d, fence: d.execute(c.SessionClose(SESSION)),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_expiry_still_applies_only_if_the_task_has_not_started(ending):
    d, lease_ms = backlog({"expires_in_ms": HOUR_MS}), 100
    fence = grant(d, slots=1)
    assert state_after(d, lease_ms, c.Timer.EXPIRES) == "running"
    ENDINGS[ending](d, fence)
    assert state_after(d, HOUR_MS - lease_ms - 1, c.Timer.EXPIRES) == "pending"
    assert state_after(d, 1, c.Timer.EXPIRES) == ("expired" if ending == "unstarted" else "pending")


def test_task_that_returns_after_its_expiry_is_not_granted_again():
    d = backlog({"expires_in_ms": HOUR_MS})
    fence = grant(d, slots=1)
    assert state_after(d, HOUR_MS, c.Timer.EXPIRES) == "running"
    d.report(id_of(1), fence, Outcome.UNSTARTED)
    assert (d.state(1), grant(d, slots=1)) == ("expired", None)
