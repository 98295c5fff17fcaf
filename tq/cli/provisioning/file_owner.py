"""What root writes for a broker is for the broker's user."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def as_owner(folder: str) -> Iterator[None]:
    """Root is the user and group of ``folder`` meanwhile, if it is there. Others stay who they are.

    Not: write as root, and give it away afterwards. A stop in between would leave files that the broker cannot read,
    and a link in the folder would have root give away what it points at.
    """
    if os.geteuid() != 0 or not os.path.isdir(folder):
        yield
        return
    facts, group = os.stat(folder), os.getegid()
    os.setegid(facts.st_gid)
    os.seteuid(facts.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)
