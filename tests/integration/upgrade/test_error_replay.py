"""A differential test: whatever a released version kept equal when it replayed a step's error stays equal."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.upgrade import released

RELEASES = released.RELEASES[released.RELEASES.index(released.SEVENTH) :]
"""0.7.0 also represents the earlier releases, which kept nothing more."""
CHANGED_IN_DURABLE_TASKS = {
    "message from an object: repr of error",
    "nested message from an object: error.args",
    "nested message from an object: repr of error",
    "nested message from an object: repr of error.args[0]",
}
"""Since 0.8.0, these show the stored message in every run. Restoring the original's would change the keys of steps."""


def list_equal_readings(code):
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(code), str(released.ROOT)])}
    command = [sys.executable, str(Path(__file__).with_name("compare_errors.py"))]
    process = subprocess.run(command, capture_output=True, text=True, env=environ, check=False)
    assert process.returncode == 0, process.stderr
    report = json.loads(process.stdout)
    assert Path(report["code"]).is_relative_to(code)
    return set(report["facts"])


@pytest.fixture(scope="module")
def current():
    return list_equal_readings(released.ROOT)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("old", RELEASES, ids=lambda release: release.commit, indirect=True)
def test_replayed_error_keeps_what_a_release_kept(old, current):
    kept = list_equal_readings(old.code)
    assert "plain task, errno: error.errno equals the first run's" in kept
    changed = {f"durable task, {reading} equals the original's" for reading in CHANGED_IN_DURABLE_TASKS}
    assert sorted(kept - changed - current) == []
