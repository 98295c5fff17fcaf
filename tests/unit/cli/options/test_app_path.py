"""Tests for resolving the ``MODULE[:APP]`` argument."""

from pathlib import Path

import pytest
import typer

from tq.cli.options.app_argument import resolve_app_path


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
        ("tasks", "tasks"),
        ("shop.mail:app", "shop.mail:app"),
        ("tq.samples", "tq.samples"),
        ("tasks.py", "tasks"),
        ("shop/", "shop"),
        ("./shop:app", "shop:app"),
        ("./tasks.py:app", "tasks:app"),
        ("shop/mail.py", "shop.mail"),
        ("shop/mail", "shop.mail"),
    ],
)
def test_file_names_resolve_to_modules(typed: str, module: str) -> None:
    assert resolve_app_path(typed) == module


@pytest.mark.parametrize(
    ("typed", "expected"), [("gone.py", "gone.py does not exist"), ("../other.py", "cannot be imported")]
)
def test_file_that_cannot_be_imported_is_rejected(typed: str, expected: str) -> None:
    """Its tasks would get different names from those that submitters use."""
    with pytest.raises(typer.BadParameter, match=expected):
        resolve_app_path(typed)


def test_deleted_working_directory_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shell can remain in a deleted directory, from which nothing can be imported."""
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(typer.BadParameter, match="no longer exists"):
        resolve_app_path("tasks")
