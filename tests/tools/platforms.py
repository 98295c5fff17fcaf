"""Checks tq for macOS and Windows from a Linux machine. Run it with ``make platforms``.

It runs mypy on all of tq for each platform, and checks that every dependency has a wheel there. Both are too slow for
CI, which runs the cheaper check in ``tests/repo/test_platforms.py``.
"""

import re
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

from tests.tools.release.pythons import ROOT, supported_pythons

UNIX_ONLY = [
    "tq/app/embedded/hosts.py",  # gunicorn itself needs Unix
    "tq/bench/*",
    "tq/broker/doctor.py",
    "tq/broker/embedded/*",
    "tq/broker/run.py",
    "tq/broker/server/*",
    "tq/cli/provisioning/node_access.py",
    "tq/contrib/celery_transport/main_process.py",
    "tq/contrib/celery_transport/task_runner.py",
    "tq/contrib/celery_transport/time_limits.py",
    "tq/devserver/*",
    "tq/net/embedded/*",
    "tq/system/disk.py",
    "tq/worker/embedded/sigterm.py",
    "tq/worker/executors/child.py",
    "tq/worker/executors/child_control.py",
    "tq/worker/executors/processes.py",
    "tq/worker/logs/shared_buffer.py",
    "tq/worker/lifecycle/init_process.py",
    "tq/worker/lifecycle/roster.py",
    "tq/worker/lifecycle/signals.py",
    "tq/worker/lifecycle/subprocess_guard.py",
    "tq/worker/lifecycle/shutdown.py",
    "tq/worker/lifecycle/sweeper.py",
    "tq/worker/process_state/*",
    "tq/worker/programs/*",
    "tq/attempt/forks.py",  # applications import it, but only workers install its hooks
    "tq/worker/metrics/*",
    "tq/worker/run.py",
    "tq/worker/worker.py",
]
"""The files that may make Unix calls, because only brokers and workers reach those calls."""

WHEEL_PLATFORMS = ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"]
PURE_PYTHON_SOURCE_PACKAGE = "pysyncobj"


def runs_on(platform: str, path: str) -> bool:
    """Return whether all of the file at ``path`` must work on ``platform``, which is a value of ``sys.platform``."""
    return platform != "win32" or not any(fnmatch(path, pattern) for pattern in UNIX_ONLY)


def run_mypy(platform: str, cache: Path, *arguments: str | Path) -> list[tuple[str, int, str]]:
    """Run mypy for a platform, and return the path, line and message of each error."""
    command = [sys.executable, "-m", "mypy", "--platform", platform, "--cache-dir", cache, *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    errors = [
        (path, int(line), text) for path, line, text in re.findall(r"(?m)^(.+?):(\d+): error: (.*)", result.stdout)
    ]
    assert result.returncode == int(bool(errors)), result.stdout + result.stderr
    return errors


def find_missing_wheel(platform: str, python: str) -> str | None:
    """Return uv's explanation if tq's dependencies cannot be installed without a compiler, or else None."""
    command = [
        sys.executable,
        "-m",
        "uv",
        "pip",
        "compile",
        "--quiet",
        "pyproject.toml",
        "--python-platform",
        platform,
        "--python-version",
        python,
        "--only-binary",
        ":all:",
        "--no-binary",
        PURE_PYTHON_SOURCE_PACKAGE,
    ]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return result.stderr if result.returncode else None


def main() -> None:
    problems = []
    for platform in WHEEL_PLATFORMS:
        for python in supported_pythons():
            print(f"wheels for {platform}, Python {python}", flush=True)
            if explanation := find_missing_wheel(platform, python):
                problems.append(f"{platform}, Python {python}: {explanation}")
    for platform in ("darwin", "win32"):
        print(f"mypy for {platform}", flush=True)
        for path, line, text in run_mypy(platform, ROOT / ".mypy_cache" / platform):
            if runs_on(platform, path):
                problems.append(f"{platform}: {path}:{line}: {text}")
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
