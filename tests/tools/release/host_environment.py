"""Creates the environment for ``make test-hosts``, with tq's wheel and the hosts of embedded mode.

The arguments are its directory and, optionally, a Python version.
"""

import sys
import tempfile
from pathlib import Path

from tests.tools.release.pythons import ROOT, find_python, run

REQUIREMENTS = ROOT / "tests" / "integration" / "cluster" / "embedded" / "hosts" / "requirements.txt"
CONSTRAINTS = ROOT / "deploy" / "constraints.txt"


def create_environment(folder: Path, python: Path) -> None:
    # Some tests run Python as another user, who cannot follow a link in root's home directory.
    run(python.resolve(), "-m", "venv", "--clear", folder)
    with tempfile.TemporaryDirectory(prefix="tq-release-") as dist:
        run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", dist)
        options = ("--quiet", "--disable-pip-version-check", "--constraint", CONSTRAINTS)
        run(folder / "bin" / "pip", "install", *options, "--requirement", REQUIREMENTS, *Path(dist).iterdir())


if __name__ == "__main__":
    name, *versions = sys.argv[1:]
    create_environment(Path(name).absolute(), find_python(*versions) if versions else Path(sys.executable))
