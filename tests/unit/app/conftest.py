"""Fixtures that provide an app connected to the real state machine, and a worker for it."""

from collections.abc import Iterator

import pytest

from tests.support.restricted_keys import restricted_keys  # noqa: F401  # Every test here uses this fixture.
from tests.unit.app.rig import Worker, broker
from tq import App


@pytest.fixture
def app() -> Iterator[App]:
    with broker() as fake, App(fake.address, runtime="trio") as app:
        yield app


@pytest.fixture
def worker(app: App) -> Worker:
    return Worker(app)
