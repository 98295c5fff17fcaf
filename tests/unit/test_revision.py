"""Which commit tq says that it is, in folders of its own: each has the file alone, as a build runs it."""

from __future__ import annotations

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


def git(folder: Path, *args: str) -> str:
    who = ("-c", "user.name=somebody", "-c", "user.email=somebody@example.org")
    return subprocess.run(
        ["git", *who, *args], cwd=folder, env=ENVIRON, capture_output=True, text=True, check=True
    ).stdout


def said(root: Path, name: str = "revision") -> str | None:
    ask: Callable[[], str | None] = runpy.run_path(str(root / "tq" / "revision.py"))[name]
    return ask()


@pytest.fixture
def sources(tmp_path: Path) -> Path:
    """Without a repository."""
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


def test_a_checkout_says_its_present_commit_and_whether_it_was_changed(clone: Path) -> None:
    assert said(clone) == commit(clone)
    (clone / "tq" / "revision.txt").write_text("$Format:%H$ ")
    assert said(clone) == commit(clone) + "+dirty"
    git(clone, "commit", "--quiet", "--all", "--message=second")
    assert said(clone) == commit(clone)


def test_a_repository_of_which_git_was_told_is_not_meant(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As while a hook runs."""
    monkeypatch.setenv("GIT_DIR", str(ROOT / ".git"))
    monkeypatch.setenv("GIT_WORK_TREE", str(ROOT))
    assert said(clone) == commit(clone)


def test_a_work_tree_of_its_own(clone: Path, tmp_path: Path) -> None:
    git(clone, "worktree", "add", "--quiet", str(tmp_path / "other"))
    assert said(tmp_path / "other") == commit(clone)


def test_an_archive_made_by_git_says_it_without_a_repository(clone: Path, tmp_path: Path) -> None:
    git(clone, "archive", "--output", str(tmp_path / "all.tar"), "HEAD")
    with tarfile.open(tmp_path / "all.tar") as archive:
        unpack_all(archive, tmp_path / "unpacked")
    assert said(tmp_path / "unpacked") == commit(clone)


def test_a_repository_around_it_is_not_its_own(sources: Path) -> None:
    """An environment often lies in the repository of a project."""
    git(sources.parent, "init", "--quiet")
    git(sources.parent, "add", ".")
    git(sources.parent, "commit", "--quiet", "--message=theirs")
    assert said(sources) is None


def test_without_git(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(clone))
    assert said(clone) is None


def test_git_that_hangs_is_given_up(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def hangs(command: list[str], *, timeout: float, **_options: object) -> None:
        raise subprocess.TimeoutExpired(command, timeout)

    monkeypatch.setattr(subprocess, "run", hangs)
    assert said(clone) is None


def test_nobody_waits_who_begins_early(clone: Path) -> None:
    tells = runpy.run_path(str(clone / "tq" / "revision.py"))["begin"]()
    assert tells(60) == commit(clone) == tells()


def test_importing_tq_asks_nobody() -> None:
    code = "import sys, tq, tq.version; assert 'tq.revision' not in sys.modules and 'subprocess' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
