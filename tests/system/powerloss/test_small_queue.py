"""An embedded queue on a full disk keeps its tasks, and can start and purge them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.powerloss.small_queue import SCENARIOS

pytestmark = [pytest.mark.release, pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("file_system", ["tmpfs", "ext4"])
@pytest.mark.parametrize("name", SCENARIOS)
def test_queue_recovers_from_full_disk(tmp_path: Path, name: str, file_system: str) -> None:
    if file_system == "ext4" and not (shutil.which("mkfs.ext4") and os.path.exists("/dev/loop-control")):
        pytest.skip("ext4 needs mkfs.ext4 and a loop device")
    program = [sys.executable, "-m", "tests.system.powerloss.small_queue", name, file_system, tmp_path]
    process = subprocess.run(["unshare", "--mount", *program], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
