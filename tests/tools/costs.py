"""Measures the CPU time of the core's unit tests, and rewrites the list of those that ``make test`` leaves out.

Run it with ``make test-costs``. CPU time, unlike wall time, hardly depends on what else the machine is running.
The allowances are multiples of the median test's cost, so that the list hardly depends on the processor either.
"""

import os
import statistics
import sys
import time
from collections import Counter
from collections.abc import Generator, Mapping

import pytest

from tests.support.suites import CORE_TESTS, COSTLY_TESTS_FILE, function_id
from tests.tools.mutants.suites import read_caught

FUNCTION_ALLOWANCE = 15
CASE_ALLOWANCE = 2
"""Each case adds this to its test function's allowance, so that tables of cheap cases stay."""


def find_costly(seconds: Mapping[str, float]) -> list[str]:
    """Return the test functions that exceed their allowance, except those that are known to catch a mutation."""
    median_s = statistics.median(seconds.values())
    excess: Counter[str] = Counter()
    for test, cost in seconds.items():
        excess[function_id(test)] += cost / median_s - CASE_ALLOWANCE
    needed = set(map(function_id, read_caught().values()))
    return sorted({function for function, cost in excess.items() if cost > FUNCTION_ALLOWANCE} - needed)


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
