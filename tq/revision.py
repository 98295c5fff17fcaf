"""The commit that this installation was built from, such as ``25ce1269``, or ``25ce1269+dirty`` with local changes.

A build stores the commit in ``revision.txt``: ``hatch_build.py`` writes it for packages, and git writes it for
archives. In a checkout, git is queried on demand, once per process. Brokers and workers start the query when they
start, because the checkout may be at another commit later, but they do not wait for it.

The build runs this file on its own, so it must not import anything from tq.
"""

import subprocess
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

FILE: Final = Path(__file__).with_name("revision.txt")
DIGITS: Final = 8
GIT_TIMEOUT_S: Final = 5.0


@cache
def revision() -> str | None:
    """Return the abbreviated commit, or None if it is unknown."""
    try:
        text = FILE.read_text("utf-8").strip()
    except OSError:
        text = ""
    if not text or text.startswith("$"):  # In a checkout, the file contains git's placeholder.
        text = _read_git_revision(FILE.parents[1])
    commit, plus, suffix = text.partition("+")
    return commit[:DIGITS] + plus + suffix or None


@cache
def begin() -> Callable[..., str | None]:
    """Start determining the revision in a background thread.

    Returns a function that returns the revision, or None if it is not known within its ``wait_s`` argument.
    """
    thread = threading.Thread(target=revision, name="tq revision", daemon=True)
    thread.start()

    def get_revision(wait_s: float = 0.0) -> str | None:
        thread.join(wait_s)
        return None if thread.is_alive() else revision()

    return get_revision


def _read_git_revision(root: Path) -> str:
    """Return the commit of the repository at ``root``, or an empty string.

    Parent directories are ignored, because a repository there belongs to a project in which tq is merely installed.
    """
    if not (root / ".git").exists():
        return ""
    # Excluding all tags makes `git describe` print the commit's hash. The first two options keep git from taking
    # optional locks and from running a file system monitor.
    command = [
        "git",
        "--no-optional-locks",
        "-c",
        "core.fsmonitor=false",
        f"--git-dir={root / '.git'}",
        f"--work-tree={root}",
        "describe",
        "--always",
        "--exclude=*",
        "--abbrev=40",
        "--dirty=+dirty",
    ]
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=GIT_TIMEOUT_S, check=False, cwd=root)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return process.stdout.strip()
