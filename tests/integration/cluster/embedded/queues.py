"""Helpers for tests of embedded queues."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from tests.integration.cluster.pages import FILE_NAME, blocks
from tests.integration.cluster.processes import ROOT

WAIT_S = 120
OPERATIONS_PAGE = ROOT / "docs" / "operations" / "embedded.md"
PAGES = [
    ROOT / "docs" / "guides" / "embedded.md",
    ROOT / "docs" / "integrations" / "embedded-hosts.md",
    OPERATIONS_PAGE,
]
GUIDE_FILES = {name[1]: text for page in PAGES for _language, text in blocks(page) if (name := FILE_NAME.match(text))}


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def find_brokers(directory: Path) -> list[psutil.Process]:
    """Return the running broker processes of a test's own queue."""
    wanted = {"tq.broker.embedded", str(directory)}
    return [process for process in psutil.process_iter(["cmdline"]) if wanted <= set(process.info["cmdline"] or ())]


def run_script(directory: Path, text: str) -> subprocess.CompletedProcess[str]:
    (directory / "script.py").write_text(text)
    command = [sys.executable, "-W", "error", "script.py"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=WAIT_S, check=False)
