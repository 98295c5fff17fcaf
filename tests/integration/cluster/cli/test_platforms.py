"""Smoke tests with real processes, in which tq sees the Python API of macOS or of Windows."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.integration.cluster.processes import Sandbox, eventually, find_free_ports
from tq.devserver.processes import TQ_COMMAND

DISGUISE = Path(__file__).parents[3] / "support" / "disguise"
TASKS = """
from tq import App, step

app = App()


@app.task(executor="process")
def square(number: int) -> int:
    return number * number


@step
def multiply(a: int, b: int) -> int:
    return a * b


@app.task
def durable_square(number: int) -> int:
    return multiply(number, number)
"""


def test_windows_application_uses_tq_dev_on_macos(sandbox: Sandbox) -> None:
    listen, metrics, web = (f"127.0.0.1:{port}" for port in find_free_ports(3))
    (sandbox.folder / "tasks.py").write_text(TASKS)
    marker = sandbox.folder / "full-sync"
    macos = {"DISGUISE_AS": "darwin", "FULL_SYNC_MARKER": str(marker)}
    argv = [*TQ_COMMAND, "dev", "tasks", "--listen", listen, "--metrics", metrics, "--http", web]
    dev = sandbox.process("dev", argv, [DISGUISE, sandbox.folder], macos)
    dev.start()
    eventually("the worker opens a session", lambda: "session opened" in dev.log.read_text(), dev, 60)

    search_path = os.pathsep.join(map(str, (DISGUISE, sandbox.folder)))
    windows = {**os.environ, "DISGUISE_AS": "win32", "PYTHONPATH": search_path, "TQ_BROKERS": listen}
    program = [sys.executable, "-P", Path(__file__).with_name("windows_application.py")]
    result = subprocess.run(program, cwd=sandbox.folder, env=windows, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr

    assert marker.exists()
    assert "descriptors=256" not in dev.log.read_text()  # The open file limit was raised.
    os.kill(dev.pid, signal.SIGINT)
    assert dev.wait(30) == 0
