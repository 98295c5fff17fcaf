"""A durable sleep survives deploys, and a forgotten ``await`` does not skip it."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from tq import App, Retry, sleep, step
from tq.testing import MemoryBroker, memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

HOUR = 3600


@pytest.fixture
def app() -> App:
    return App()


@pytest.fixture(params=["task", "durable_task"])
def declare(request: pytest.FixtureRequest, app: App) -> Any:
    return getattr(app, request.param)


@pytest.fixture
def broker(app: App) -> Iterator[MemoryBroker]:
    with memory_broker(lease=HOUR) as broker, app.use(broker.client):
        yield broker


@step
def record(text: str) -> None: ...


def elapsed_hours(handle: Any) -> int:
    handle.result(timeout=100 * HOUR)
    status = handle.status()
    return round(float(status.ended_at - status.created_at) / HOUR)


@pytest.mark.parametrize(("new_hours", "expected_hours"), [(2, 10), (14, 14)])
def test_sleep_survives_a_changed_duration(
    app: App, declare: Any, broker: MemoryBroker, new_hours: int, expected_hours: int
) -> None:
    hours = [10]

    @declare(name="trial")
    def trial() -> None:
        record("started")
        sleep(hours[-1] * HOUR)

    broker.worker(app)
    handle = trial.submit()
    broker.advance(HOUR)
    hours.append(new_hours)
    assert elapsed_hours(handle) == expected_hours


def test_loop_of_sleeps_with_jitter_ends(app: App, declare: Any, broker: MemoryBroker) -> None:
    jitter_s = count()

    @declare(name="poll")
    def poll() -> None:
        for number in range(4):
            record(f"poll {number}")
            sleep(HOUR + next(jitter_s) * 7 % 10)

    broker.worker(app)
    assert elapsed_hours(poll.submit()) == 4


def test_finished_sleep_is_not_extended(app: App, declare: Any, broker: MemoryBroker) -> None:
    hours = [1]

    @declare(name="trial")
    def trial() -> None:
        sleep(hours[-1] * HOUR)
        record("between")
        sleep(2 * HOUR)

    broker.worker(app)
    handle = trial.submit()
    broker.advance(2 * HOUR)
    hours.append(50)
    assert elapsed_hours(handle) == 3


@pytest.mark.parametrize("decorator", ["task", "durable_task"])
def test_inserted_step_restarts_a_sleep_only_in_a_plain_task(app: App, broker: MemoryBroker, decorator: str) -> None:
    deploys: list[bool] = []

    @getattr(app, decorator)(name="trial")
    def trial() -> None:
        record("started")
        if deploys:
            record("metrics")
        sleep(10 * HOUR)

    broker.worker(app)
    handle = trial.submit()
    broker.advance(9 * HOUR)
    deploys.append(True)
    if decorator == "task":
        assert elapsed_hours(handle) == 20
        return
    broker.advance(1.1 * HOUR)
    assert handle.status().reason == "diverged"
    broker.client.resolve(handle.id, "run-new")
    assert elapsed_hours(handle) == 10


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_sleep_without_await_pauses_the_task(app: App, declare: Any, broker: MemoryBroker) -> None:
    @declare(name="hasty", retry=Retry(max_attempts=1))
    async def hasty() -> None:
        sleep(HOUR)  # type: ignore[unused-awaitable, unused-ignore]

    broker.worker(app)
    handle = hasty.submit()
    broker.advance(1)
    assert "`sleep()` was never awaited" in handle.status().divergence.detail
