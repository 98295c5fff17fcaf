"""Settings for the whole test suite, which pytest-xdist runs in several worker processes."""

from __future__ import annotations

import os
import signal

import hypothesis
import pytest

from tests.support.completeness import CompletenessCheck
from tq.bench import processes

LONGEST_MODULES = (
    "tests/integration/cluster/test_torture.py",
    "tests/simulation/cluster/test_cluster_random.py",
)
"""These modules start first, so that no worker is still busy with one when the other workers have finished."""

# Hypothesis's time limits fail on a busy machine, especially while its cache is empty.
hypothesis.settings.register_profile(
    "untimed", hypothesis.settings(), deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("untimed")


def pytest_configure(config: pytest.Config) -> None:
    # A shell starts background jobs with SIGINT ignored, and children inherit that. Some tests send SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(config, "workerinput"):
        # A port that is free now may be meant for a broker that another worker is about to start.
        count = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        number = int(os.environ["PYTEST_XDIST_WORKER"].removeprefix("gw"))
        processes.PORTS = processes.PORTS[number % count :: count]
    else:
        config.pluginmanager.register(CompletenessCheck())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST_MODULES))
