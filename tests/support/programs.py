"""Lookup of the external programs that some tests need."""

import os
import shutil
from importlib.util import find_spec

import pytest


def program(*names: str) -> str:
    """Return the path of the first installed program.

    If none is installed, skip the test. In CI, fail it instead, because ``.ci/run`` installs all that it needs.
    """
    path = next(filter(None, map(shutil.which, names)), None)
    if path is None:
        message = f"{' or '.join(names)} is not installed"
        if os.environ.get("CI"):
            pytest.fail(f"{message}. In CI, `.ci/run` must install every program that tests need.")
        pytest.skip(message)
    return path


def require_sdks() -> None:
    """Skip the test unless the language model SDKs are installed. In CI, fail it instead."""
    if not all(map(find_spec, ("anthropic", "openai"))):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("run `make test-slow` to install openai and anthropic")
