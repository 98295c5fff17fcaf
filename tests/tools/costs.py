"""Measures the CPU time of the core's unit tests, and rewrites the list of those that ``make test`` leaves out.

Run it with ``make test-costs``. CPU time, unlike wall time, hardly depends on what else the machine is running.
"""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Generator, Mapping

import pytest

from tests.support.suites import CORE_TESTS, COSTLY_TESTS_FILE, function_id
from tests.tools.mutants.suites import read_caught

FUNCTION_S = 0.1
CASE_S = 0.005
"""A test function may take ``FUNCTION_S``, and ``CASE_S`` more for each case, so that tables of cheap cases stay."""


def find_costly(seconds: Mapping[str, float]) -> list[str]:
    """Return the test functions that exceed their allowance, except those that are known to catch a mutation."""
    excess: Counter[str] = Counter()
    for test, cost in seconds.items():
        excess[function_id(test)] += cost - CASE_S
    needed = set(map(function_id, read_caught().values()))
    return sorted(function for function, cost in excess.items() if cost > FUNCTION_S and function not in needed)


class Meter:
    """A pytest plugin that records each test's CPU time, including its fixtures and finished child processes."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        before = _cpu_seconds()
        result = yield
        self.seconds[item.nodeid] = _cpu_seconds() - before
        return result


def _cpu_seconds() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def main() -> None:
    meter = Meter()
    # This process has already imported Hypothesis, whose assertions pytest would otherwise rewrite.
    options = ["-q", "-W", "ignore::pytest.PytestAssertRewriteWarning", "-m", "not (slow or hypothesis)"]
    status = pytest.main([*options, *CORE_TESTS], plugins=[meter])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):  # A failed test spoils no other measurement.
        sys.exit(status)
    costly = find_costly(meter.seconds)
    COSTLY_TESTS_FILE.write_text("".join(f"{function}\n" for function in costly), "utf-8")
    print(f"{COSTLY_TESTS_FILE.name} lists {len(costly)} test functions.")
    sys.exit(status)


if __name__ == "__main__":
    main()
