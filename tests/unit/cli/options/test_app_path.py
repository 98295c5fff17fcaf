"""Names of modules as people type them."""

from __future__ import annotations

from pathlib import Path

import pytest
import typer

from tq.cli.options.app_path import resolve_app_path


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for file in ("tasks.py", "shop/__init__.py", "shop/mail.py", "src/tasks.py"):
        path = tmp_path / "here" / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    (tmp_path / "other.py").touch()
    monkeypatch.chdir(tmp_path / "here")


@pytest.mark.parametrize(
    ("typed", "module"),
    [
        ("tasks", "tasks"), ("shop.mail:app", "shop.mail:app"), ("tq.samples", "tq.samples"), ("tasks.py", "tasks"), ("shop/", "shop"), ("./shop:app", "shop:app"),
        ("./tasks.py:app", "tasks:app"), ("shop/mail.py", "shop.mail"), ("shop/mail", "shop.mail"),
    ],
)  # fmt: skip
def test_the_name_of_the_file_will_do(typed: str, module: str) -> None:
    assert resolve_app_path(typed) == module


@pytest.mark.parametrize(
    ("typed", "says"),
    [("gone.py", "gone.py does not exist"), ("src/tasks.py", "cd src"), ("../other.py", "cannot be imported")],
)
def test_a_file_that_no_import_finds_under_this_name(typed: str, says: str) -> None:
    """Its tasks would have other names than where they are submitted."""
    with pytest.raises(typer.BadParameter, match=says):
        resolve_app_path(typed)


def test_a_folder_that_was_removed_is_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shell stays in it, and nothing can be found from there."""
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(typer.BadParameter, match="no longer exists"):
        resolve_app_path("tasks")
