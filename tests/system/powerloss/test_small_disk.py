"""Real brokers that fill their disk: they start again, work goes on, and a purge makes room."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from tests.system.powerloss.small_disk import SCENARIOS

UNSHARE = ["unshare", "--user", "--map-root-user", "--mount"]


def _why_not() -> str | None:
    """Why no file system can be mounted here; None: it can."""
    if shutil.which("unshare") is None:
        return "unshare is not installed"
    mount = ["mount", "-t", "tmpfs", "small", "/mnt"]
    tried = subprocess.run([*UNSHARE, *mount], capture_output=True, text=True, check=False)
    return None if tried.returncode == 0 else f"nothing can be mounted here: {tried.stderr.strip()}"


MISSING = _why_not()
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_broker_that_filled_its_disk(name: str) -> None:
    argv = [*UNSHARE, sys.executable, "-m", "tests.system.powerloss.small_disk", name]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
