"""Adding a task option does not change existing behaviour, as shown with a fictitious option."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import tq
from tests.simulation.statemachine import made_up
from tq.statemachine.commands import FORMAT

ADDED = {
    "model/task_options.py": [
        ("    FAIR_KEY = 16\n", f"    MADE_UP = {made_up.NUMBER}\n"),
        ("FIRST_FORMAT: Final[dict[int, int]] = {", f"Option.MADE_UP: {FORMAT + 1},"),
        ("    result_ttl_ms: int = limits.RESULT_TTL_MS_DEFAULT\n", "    made_up: str | None = None\n"),
        ("FIELDS: Final = (\n", '    Field("made_up", "TEXT", "", Text(), is_opaque=IS_CARRIED),\n'),
    ],
    "client/task_records.py": [
        ("    rate: str | None = None\n", "    made_up: str | None = None\n"),
        ("    members: dict[str, int] | None = None\n", "    made_up: str | None = None\n"),
    ],
    "statemachine/commands.py": [(f"FORMAT = {FORMAT}\n", f"FORMAT = {FORMAT + 1}\n")],
}
"""The patches for each file, as (anchor, text to insert after it) pairs."""


@pytest.mark.parametrize("is_carried", [False, True], ids=["the machine heeds it", "it is carried"])
def test_a_task_option_can_be_added(tmp_path: Path, is_carried: bool) -> None:
    shutil.copytree(Path(tq.__path__[0]), tmp_path / "tq", ignore=shutil.ignore_patterns("__pycache__"))
    for name, changes in ADDED.items():
        path = tmp_path / "tq" / name
        text = path.read_text()
        for before, more in changes:
            assert text.count(before) == 1, f"{name}: {before}"
            text = text.replace(before, before + more.replace("IS_CARRIED", str(is_carried)))
        path.write_text(text)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, str(Path(made_up.__file__))]
    done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == made_up.observe_existing_behaviour(list(range(1, FORMAT + 1)))
