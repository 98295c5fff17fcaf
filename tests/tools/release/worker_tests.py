"""Runs ``make test-worker`` with the Python version in the argument, and keeps its environment for the next run."""

import subprocess
import sys

from tests.tools.release.pythons import ROOT, find_python

if __name__ == "__main__":
    (version,) = sys.argv[1:]
    variables = [f"PYTHON={find_python(version)}", f"VENV=.venv/{version}", "RETRY=1", "QUICK="]
    sys.exit(subprocess.run(["make", "test-worker", *variables], cwd=ROOT, check=False).returncode)
