"""Adding a task option does not change existing behaviour, as shown with a fictitious option."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import tq
from tests.simulation.statemachine import made_up
from tq.statemachine.log_formats import FORMAT

ADDED = {
    "model/task_options.py": [
        ("    FAIR_KEY = 16\n", f"    MADE_UP = {made_up.NUMBER}\n"),
        ("FIRST_FORMAT: Final[dict[int, int]] = {", f"Option.MADE_UP: {FORMAT + 1},"),
        ("    result_ttl_ms: int = limits.RESULT_TTL_MS_DEFAULT\n", "    made_up: str | None = None\n"),
        ("FIELDS: Final = (\n", '    Field("made_up", ARGUMENTS),\n'),
    ],
    "client/task_records.py": [
        ("    rate: str | None = None\n", "    made_up: str | None = None\n"),
        ("    members: dict[str, int] | None = None\n", "    made_up: str | None = None\n"),
    ],
    "statemachine/log_formats.py": [(f"FORMAT = {FORMAT}\n", f"FORMAT = {FORMAT + 1}\n")],
}
"""The patches for each file, as (anchor, text to insert after it) pairs."""


INTEGER_CHECK = """
import cbor2, pytest
from tests.unit.cli.fake import FakeClient, run
from tq.client.specs import encode
from tq.client.task_records import TaskSpec
from tq.errors import InvalidRequest
from tq.model import task_spec
from tq.web.api.tasks import TASK

client = FakeClient()
for value in (0, 9):
    assert task_spec.parse(encode(TASK.validate("", {"type": "t", "made_up": value}), bytes(16))).made_up == value
    assert run(client, "submit", "--type", "t", "--made-up", str(value)).exit_code == 0
    assert client.requests[-1][2]["made_up"] == value
for value in (-1, 10, 1.5, True, "1"):
    with pytest.raises(InvalidRequest, match="made_up"):
        encode(TaskSpec("t", made_up=value), bytes(16))
    with pytest.raises(InvalidRequest, match="made_up"):
        task_spec.parse(cbor2.dumps([bytes(16), "t", b"", "default", 150, {int(task_spec.Option.MADE_UP): value}]))
"""


def run_with_option(directory: Path, field_arguments: str, *python_arguments: str) -> str:
    """Run Python on a copy of tq that has the fictitious option, and return its output."""
    shutil.copytree(Path(tq.__path__[0]), directory / "tq", ignore=shutil.ignore_patterns("__pycache__"))
    for name, changes in ADDED.items():
        path = directory / "tq" / name
        text = path.read_text()
        for before, more in changes:
            assert text.count(before) == 1, f"{name}: {before}"
            text = text.replace(before, before + more.replace("ARGUMENTS", field_arguments))
        path.write_text(text)
    environment = {**os.environ, "PYTHONPATH": str(directory)}
    command = [sys.executable, *python_arguments]
    done = subprocess.run(command, env=environment, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("is_carried", [False, True], ids=["the machine heeds it", "it is carried"])
def test_a_task_option_can_be_added(tmp_path: Path, is_carried: bool) -> None:
    output = run_with_option(tmp_path, f'"TEXT", "", Text(), is_opaque={is_carried}', made_up.__file__)
    assert json.loads(output) == made_up.observe_existing_behaviour(list(range(1, FORMAT + 1)))


def test_an_integer_option_needs_no_code_in_the_entry_points(tmp_path: Path) -> None:
    run_with_option(tmp_path, '"N", "", Integer(0, 9)', "-c", INTEGER_CHECK)
