"""The error for a user's module that cannot be imported."""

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
def test_traceback_starts_in_the_users_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, last: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "fails_to_load.py").write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_or_explain("fails_to_load:app")
    lines = caught.value.message.splitlines()
    assert lines[0] == "cannot import module 'fails_to_load':"
    assert lines[-1].startswith(last)
    assert [line for line in lines if "importlib" in line or "handlers.py" in line] == []
    assert f'File "{tmp_path}/fails_to_load.py", line 1' in caught.value.message


def test_config_error_has_no_traceback() -> None:
    with pytest.raises(ConfigError) as caught:
        load_or_explain("nowhere_at_all")
    assert caught.value.message.startswith("cannot find module 'nowhere_at_all'")


@pytest.mark.parametrize("text", ["from queue import RULES\n", "import queue\nqueue.RULES\n"])
def test_module_shadowed_by_the_standard_library_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "flat_project.py").write_text(text)
    (tmp_path / "queue.py").write_text("RULES = {}\n")
    with pytest.raises(ConfigError, match=r"queue\.py .*standard library.*Rename"):
        load_or_explain("flat_project")
