"""Finds the supported versions of Python, and runs commands for the release."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]
DOWNLOADED_PYTHONS = ROOT / "build" / "pythons"


def supported_pythons() -> list[str]:
    """Return the Python versions that the classifiers in pyproject.toml list, such as "3.15"."""
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["classifiers"]
    return re.findall(r"Programming Language :: Python :: (3\.\d+)", "\n".join(classifiers))


def find_python(version: str) -> Path:
    """Return an interpreter of this version from ``PATH`` or pyenv, or else install conda-forge's with micromamba.

    Exits if neither is possible, because a release must be tried with every supported version.
    """
    prefix = DOWNLOADED_PYTHONS / version
    path_folders = map(Path, os.environ["PATH"].split(os.pathsep))
    for folder in (*path_folders, *Path.home().glob(".pyenv/versions/*/bin"), prefix / "bin"):
        python = folder / f"python{version}"
        if python.exists() and not subprocess.run([python, "-c", ""], capture_output=True, check=False).returncode:
            return python
    if shutil.which("micromamba") is None:
        sys.exit(f"no release: Python {version} was not found. Put python{version} or micromamba on PATH")
    channel = ("--override-channels", "--channel", "conda-forge")
    run("micromamba", "create", "--quiet", "--yes", "--prefix", prefix, *channel, f"python={version}")
    return prefix / "bin" / f"python{version}"


def run(*command: str | Path, cwd: Path = ROOT, **environ: str) -> str:
    process = subprocess.run(
        command, cwd=cwd, env={**os.environ, **environ}, stdout=subprocess.PIPE, text=True, timeout=600, check=True
    )
    return process.stdout
