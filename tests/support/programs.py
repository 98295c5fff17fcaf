"""Lookup of the external programs that some tests need."""

from __future__ import annotations

import os
import shutil

import pytest


def program(*names: str) -> str:
    """Return the path of the first installed program.

    If none is installed, skip the test. In CI, fail it instead, because ``.ci/run`` installs them all.
    """
    path = next(filter(None, map(shutil.which, names)), None)
    if path is None:
        message = f"no {' or '.join(names)} here"
        if os.environ.get("CI"):
            pytest.fail(f"{message}: .ci/run installs what tests need")
        pytest.skip(message)
    return path
