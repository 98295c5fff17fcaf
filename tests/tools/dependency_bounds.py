"""Tests tq with the lowest and with the newest versions that pyproject.toml allows. Run it with ``make test-bounds``.

The integrations are not installed, because their own requirements would raise the lowest versions.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.tools.release.pythons import ROOT, find_python, run, supported_pythons

UV = (sys.executable, "-m", "uv", "--quiet")
TEST_TOOLS = ("gevent", "hypothesis", "pytest", "pytest-timeout", "pytest-trio", "pytest-xdist", "syrupy", "trustme")
TESTS = (
    *(f"tests/unit/{name}" for name in ("auth", "model", "net", "protocol", "runtime", "store", "test_config.py")),
    "tests/unit/cli/commands",
    "tests/unit/web/test_connection_limits.py",
    "tests/unit/worker/metrics",
    "tests/integration/cluster/replication/test_three_nodes.py",
    "tests/integration/cluster/tasks/test_app.py",
    "tests/integration/cluster/tasks/test_durable_execution.py",
)


def run_tests(resolution: str, python_version: str) -> bool:
    print(f"The {resolution} dependencies with Python {python_version}", flush=True)
    with tempfile.TemporaryDirectory(prefix="tq-bounds-") as directory:
        python, pins = Path(directory, "bin", "python"), Path(directory, "pins.txt")
        run(*UV, "venv", "--python", find_python(python_version), directory)
        options = ("--python", python, "--resolution", resolution, "--extra", "certs", "--output-file", pins)
        run(*UV, "pip", "compile", *options, "pyproject.toml")
        run(*UV, "pip", "install", "--python", python, "--requirement", pins, "--editable", ".", *TEST_TOOLS)
        # Libraries of different ages warn about each other's interfaces, and Python warns about their syntax.
        options = ("-q", "-Wdefault::DeprecationWarning", "-Wdefault::SyntaxWarning", "-m", "not (slow or hypothesis)")
        return subprocess.run([python, "-m", "pytest", *options, *TESTS], cwd=ROOT, check=False).returncode == 0


if __name__ == "__main__":
    pythons = supported_pythons()
    results = [run_tests("lowest-direct", pythons[0]), run_tests("highest", pythons[-1])]
    sys.exit(not all(results))
