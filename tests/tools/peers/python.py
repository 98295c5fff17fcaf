"""Prints the path of a Python built with optimizations, which is what most users have.

It prefers the current interpreter, then the first suitable one on ``PATH``, and falls back to the current one. It runs
before any virtual environment exists.
"""

import os
import subprocess
import sys
from pathlib import Path

CHECK_OPTIMIZED = """
import sys, sysconfig
config = sysconfig.get_config_var
is_optimized = "--enable-optimizations" in (config("CONFIG_ARGS") or "") or not config("PGO_PROF_USE_FLAG")  # Debian's
sys.exit(not (is_optimized and sys.version_info >= (3, 15)))
"""


def is_optimized(python: str) -> bool:
    return not subprocess.run([python, "-c", CHECK_OPTIMIZED], capture_output=True, check=False).returncode


if __name__ == "__main__":
    others = [str(path) for directory in os.get_exec_path() if (path := Path(directory, "python3")).exists()]
    print(next(filter(is_optimized, [sys.executable, *others]), sys.executable))
