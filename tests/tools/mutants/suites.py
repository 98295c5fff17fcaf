"""Copies the source and runs test suites against it, each until its first failure.

Only a test or scenario that ran and failed is a failure. Anything else, such as a missing test or a module that cannot
be imported, ends the program, because it would otherwise count as catching every mutation.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, NoReturn

import pytest

ROOT = Path(__file__).resolve().parents[3]
CAUGHT = Path(__file__).with_name("caught.json")
TEST_TIMEOUT_S = 180
SCENARIO_TIMEOUT_S = 180
REASON_CHARS_MAX = 110
OUTPUT_LINES_MAX = 40


class Failure(NamedTuple):
    """A failure. ``by`` names the test or scenario for ``single_test``, and ``why`` is its message."""

    by: str
    why: str


class Tests(NamedTuple):
    """A suite of pytest files or node IDs, which options may precede."""

    names: tuple[str, ...]
    may_be_empty: bool = False

    def run(self, copy: Path) -> Failure | None:
        command = ["pytest", "-x", "-q", "--tb=short", f"--timeout={TEST_TIMEOUT_S}", "-p", "no:cacheprovider"]
        run = _run(copy, [*command, *self.names], timeout_s=None)
        is_empty_selection = self.may_be_empty and run.returncode == pytest.ExitCode.NO_TESTS_COLLECTED
        if run.returncode == pytest.ExitCode.OK or is_empty_selection:
            return None
        output = run.stdout + run.stderr
        failure = re.search(r"^(?:FAILED|ERROR) (\S+::.+?)(?: - .*)?$", output, re.MULTILINE)
        if failure is None or run.returncode != pytest.ExitCode.TESTS_FAILED:
            _abort(run)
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
        if run.returncode == 0:
            return None
        seed = re.search(r"^FAILED \w+ seed (\d+)", run.stdout, re.MULTILINE)
        if seed is None:
            _abort(run)
        reason = re.findall(r"^([\w.]+(?:Error|Violation|Damaged|Failed)\b.*)$", run.stdout, re.MULTILINE)
        return Failure(f"{self.kind} {seed[1]}", reason[-1][:REASON_CHARS_MAX] if reason else "")


Suite = Tests | Scenarios


def read_caught() -> dict[str, str]:
    """Return the test or scenario that is recorded as catching each mutation, by the mutation's name."""
    return json.loads(CAUGHT.read_text("utf-8"))


def write_caught(caught: dict[str, str]) -> None:
    CAUGHT.write_text(json.dumps(caught, indent=1, ensure_ascii=False, sort_keys=True) + "\n", "utf-8")


def single_test(by: str) -> Suite:
    """Return a suite with only the test or scenario that caught a mutation before."""
    if "::" in by:
        return Tests((by,))
    kind, seed = by.split()
    return Scenarios(kind, int(seed), 1)


def require_passing(copy: Path, catchers: Iterable[str]) -> None:
    """Exit unless these tests and scenarios pass in the unchanged copy. The tests share one run of pytest."""
    distinct = sorted(set(catchers))
    tests = tuple(by for by in distinct if "::" in by)
    suites = [single_test(by) for by in distinct if by not in tests]
    for suite in [Tests(tests), *suites] if tests else suites:
        if failure := suite.run(copy):
            sys.exit(f"{failure.by} fails without a mutation, so it cannot catch one. Fix it first: {failure.why}")


@contextmanager
def sources() -> Iterator[Path]:
    """Yield a temporary copy of everything that the tests need."""
    with tempfile.TemporaryDirectory(prefix="tq-mutants-") as scratch:
        copy = Path(scratch)
        for name in ("tq", "tests", "docs", "cluster"):
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
        yield copy


def _run(copy: Path, command: list[str], *, timeout_s: float | None) -> subprocess.CompletedProcess[str]:
    """Run ``python -m command`` in the copy, where cached bytecode limits compilation to the mutated files."""
    environ = {**os.environ, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": ""}
    argv = [sys.executable, "-m", *command]
    try:
        return subprocess.run(
            argv, cwd=copy, env=environ, text=True, capture_output=True, check=False, timeout=timeout_s
        )
    except subprocess.TimeoutExpired:
        sys.exit(f"`{shlex.join(command)}` did not finish in {timeout_s} s. Run it again on an idle machine.")


def _abort(run: subprocess.CompletedProcess[str]) -> NoReturn:
    output = "\n".join((run.stdout + run.stderr).splitlines()[-OUTPUT_LINES_MAX:])
    sys.exit(
        f"`python -m {run.args[2]}` exited with {run.returncode} although no test failed. Check that the tests exist, "
        f"and that the mutated code can be imported:\n{output}"
    )
