"""The pytest plugin, which provides fixtures and has no options or hooks.

Override the ``tq_app`` fixture to return your app, then use ``tq_inline``, ``tq_memory_broker`` or ``tq_cluster``.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any
lazy from datetime import datetime

import pytest

lazy from tq.testing import Cluster, Inline, MemoryBroker, cluster, inline, memory_broker
lazy from tq.testing.simulation import Simulation


@pytest.fixture
def tq_app() -> Any:
    """The ``App`` that the other tq fixtures run. Override this fixture in ``conftest.py`` or in a test module."""
    raise pytest.UsageError(
        "the tq fixtures need your app. Define a fixture named `tq_app` that returns your `tq.App`."
    )


@pytest.fixture
def tq_seed() -> int:
    """The random seed of the other tq fixtures, 0 by default. Override or parametrize it to get different runs."""
    return 0


@pytest.fixture
def tq_start() -> datetime | None:
    """The initial virtual time of the other tq fixtures. The default, None, means 2026-01-01 UTC.

    Override it to return ``datetime.now(UTC)`` if the code under test computes ``not_before`` from the real clock.
    """
    return None


@pytest.fixture
def tq_inline(request: pytest.FixtureRequest, tq_app: Any, tq_seed: int, tq_start: datetime | None) -> Iterator[Inline]:
    """An in-memory broker that runs the tasks of ``tq_app`` when they are submitted. See ``tq.testing.inline``."""
    yield from _run_simulation(request, inline(tq_app, seed=tq_seed, start=tq_start))


@pytest.fixture
def tq_memory_broker(
    request: pytest.FixtureRequest, tq_app: Any, tq_seed: int, tq_start: datetime | None
) -> Iterator[MemoryBroker]:
    """An in-memory broker that ``tq_app`` submits to, with one worker. See ``tq.testing.memory_broker``."""
    # ``_run_simulation`` yields once. The loop resumes it after the test, so that it can end the simulation.
    for broker in _run_simulation(request, memory_broker(seed=tq_seed, start=tq_start)):
        broker.run(tq_app)
        yield broker


@pytest.fixture
def tq_cluster(
    request: pytest.FixtureRequest, tq_app: Any, tq_seed: int, tq_start: datetime | None
) -> Iterator[Cluster]:
    """A simulated three-node cluster that ``tq_app`` submits to, with one worker. See ``tq.testing.cluster``."""
    # ``_run_simulation`` yields once. The loop resumes it after the test, so that it can end the simulation.
    for nodes in _run_simulation(request, cluster(seed=tq_seed, start=tq_start)):
        nodes.run(tq_app)
        yield nodes


def _run_simulation[S: "Simulation"](request: pytest.FixtureRequest, manager: AbstractContextManager[S]) -> Iterator[S]:
    """Enter a simulation, add its seed to the test report, and skip its final checks if the test has failed."""
    failures_before = request.session.testsfailed
    with manager as simulation:
        request.node.add_report_section(
            "call", "tq", f"seed {simulation.seed}: override the tq_seed fixture to change it"
        )
        yield simulation
        if request.session.testsfailed > failures_before:
            simulation.check = False
