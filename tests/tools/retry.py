"""Runs the tests that failed in the last pytest run once more, if all of them depend on real processes.

A machine that stalls can fail such a test. Any other test is deterministic, so a second try could only hide a fault.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

LAST_FAILED = Path(".pytest_cache/v/cache/lastfailed")
REAL_PROCESS_TESTS = (
    "tests/integration/celery_guide/", "tests/integration/cluster/", "tests/integration/upgrade/",
    "tests/system/deploy/", "tests/system/hosts/",
)  # fmt: skip


def find_deterministic(failed: Iterable[str]) -> list[str]:
    return [test for test in failed if not test.startswith(REAL_PROCESS_TESTS)]


def main() -> None:
    failed = json.loads(LAST_FAILED.read_text("utf-8")) if LAST_FAILED.exists() else {}
    if not failed:
        sys.exit("not retrying, because the run failed without a failed test")
    if deterministic := find_deterministic(failed):
        sys.exit(f"not retrying, because deterministic tests failed: {', '.join(deterministic)}")
    sys.exit(pytest.main(list(failed)))


if __name__ == "__main__":
    main()
