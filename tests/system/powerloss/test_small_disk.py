"""Real brokers with a full disk restart, keep running tasks, and accept new ones after a purge."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from tests.system.powerloss.small_disk import SCENARIOS

UNSHARE = ["unshare", "--user", "--map-root-user", "--mount"]


def _skip_reason() -> str | None:
    """Return the reason why no file system can be mounted here, or None."""
    if shutil.which("unshare") is None:
        return "unshare is not installed"
    mount = ["mount", "-t", "tmpfs", "small", "/mnt"]
    probe = subprocess.run([*UNSHARE, *mount], capture_output=True, text=True, check=False)
    return None if probe.returncode == 0 else f"nothing can be mounted here: {probe.stderr.strip()}"


SKIP_REASON = _skip_reason()
pytestmark = pytest.mark.skipif(SKIP_REASON is not None, reason=str(SKIP_REASON))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", SCENARIOS)
def test_broker_recovers_from_full_disk(name: str) -> None:
    argv = [*UNSHARE, sys.executable, "-m", "tests.system.powerloss.small_disk", name]
    process = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
