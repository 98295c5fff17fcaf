"""Programs that some tests need, and that are not of Python."""

from __future__ import annotations

import os
import shutil

import pytest


def program(*names: str) -> str:
    """The path of the first that is installed. Without any the test is skipped, but fails where ``.ci/run`` has
    installed what tests need, and says so (``CI``)."""
    found = next(filter(None, map(shutil.which, names)), None)
    if found is None:
        told = f"no {' or '.join(names)} here"
        if os.environ.get("CI"):
            pytest.fail(f"{told}: .ci/run installs what tests need")
        pytest.skip(told)
    return found
