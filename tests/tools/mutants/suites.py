"""Where bugs are planted, and what looks for them there: a suite runs up to the first failure."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
TEST_TIMEOUT_S = 180
STORY_TIMEOUT_S = 60
WHY_MAX = 110  # characters


class Found(NamedTuple):
    """``by``: the test or story that failed, as ``again`` takes it; empty: it has no name. ``why``: what it said."""

    by: str
    why: str


class Tests(NamedTuple):
    """Of pytest: files, or parts of them."""

    names: tuple[str, ...]

    def look(self, copy: Path) -> Found | None:
        command = ["pytest", "-x", "-q", "--no-header", f"--timeout={TEST_TIMEOUT_S}", "-p", "no:cacheprovider"]
        run = _run(copy, [*command, *self.names], timeout_s=None)
        if run is None or run.returncode == 0:
            return None
        output = run.stdout + run.stderr
        found = re.search(r"^(?:FAILED|ERROR) (\S+::.+?)(?: - .*)?$", output, re.MULTILINE)
        if found is None:
            return _crash(output)
        seed = re.search(r"seed (\d+): make sim", output)
        why = re.search(r"^E +(\S.*)$", output, re.MULTILINE)
        return Found(found[1], f"{f'seed {seed[1]}: ' if seed else ''}{why[1] if why else ''}"[:WHY_MAX])


class Stories(NamedTuple):
    """Of the simulator, see tests/simulation/cluster/__main__.py."""

    kind: str
    seed: int
    runs: int

    def look(self, copy: Path) -> Found | None:
        command = [
            "tests.simulation.cluster",
            "--kind",
            self.kind,
            "--seed",
            str(self.seed),
            "--runs",
            str(self.runs),
            "--failures",
            "1",
        ]
        run = _run(copy, command, timeout_s=self.runs * STORY_TIMEOUT_S)
        if run is None:
            return Found("", f"a hang: {self.runs} stories took more than {self.runs * STORY_TIMEOUT_S} s")
        if run.returncode == 0:
            return None
        seed = re.search(r"^FAILED \w+ seed (\d+)", run.stdout, re.MULTILINE)
        if seed is None:
            return _crash(run.stdout + run.stderr)
        why = re.findall(r"^([\w.]+(?:Error|Violation|Damaged|Failed)\b.*)$", run.stdout, re.MULTILINE)
        return Found(f"{self.kind} {seed[1]}", why[-1][:WHY_MAX] if why else "")


Suite = Tests | Stories


def again(by: str) -> Suite:
    """What found a bug before, alone."""
    if "::" in by:
        return Tests((by,))
    kind, seed = by.split()
    return Stories(kind, int(seed), 1)


@contextmanager
def sources() -> Iterator[Path]:
    """A copy of what is needed to run tests."""
    with tempfile.TemporaryDirectory(prefix="tq-mutants-") as scratch:
        copy = Path(scratch)
        for name in ("tq", "tests"):
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
        yield copy


def _run(copy: Path, command: list[str], *, timeout_s: float | None) -> subprocess.CompletedProcess[str] | None:
    """``python -m command``; None: not within this time."""
    try:
        return subprocess.run(
            [sys.executable, "-m", *command], cwd=copy, env={**os.environ, "PYTHONPATH": str(copy)}, text=True,
            capture_output=True, check=False, timeout=timeout_s,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        return None


def _crash(output: str) -> Found:
    return Found("", "a hang or a crash: " + (output.strip().splitlines() or ["it said nothing"])[-1][:WHY_MAX])
