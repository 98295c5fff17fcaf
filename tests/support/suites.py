"""A pytest plugin that divides the tests into suites. ``pytest --suite NAME`` collects and runs one suite.

- ``quick``: the smoke tests, and the cheap unit tests of the core packages.
- ``unit``: the other unit tests.
- ``integration``: everything else that CI runs.
- ``release``: the tests that CI leaves out.

A test's location determines its suite, so a new test needs no entry anywhere.
"""

from functools import cache
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test

from tests.support.release_only import is_release_only

UNIT_TESTS = "tests/unit/"
CORE_TESTS = (
    "tests/unit/app/",
    "tests/unit/auth/",
    "tests/unit/broker/",
    "tests/unit/client/",
    "tests/unit/durable/",
    "tests/unit/model/",
    "tests/unit/net/",
    "tests/unit/protocol/",
    "tests/unit/raft/",
    "tests/unit/runtime/",
    "tests/unit/serialization/",
    "tests/unit/statemachine/",
    "tests/unit/store/",
    "tests/unit/util/",
    "tests/unit/worker/",
)
SMOKE_TESTS = (
    "tests/integration/cluster/manual/test_readme.py",
    "tests/integration/cluster/replication/test_three_nodes.py::test_accepted_tasks_complete_after_the_leader_is_killed",
    "tests/integration/cluster/tasks/test_app.py::test_step_tries_survive_a_crash_and_restarts_are_marked",
    "tests/integration/cluster/tasks/test_app.py::test_tasks_run_in_each_executor",
    "tests/integration/cluster/tasks/test_app.py::test_typed_arguments_and_results_round_trip",
    "tests/repo/test_layers.py",
    "tests/simulation/statemachine/test_scripts.py",
)
COSTLY_TESTS_FILE = Path(__file__).with_name("costly_tests.txt")
"""The core's test functions that take too much CPU time for the quick suite. ``make test-costs`` writes the list."""


def suites_of(item: pytest.Item) -> tuple[str, ...]:
    if item.nodeid.startswith(UNIT_TESTS):
        return ("quick",) if item.nodeid.startswith(CORE_TESTS) and _is_cheap(item) else ("unit",)
    if item.get_closest_marker("rotating"):  # The commit that is released may have another turn.
        return ("integration", "release")
    if is_release_only(item):
        return ("release",)
    return ("quick",) if item.nodeid.startswith(SMOKE_TESTS) and _is_cheap(item) else ("integration",)


def function_id(test_id: str) -> str:
    """Return a test's ID without its parameters."""
    return test_id.partition("[")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("quick", "unit", "integration", "release"), help="run only this suite")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the modules that have no test of the suite, because every worker process would import them."""
    suite = config.getoption("suite")
    if suite is None or not collection_path.is_relative_to(config.rootpath):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix() + ("/" if collection_path.is_dir() else "")
    if suite in ("integration", "release"):
        return path.startswith(UNIT_TESTS) or None
    locations = (*CORE_TESTS, *SMOKE_TESTS) if suite == "quick" else (UNIT_TESTS,)
    return not any(path.startswith(location) or location.startswith(path) for location in locations) or None


@pytest.hookimpl(trylast=True)  # Syrupy must see the deselected tests, or it reports their snapshots as unused.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if suite := config.getoption("suite"):
        others = {item for item in items if suite not in suites_of(item)}
        config.hook.pytest_deselected(items=list(others))
        items[:] = [item for item in items if item not in others]


def _is_cheap(item: pytest.Item) -> bool:
    is_slow = item.get_closest_marker("slow") or is_hypothesis_test(item.obj)
    return not is_slow and function_id(item.nodeid) not in _read_costly_tests()


@cache
def _read_costly_tests() -> frozenset[str]:
    return frozenset(COSTLY_TESTS_FILE.read_text("utf-8").splitlines())
