"""Module paths that a release installed or stored still work after the modules have moved."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.released import ROOT, THIRD
from tq import CronSpec, GroupSpec, Part, Priority, Retry
from tq.app.durable import serialization
from tq.app.durable.step_call import StepFailed
from tq.app.invoke import WorkflowFailed
from tq.worker.attempts import outcomes
from tq.worker.durable.writer import MemoryLost, NeedsUpgrade

ON_THIRD_RELEASE = pytest.mark.parametrize("old", [THIRD], ids=[THIRD.commit], indirect=True)

RELEASED_NAMES = """
import json
from tq import CronSpec, GroupSpec, Priority, Retry
from tq.app.running import WorkflowFailed
from tq.app.steps.call import StepFailed
from tq.app.steps.carried import _name_of
from tq.client.streams import Part
from tq.worker.attempts.outcomes import name_of
from tq.worker.steps.writing import MemoryLost, NeedsUpgrade

errors = [WorkflowFailed, StepFailed, MemoryLost, NeedsUpgrade]
classes = [CronSpec, GroupSpec, Priority, Retry, Part, *errors]
print(json.dumps([list(map(_name_of, classes)), list(map(name_of, errors))]))
"""
"""Runs on release 0.3.0. Prints the names that it writes into step records and into task errors."""
ERRORS = [WorkflowFailed, StepFailed, MemoryLost, NeedsUpgrade]
CLASSES = [CronSpec, GroupSpec, Priority, Retry, Part, *ERRORS]


def run_python(program: str, *arguments: str, path: Path | None = None, strict: bool = False) -> str:
    """Run a program with ``path`` before the current code. With ``strict``, deprecation warnings are errors."""
    options = ["-W", "error::DeprecationWarning"] if strict else []
    environment = {**os.environ, "PYTHONPATH": str(path or ROOT)}
    process = subprocess.run(
        [sys.executable, "-P", *options, "-c", program, *arguments],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


@ON_THIRD_RELEASE
def test_stored_class_paths_are_the_same_as_in_the_release(old: Old) -> None:
    class_names, error_names = json.loads(run_python(RELEASED_NAMES, path=old.code))
    assert [serialization.find_class(name) for name in class_names] == CLASSES
    assert [serialization.class_path_of(cls) for cls in CLASSES] == class_names
    assert [outcomes.error_type_name(error) for error in ERRORS] == error_names


def test_entry_points_that_the_release_installed_load_without_a_warning() -> None:
    shown = subprocess.run(
        ["git", "show", f"{THIRD.commit}:pyproject.toml"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if shown.returncode:
        pytest.skip(f"this clone does not have commit {THIRD.commit}; run `git fetch --unshallow`")
    released = tomllib.loads(shown.stdout)["project"]["entry-points"]
    current = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    pairs = [(target, current[group][name]) for group in released for name, target in released[group].items()]
    program = (
        "import json, sys; from pkgutil import resolve_name\n"
        "for old, new in json.loads(sys.argv[1]): assert resolve_name(old) is resolve_name(new), old"
    )
    assert any("under_celery" in target for target, _current in pairs)
    run_python(program, json.dumps(pairs), strict=True)
