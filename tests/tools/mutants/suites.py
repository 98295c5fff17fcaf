"""Copies the source and runs test suites against it, each until its first failure."""

from __future__ import annotations

import json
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

import pytest

ROOT = Path(__file__).resolve().parents[3]
CAUGHT = Path(__file__).with_name("caught.json")
TEST_TIMEOUT_S = 180
SCENARIO_TIMEOUT_S = 60
REASON_CHARS_MAX = 110  # characters


class Failure(NamedTuple):
    """A failure. ``by`` names the test or scenario for ``single_test``, or is empty. ``why`` is its message."""

    by: str
    why: str


class Tests(NamedTuple):
    """A suite of pytest files or node IDs, which options may precede."""

    names: tuple[str, ...]

    def run(self, copy: Path) -> Failure | None:
        command = ["pytest", "-x", "-q", "--no-header", f"--timeout={TEST_TIMEOUT_S}", "-p", "no:cacheprovider"]
        run = _run(copy, [*command, *self.names], timeout_s=None)
        if run is None or run.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            return None
        output = run.stdout + run.stderr
        failure = re.search(r"^(?:FAILED|ERROR) (\S+::.+?)(?: - .*)?$", output, re.MULTILINE)
        if failure is None:
            return _crash(output)
        seed = re.search(r"seed (\d+): make sim", output)
        reason = re.search(r"^E +(\S.*)$", output, re.MULTILINE)
        return Failure(
            failure[1], f"{f'seed {seed[1]}: ' if seed else ''}{reason[1] if reason else ''}"[:REASON_CHARS_MAX]
        )


class Scenarios(NamedTuple):
    """A suite of simulation scenarios. See tests/simulation/cluster/__main__.py."""

    kind: str
    seed: int
    runs: int

    def run(self, copy: Path) -> Failure | None:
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
        run = _run(copy, command, timeout_s=self.runs * SCENARIO_TIMEOUT_S)
        if run is None:
            return Failure("", f"a hang: {self.runs} scenarios took more than {self.runs * SCENARIO_TIMEOUT_S} s")
        if run.returncode == 0:
            return None
        seed = re.search(r"^FAILED \w+ seed (\d+)", run.stdout, re.MULTILINE)
        if seed is None:
            return _crash(run.stdout + run.stderr)
        reason = re.findall(r"^([\w.]+(?:Error|Violation|Damaged|Failed)\b.*)$", run.stdout, re.MULTILINE)
        return Failure(f"{self.kind} {seed[1]}", reason[-1][:REASON_CHARS_MAX] if reason else "")


Suite = Tests | Scenarios


def read_caught() -> dict[str, str]:
    """Return the test or scenario that last caught each mutation, by the mutation's name."""
    return json.loads(CAUGHT.read_text("utf-8"))


def single_test(by: str) -> Suite:
    """Return a suite with only the test or scenario that caught a mutation before."""
    if "::" in by:
        return Tests((by,))
    kind, seed = by.split()
    return Scenarios(kind, int(seed), 1)


@contextmanager
def sources() -> Iterator[Path]:
    """Yield a temporary copy of everything that the tests need."""
    with tempfile.TemporaryDirectory(prefix="tq-mutants-") as scratch:
        copy = Path(scratch)
        for name in ("tq", "tests", "docs"):
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
        yield copy


def _run(copy: Path, command: list[str], *, timeout_s: float | None) -> subprocess.CompletedProcess[str] | None:
    """Run ``python -m command`` in the copy. Returns None on a timeout."""
    try:
        return subprocess.run(
            [sys.executable, "-m", *command],
            cwd=copy,
            env={**os.environ, "PYTHONPATH": str(copy)},
            text=True,
            capture_output=True,
            check=False,
            timeout=timeout_s,
        )
    except subprocess.TimeoutExpired:
        return None


def _crash(output: str) -> Failure:
    return Failure("", "a hang or a crash: " + (output.strip().splitlines() or ["no output"])[-1][:REASON_CHARS_MAX])
