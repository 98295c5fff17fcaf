"""The commit that this tq was made from: ``25ce1269``, or ``25ce1269+dirty`` if files were changed since.

A build has it in ``revision.txt``, which ``hatch_build.py`` writes; into an archive that git makes, git does. A
checkout that runs as it stands asks git, once in a process and only for who wants to know. Brokers and workers want it
when they start, for the checkout may be elsewhere when somebody asks them; but they do not wait for it.

Builds run this file by itself, so it imports nothing of tq.
"""

from __future__ import annotations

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
    """None: nobody knows."""
    try:
        said = FILE.read_text("utf-8").strip()
    except OSError:
        said = ""
    if not said or said.startswith("$"):  # as it stands in a checkout
        said = _read_git_revision(FILE.parents[1])
    commit, plus, changed = said.partition("+")
    return commit[:DIGITS] + plus + changed or None


@cache
def begin() -> Callable[..., str | None]:
    """Find it out beside other work. What is returned says it, or None if it is not known within ``wait_s``."""
    thread = threading.Thread(target=revision, name="tq revision", daemon=True)
    thread.start()

    def tell(wait_s: float = 0.0) -> str | None:
        thread.join(wait_s)
        return None if thread.is_alive() else revision()

    return tell


def _read_git_revision(root: Path) -> str:
    """Of this folder, and of none above it: that would be a repository in which tq is only installed."""
    if not (root / ".git").exists():
        return ""
    command = [
        "git", "--no-optional-locks", "-c", "core.fsmonitor=false", f"--git-dir={root / '.git'}", f"--work-tree={root}",
        "describe", "--always", "--exclude=*", "--abbrev=40", "--dirty=+dirty",
    ]  # fmt: skip
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=GIT_TIMEOUT_S, check=False, cwd=root)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.strip()
