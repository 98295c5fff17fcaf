"""Detection of the source commit. Each test runs a copy of revision.py on its own, as a build does."""

import os
import runpy
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.archives import unpack_all

ROOT = Path(__file__).parents[2]
ENVIRON = {"PATH": os.environ["PATH"], "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}


def git(directory: Path, *args: str) -> str:
    identity = ("-c", "user.name=somebody", "-c", "user.email=somebody@example.org")
    return subprocess.run(
        ["git", *identity, *args], cwd=directory, env=ENVIRON, capture_output=True, text=True, check=True
    ).stdout


def read_revision(root: Path, name: str = "revision") -> str | None:
    function: Callable[[], str | None] = runpy.run_path(str(root / "tq" / "revision.py"))[name]
    return function()


@pytest.fixture
def sources(tmp_path: Path) -> Path:
    """A copy of the sources without a git repository."""
    root = tmp_path / "sources"
    (root / "tq").mkdir(parents=True)
    for name in ("tq/revision.py", "tq/revision.txt", ".gitattributes"):
        shutil.copy(ROOT / name, root / name)
    return root


@pytest.fixture
def clone(sources: Path) -> Path:
    git(sources, "init", "--quiet")
    git(sources, "add", ".")
    git(sources, "commit", "--quiet", "--message=first")
    git(sources, "tag", "v1")
    return sources


def commit(clone: Path) -> str:
    return git(clone, "rev-parse", "HEAD")[:8]


def test_checkout_reports_its_commit_and_changes(clone: Path) -> None:
    assert read_revision(clone) == commit(clone)
    (clone / "tq" / "revision.txt").write_text("$Format:%H$ ")
    assert read_revision(clone) == commit(clone) + "+dirty"
    git(clone, "commit", "--quiet", "--all", "--message=second")
    assert read_revision(clone) == commit(clone)


def test_git_environment_variables_are_ignored(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Git sets these variables while a hook runs."""
    monkeypatch.setenv("GIT_DIR", str(ROOT / ".git"))
    monkeypatch.setenv("GIT_WORK_TREE", str(ROOT))
    assert read_revision(clone) == commit(clone)


def test_linked_worktree_reports_the_commit(clone: Path, tmp_path: Path) -> None:
    git(clone, "worktree", "add", "--quiet", str(tmp_path / "other"))
    assert read_revision(tmp_path / "other") == commit(clone)


def test_git_archive_reports_the_commit(clone: Path, tmp_path: Path) -> None:
    git(clone, "archive", "--output", str(tmp_path / "all.tar"), "HEAD")
    with tarfile.open(tmp_path / "all.tar") as archive:
        unpack_all(archive, tmp_path / "unpacked")
    assert read_revision(tmp_path / "unpacked") == commit(clone)


def test_enclosing_repository_is_ignored(sources: Path) -> None:
    """A virtual environment is often inside a project's repository."""
    git(sources.parent, "init", "--quiet")
    git(sources.parent, "add", ".")
    git(sources.parent, "commit", "--quiet", "--message=theirs")
    assert read_revision(sources) is None


def test_revision_is_unknown_without_git(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(clone))
    assert read_revision(clone) is None


def test_revision_is_unknown_if_git_hangs(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def hangs(command: list[str], *, timeout: float, **_options: object) -> None:
        raise subprocess.TimeoutExpired(command, timeout)

    monkeypatch.setattr(subprocess, "run", hangs)
    assert read_revision(clone) is None


def test_begin_determines_the_revision_in_the_background(clone: Path) -> None:
    get_revision = runpy.run_path(str(clone / "tq" / "revision.py"))["begin"]()
    assert get_revision(60) == commit(clone) == get_revision()


def test_importing_tq_does_not_load_revision() -> None:
    code = "import sys, tq, tq.version; assert 'tq.revision' not in sys.modules and 'subprocess' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
