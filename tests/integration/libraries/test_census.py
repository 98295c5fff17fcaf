"""Runs ``census.py``, whose libraries only ``make test-release`` installs."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest


@pytest.mark.timeout(300)
@pytest.mark.skipif(find_spec("marshmallow") is None, reason="run `make test-release` to install the libraries")
def test_libraries_behave_as_in_plain_python() -> None:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "--pythonwarnings=ignore::UserWarning:pymongo.ocsp_support",  # It imports deprecated parts of cryptography.
        str(Path(__file__).with_name("census.py")),
    ]
    environment = {**os.environ, "no_proxy": "*", "AWS_EC2_METADATA_DISABLED": "true"}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
