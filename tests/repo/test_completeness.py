"""The test run fails if a selected test is not reported."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CONFTEST = """
import pytest
from tests.conftest import pytest_configure

@pytest.fixture(scope="session", params=["first", "second"])
def release(request):
    return request.param
"""
# The session-scoped parameter makes pytest interleave the tests of the two modules.
MODULE = """
import pytest

def test_passes(release): ...

@pytest.mark.skip
def test_is_skipped(): ...
"""
LOSE_A_TEST = """
def pytest_runtest_protocol(item):
    return True if item.nodeid == "test_b.py::test_passes[second]" else None
"""


def run_suite(directory, conftest, workers):
    (directory / "conftest.py").write_text(conftest)
    for name in ("test_a.py", "test_b.py"):
        (directory / name).write_text(MODULE)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "xdist", f"--numprocesses={workers}", "--dist=loadfile"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_interleaved_modules_run_completely(tmp_path):
    run = run_suite(tmp_path, CONFTEST, workers=2)
    assert run.returncode == pytest.ExitCode.OK, run.stdout + run.stderr
    assert "4 passed, 2 skipped" in run.stdout


@pytest.mark.parametrize("workers", [0, 2])
def test_an_unreported_test_fails_the_run(tmp_path, workers):
    run = run_suite(tmp_path, CONFTEST + LOSE_A_TEST, workers)
    assert run.returncode == pytest.ExitCode.INTERNAL_ERROR, run.stdout + run.stderr
    assert run.stdout.splitlines()[-1] == "test_b.py::test_passes[second]"
