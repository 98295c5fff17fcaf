"""Builds the release archives into dist/ and tests them in clean environments. Run it with ``make release``.

A release needs a clean working tree and a dated release page. Each archive is installed into a new virtual
environment for every supported Python version, and runs a task that tq-client submits from another environment.
The worker and durable execution tests also run with each version, followed by the tests that CI leaves out.
SHA256SUMS is written last, so its absence means that something failed.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tq.bench.processes import find_free_ports
from tq.revision import revision

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"
DOWNLOADED_PYTHONS = ROOT / "build" / "pythons"
TASKS = """
from tq import App

app = App()


@app.task
def add(a: int, b: int) -> int:
    return a + b
"""
USE = "from tasks import add; print(add.submit(20, 22).result(timeout=60))"


def refusal(version: str, notes: str, changed: str) -> str | None:
    """Return the reason why the release must be rejected, or None. ``changed`` is the output of ``git status``."""
    if changed:
        return f"the tree is changed; commit first:\n{changed.rstrip()}"
    if not re.search(rf"^# {re.escape(version)} - \d{{4}}-\d\d-\d\d$", notes, re.MULTILINE):
        return f'docs/releases/{version}.md does not name {version} with its day: "# {version} - YYYY-MM-DD"'
    return None


def supported_pythons() -> list[str]:
    """Return the Python versions that the classifiers in pyproject.toml list, such as "3.11"."""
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


def install(python: Path, archive: Path, folder: Path) -> Path:
    """Install an archive into a new, isolated virtual environment, and return its ``bin`` directory."""
    run(python, "-m", "venv", folder)
    run(folder / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check", archive, cwd=folder)
    return folder / "bin"


def try_out(python: Path, archive: Path, client: Path, version: str) -> None:
    with tempfile.TemporaryDirectory(prefix="tq-release-") as name:
        folder = Path(name)
        server_bin, client_bin = install(python, archive, folder / "env"), install(python, client, folder / "client")
        output = run(server_bin / "tq", "--version", cwd=folder).strip()
        assert output == f"tq {version} ({revision()})", output
        (folder / "tasks.py").write_text(TASKS)
        addresses = [f"127.0.0.1:{port}" for port in find_free_ports(3)]
        options = [
            f"--{name}={address}" for name, address in zip(("listen", "metrics", "http"), addresses, strict=True)
        ]
        with (folder / "log").open("w+") as log:
            dev = subprocess.Popen([server_bin / "tq", "dev", "tasks", *options], cwd=folder, stdout=log, stderr=log)
            try:
                assert run(client_bin / "python", "-c", USE, cwd=folder, TQ_BROKERS=addresses[0]) == "42\n"
            except BaseException:
                log.seek(0)
                print(log.read(), file=sys.stderr)
                raise
            finally:
                dev.send_signal(signal.SIGINT)
                dev.wait(timeout=60)


def run_worker_tests(python: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="tq-release-") as venv:
        subprocess.run(["make", "test-worker", f"PYTHON={python}", f"VENV={venv}", "RETRY=1"], cwd=ROOT, check=True)


def main() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    notes = (ROOT / "docs" / "releases" / f"{version}.md").read_text("utf-8")
    reason = refusal(version, notes, run("git", "status", "--porcelain"))
    if reason:
        sys.exit(f"no release: {reason}")
    pythons = [find_python(python_version) for python_version in supported_pythons()]
    shutil.rmtree(DIST, ignore_errors=True)
    run(sys.executable, "-m", "hatchling", "build", "-d", DIST)
    archives = sorted(DIST.iterdir())
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", DIST, cwd=ROOT / "deploy" / "client")
    (client,) = {*DIST.iterdir()} - {*archives}
    for python in pythons:
        for archive in archives:
            print(f"{archive.name} with {python.name}", flush=True)
            try_out(python, archive, client, version)
        run_worker_tests(python)
    # With CI set, a test that lacks a program fails instead of being skipped.
    subprocess.run(
        ["make", "test-bounds", "test-release", "test-compat", "celery-guide", "RETRY=1", "QUICK=", "CI=true"],
        cwd=ROOT,
        check=True,
    )
    sums = [f"{hashlib.sha256(archive.read_bytes()).hexdigest()}  {archive.name}\n" for archive in [*archives, client]]
    (DIST / "SHA256SUMS").write_text("".join(sums))
    print(f"{revision()} is {version}: {DIST}")


if __name__ == "__main__":
    main()
