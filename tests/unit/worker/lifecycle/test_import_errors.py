"""What is told of a user's module that cannot be loaded."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tq.errors import ConfigError
from tq.worker.lifecycle.import_errors import load_or_explain


@pytest.mark.parametrize(
    ("text", "last"),
    [
        ("import nowhere_at_all\n", "ModuleNotFoundError"),
        ("x = (\n", "SyntaxError"),
        ("raise SystemExit('set DATABASE_URL')\n", "SystemExit: set DATABASE_URL"),
    ],
)
def test_it_is_told_from_its_own_lines_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, last: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "fails_to_load.py").write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_or_explain("fails_to_load:app")
    told = caught.value.message.splitlines()
    assert told[0] == "cannot import module 'fails_to_load':"
    assert told[-1].startswith(last)
    assert [line for line in told if "importlib" in line or "handlers.py" in line] == []
    assert f'File "{tmp_path}/fails_to_load.py", line 1' in caught.value.message


def test_what_we_say_ourselves_needs_no_traceback() -> None:
    with pytest.raises(ConfigError) as caught:
        load_or_explain("nowhere_at_all")
    assert caught.value.message.startswith("cannot find module 'nowhere_at_all'")


@pytest.mark.parametrize("text", ["from queue import RULES\n", "import queue\nqueue.RULES\n"])
def test_a_module_that_is_named_like_one_of_pythons_is_pointed_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "flat_project.py").write_text(text)
    (tmp_path / "queue.py").write_text("RULES = {}\n")
    with pytest.raises(ConfigError, match=r"queue\.py .*standard library.*Rename"):
        load_or_explain("flat_project")
