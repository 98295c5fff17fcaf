"""Prints a Python that was built with optimizations, as most users have one: this one, else the first on the PATH, else
this one all the same. It runs before any environment is there."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

IS_FIT = """
import sys, sysconfig
told = sysconfig.get_config_var
is_optimized = "--enable-optimizations" in (told("CONFIG_ARGS") or "") or not told("PGO_PROF_USE_FLAG")  # Debian's
sys.exit(not (is_optimized and sys.version_info >= (3, 11)))
"""


def is_optimized(python: str) -> bool:
    return not subprocess.run([python, "-c", IS_FIT], capture_output=True, check=False).returncode


if __name__ == "__main__":
    others = [str(path) for folder in os.get_exec_path() if (path := Path(folder, "python3")).exists()]
    print(next(filter(is_optimized, [sys.executable, *others]), sys.executable))
