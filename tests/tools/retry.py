"""Runs the tests that failed in the last pytest run once more, if all of them depend on real processes.

A machine that stalls can fail such a test. Any other test is deterministic, so a second try could only hide a fault.
A race in tq also passes on a retry, so retried tests are listed, and only ``RETRIES_MAX`` are allowed. If
``TQ_RETRIED_TESTS`` names a file, the list is kept there and the limit applies to all runs that share the file.
"""

import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

RETRIES_MAX = 2
LAST_FAILED = Path(".pytest_cache/v/cache/lastfailed")
REAL_PROCESS_TESTS = (
    "tests/integration/celery_guide/",
    "tests/integration/cluster/",
    "tests/integration/upgrade/",
    "tests/system/deploy/",
    "tests/system/hosts/",
    "tests/simulation/combination/test_entry_points.py",
    "tests/integration/language_models/test_large_document.py",
    "tests/integration/language_models/test_recipes.py::test_pydantic_ai_agent_in_a_blocking_task",
)


def read_failed(root: Path) -> list[str]:
    """Return the tests that failed in the last pytest run in ``root``."""
    path = root / LAST_FAILED
    return list(json.loads(path.read_text("utf-8"))) if path.exists() else []


def refusal(failed: Sequence[str]) -> str | None:
    """Return the reason why these tests must not be retried, or None."""
    if not failed:
        return "the run failed without a failed test"
    if deterministic := [test for test in failed if not test.startswith(REAL_PROCESS_TESTS)]:
        return f"deterministic tests failed: {', '.join(deterministic)}"
    return None


def record(retried: Sequence[str]) -> None:
    """List the tests that passed only on a retry, and exit with an error if there are too many."""
    if path := os.environ.get("TQ_RETRIED_TESTS"):
        with open(path, "a", encoding="utf-8") as file:
            file.writelines(f"{test}\n" for test in retried)
        retried = Path(path).read_text("utf-8").splitlines()
    print("These tests passed only on a retry:", *retried, sep="\n  ")
    if len(retried) > RETRIES_MAX:
        sys.exit(f"{len(retried)} tests needed a retry, and at most {RETRIES_MAX} may. Look for a race in each.")


def main() -> None:
    failed = read_failed(Path())
    if reason := refusal(failed):
        sys.exit(f"not retrying, because {reason}")
    if status := pytest.main([*failed]):  # pytest inserts the configured options into this list.
        sys.exit(status)
    record(failed)


if __name__ == "__main__":
    main()
