"""Settings for the whole test suite, which pytest-xdist runs in several worker processes."""

import fcntl
import gc
import logging
import os
import signal
import socket
from collections.abc import Generator, Iterator

import hypothesis
import pytest

from tests.support import default_ports, fork_server, suites
from tests.support.completeness import CompletenessCheck
from tests.support.environment import clear_tq_variables
from tests.support.release_only import is_release_only
from tests.support.unchecked_histories import histories_of_0_15, lenient_histories, unchecked_histories  # noqa: F401 - fixtures
from tq.client import notices
from tq.devserver import ports, processes
from tq.devserver.environment import ACCESS_VARIABLES, without_deployment

FIRST_MODULES = (
    "tests/integration/upgrade/test_upgrade_guide.py",
    "tests/integration/cluster/tools/test_torture.py",
    "tests/simulation/cluster/test_cluster_random.py",
    "tests/simulation/statemachine/test_model.py",
    "tests/unit/worker/executors/test_processes.py",
)
LAST_MODULES = ("tests/simulation/",)
"""The longest modules run first and many short ones last, so that all workers finish at about the same time."""

# Hypothesis's time limits fail on a busy machine, especially while its cache is empty.
hypothesis.settings.register_profile(
    "untimed", hypothesis.settings(), deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("untimed")

# Test modules and other conftest.py files create apps when they are imported, so a fixture would be too late.
clear_tq_variables()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(suites)
    pluginmanager.register(default_ports)


def pytest_configure(config: pytest.Config) -> None:
    # A shell starts background jobs with SIGINT ignored, and children inherit that. Some tests send SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The developer's shell may describe a real broker, whose data directory and credentials no test may use.
    for variable in {*os.environ}.difference(without_deployment(os.environ)).union(ACCESS_VARIABLES):
        os.environ.pop(variable, None)
    # For tests that run pytest themselves: this plugin is slow to import, and no test uses it.
    os.environ.setdefault("PYTEST_ADDOPTS", "-p no:schemathesis")
    config.addinivalue_line("markers", "release: runs in `make test-release` instead of CI")
    config.addinivalue_line("markers", "rotating: see tests/support/rotation.py")
    config.addinivalue_line("markers", "roles(app, worker, reason): see tests/support/restricted_keys.py")
    config.addinivalue_line("markers", "no_keys(reason): see tests/support/restricted_keys.py")
    processes.spawn = fork_server.spawn
    if hasattr(config, "workerinput"):
        # A port that is free now may be meant for a broker that another worker is about to start.
        count = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        number = int(os.environ["PYTEST_XDIST_WORKER"].removeprefix("gw"))
        ports.PORTS = ports.PORTS[number % count :: count]
    else:
        config.pluginmanager.register(CompletenessCheck())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the test modules and items, which live until the end of the run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(10_000, 20, 100)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a module, so that the others find its bytecode instead of compiling it too."""
    if not isinstance(collector, pytest.Module | pytest.Directory):
        return (yield)
    descriptor = os.open(collector.path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        return (yield)
    finally:
        os.close(descriptor)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None]:
    for item in filter(is_release_only, items):  # This must precede the selection by `-m`.
        item.add_marker("release")
    items.sort(key=lambda item: (not item.nodeid.startswith(FIRST_MODULES), item.nodeid.startswith(LAST_MODULES)))
    yield


def pytest_runtest_setup() -> None:
    # An in-process CLI command silences the client's warnings about long waits.
    logging.getLogger(notices.LOGGER).setLevel(logging.NOTSET)
    logging.root.setLevel(logging.WARNING)  # Celery's in-process worker leaves it at ERROR.


@pytest.fixture
def dead_port() -> Iterator[int]:
    """A loopback port that refuses connections. It stays bound, because the next server could get a closed port."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@pytest.fixture
def dead_address(dead_port: int) -> str:
    return f"127.0.0.1:{dead_port}"
