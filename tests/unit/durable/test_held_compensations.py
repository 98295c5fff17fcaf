"""The wait for an interrupted child neither replaces a compensation's delay nor uses up its time limits."""

import asyncio

import pytest

from tq import App, Fatal, Retry, sleep
from tq.testing import memory_broker

LEASE_S = 30
SITUATIONS = {
    # The compensation waits for its own child, which times out.
    "waiting": ([("release", 5)], 5, 5 + LEASE_S),
    "waiting, held twice": ([("other", 3), ("release", 5)], 5, 5 + LEASE_S),
    "waiting, then scheduled": ([("other", 20), ("release", 5)], 5, 20 + LEASE_S),
    # Its own child has completed, so only its delay keeps it from running before the other children time out.
    "scheduled": ([("other", 5), ("release", None)], 1, 5 + LEASE_S),
    "scheduled, held twice": ([("other", 5), ("other", 20), ("release", None)], 1, 20 + LEASE_S),
    # A step's compensation comes first, and ends during the hold.
    "not submitted": ([("other", 3), ("release", None), ("slow", None)], 5, 3 + LEASE_S),
}
"""Each child's compensation and timeout, when ``release`` would be released without a hold, and when the hold ends."""


def run_saga(children, *, queue_expiry=None, not_before=None, **options):
    """Return when ``release`` started, and how much of its ``expires_in`` and ``deadline`` was left just before."""
    app, starts = App(runtime="asyncio"), []
    with memory_broker() as broker:
        start = broker.now.timestamp()

        @app.task(name="release", queue="releases", **options)
        def release(_seconds: int) -> None:
            starts.append(broker.now.timestamp() - start)

        @app.task(name="slow")
        async def slow(_seconds: int) -> None:
            await asyncio.sleep(4)

        @app.task(name="reserve", retry=Retry(max_attempts=1))
        async def reserve(seconds: int) -> None:
            await asyncio.sleep(seconds)

        other = app.task(name="other")(lambda _seconds: None)
        timed = release if not_before is None else release.options(not_before=start + not_before)
        undos = {"release": timed, "slow": slow, "other": other}

        @app.durable_task(name="book", wait_for_cleanup=True)
        async def book() -> None:
            for name, timeout in children:
                await reserve.options(undo=undos[name], timeout=timeout).asubmit(1000 if timeout else 0)
            await sleep(1)
            raise Fatal("declined")

        if queue_expiry is not None:
            broker.client.set_queue("releases", expires_in=queue_expiry)
        broker.run(app)
        book.submit()
        broker.advance(25)
        (info,) = broker.client.list(queue="releases").tasks
        broker.advance(700)
    return starts, *[at and at - info.due_at for at in (info.expires_at, info.deadline_at)]


@pytest.mark.parametrize("situation", SITUATIONS)
@pytest.mark.parametrize("option", ["delay", "not_before"])
@pytest.mark.parametrize("seconds", [10, 600])
def test_held_compensation_starts_at_the_later_time_with_its_limits_intact(situation, option, seconds):
    children, released_at, held_until = SITUATIONS[situation]
    own_due = seconds + (released_at if option == "delay" else 0)
    submitted_at = released_at if situation == "not submitted" else 1
    limit = seconds + 8
    starts, *left = run_saga(children, expires_in=limit, deadline=limit, **{option: seconds})
    assert starts == pytest.approx([max(own_due, held_until)], abs=0.2)
    assert left == pytest.approx([released_at + limit - own_due, submitted_at + limit - own_due], abs=0.2)


@pytest.mark.parametrize("situation", ["waiting", "waiting, then scheduled", "not submitted"])
@pytest.mark.parametrize(
    "limit", [{"expires_in": 8}, {"deadline": 8}, {"queue_expiry": 8}, {"queue_expiry": 8, "delay": 10}], ids=str
)
def test_compensation_outlasts_a_hold_that_is_longer_than_its_limit(situation, limit):
    children, _released_at, held_until = SITUATIONS[situation]
    assert run_saga(children, **limit)[0] == pytest.approx([held_until], abs=0.2)
