"""Runs one of ``programs/`` with a single broker, either to record an archive or to resume one."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Process, Sandbox, eventually
from tq.bench.processes import Settings
from tq.limits import DURATION_MS_MAX

ARCHIVES = Path(__file__).with_name("archives")
PROGRAMS = Path(__file__).with_name("programs")
LEDGER = "ledger.txt"
WAIT_S = 60.0
SETTINGS = {
    "limits": {"disk_free_min_bytes": 0},
    # The archives age, and the tests must find their finished tasks at any later date.
    "retention": {"finished_keep_ms": DURATION_MS_MAX, "dead_keep_ms": DURATION_MS_MAX},
}


class Site:
    """A deployment of ``program``. All of its processes run the release in ``code``, or the current code."""

    def __init__(self, sandbox: Sandbox, program: str, code: Path | None = None, settings: Settings = SETTINGS) -> None:
        self.sandbox, self.program = sandbox, program
        # The copy keeps this checkout's path out of archived tracebacks.
        programs = shutil.copytree(PROGRAMS, sandbox.folder / "programs")
        self.environ = {"PYTHONPATH": ":".join(map(str, filter(None, [code, programs])))}
        self.broker = sandbox.broker(settings, name="n1")
        self.broker.environ |= self.environ

    def start_worker(self, *arguments: str, **environ: str) -> Process:
        worker = self.sandbox.worker(self.broker, self.program, *arguments, environ=self.environ | environ)
        worker.start()
        return worker

    def run(self, statement: str, **environ: str) -> str:
        """Run a statement with the program's names, and return its output."""
        process = subprocess.run(
            [sys.executable, "-Pc", f"from {self.program} import *\n{statement}"],
            env=self.environ | environ | {"TQ_BROKERS": self.broker.address},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        assert process.returncode == 0, process.stderr
        return process.stdout

    def effects(self) -> dict[str, list[str]]:
        """Return the effects of each subject in order, from before and after the upgrade."""
        ledger, effects = self.sandbox.folder / LEDGER, {}
        for subject, effect in map(str.split, ledger.read_text().splitlines() if ledger.exists() else []):
            effects.setdefault(subject, []).append(effect)
        return effects

    def until(self, description: str, condition: Callable[[], object]) -> None:
        eventually(description, lambda: bool(condition()), self.sandbox.processes[-1], WAIT_S)


def archived(*names: str) -> pytest.MarkDecorator:
    """Run a test once for each recording of these names. The parameter ``archive`` is the recording's path."""
    paths = [path for name in names for path in sorted(ARCHIVES.glob(f"{name}-*"))]
    assert paths, f"there is no recording of {names}"
    return pytest.mark.parametrize("archive", paths, ids=lambda path: path.name.partition(".")[0])
