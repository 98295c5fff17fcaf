"""Lets root write files as the broker's user."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def as_owner(folder: str) -> Iterator[None]:
    """If running as root, switch to the user and group that own ``folder`` for the duration of the block.

    Writing as root and changing the owner afterwards would be unsafe. A crash in between would leave files that the
    broker cannot read, and a symbolic link in the directory could make root give away the link's target.
    """
    if os.geteuid() != 0 or not os.path.isdir(folder):
        yield
        return
    stat, group = os.stat(folder), os.getegid()
    os.setegid(stat.st_gid)
    os.seteuid(stat.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)
