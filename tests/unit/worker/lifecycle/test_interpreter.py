"""The command line and environment of the interpreters that a worker starts."""

import os
import subprocess
from pathlib import Path

import pytest

from tq.worker.lifecycle import interpreter


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("bin/tq worker -q urgent -O", ""),
        ("-sE app.pex -O", "-s -E"),
        ("-OO -Xutf8 -W error -m tq -u", "-O -O -X utf8 -W error"),
        ("-ium tq -O", "-u"),
        ("-cpass -O", ""),
        ("- -O", ""),
    ],
)
def test_only_options_of_the_interpreter_are_inherited(arguments: str, expected: str) -> None:
    assert list(interpreter.inherited_options(arguments.split())) == expected.split()


def test_removals_from_the_environment_are_undone_and_other_changes_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interpreter, "_STARTUP_ENVIRON", {"PYTHONPATH": "/agent:/lib", "PEX_SCRIPT": "tq", "TZ": "UTC"})
    environ = interpreter.original_environ({"PYTHONPATH": "/project:/lib", "TZ": "CET"})
    assert environ == {"PYTHONPATH": "/agent:/project:/lib", "PEX_SCRIPT": "tq", "TZ": "CET"}


def test_inherited_path_lies_between_the_standard_library_and_installed_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "calendar.py").write_text("raise SystemExit('shadowed')")
    (tmp_path / "trio.py").write_text("import calendar, sys; print(__name__, *sys.argv[1:])")
    monkeypatch.setattr(interpreter, "_STARTUP_PATH", (str(tmp_path),))
    command, environ = interpreter.module_command("trio"), interpreter.module_environ(os.environ, None)
    assert subprocess.check_output([*command, "argument"], env=environ) == b"__main__ argument\n"
