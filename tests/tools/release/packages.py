"""Builds the packages and tests them in clean environments. As a program, it tests them with one Python version.

The wheel and the source archive are each installed into a new virtual environment, and run a task that tq-client
submits from another environment.
"""

import hashlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.tools.performance.readme import list_measured_versions
from tests.tools.release.pythons import ROOT, find_python, run
from tq.devserver.ports import find_free_ports
from tq.revision import revision

SUMS = Path("dist", "SHA256SUMS")
TASKS = """
from tq import App

app = App()


@app.task
def add(a: int, b: int) -> int:
    return a + b
"""
USE = "from tasks import add; print(add.submit(20, 22).result(timeout=60))"


def build_release() -> None:
    """Build and test the packages in dist/, and write their checksums.

    The packages contain the commit's hash, so they are always built again, even if no stage was due.
    """
    dist = ROOT / SUMS.parent
    shutil.rmtree(dist, ignore_errors=True)
    built = build_and_try_out(Path(sys.executable), dist)
    (ROOT / SUMS).write_text(
        "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in built)
    )
    print(f"{revision()} is {read_version(ROOT)}: {dist}")


def build_and_try_out(python: Path, directory: Path) -> list[Path]:
    """Build the packages into an empty directory, test them with ``python``, and return their paths."""
    run(sys.executable, "-m", "hatchling", "build", "-d", directory)
    archives = sorted(directory.iterdir())
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory, cwd=ROOT / "deploy" / "client")
    (client,) = {*directory.iterdir()} - {*archives}
    for archive in archives:
        print(f"{archive.name} with {python.name}", flush=True)
        try_out(python, archive, client, read_version(ROOT))
    return [*archives, client]


def require_releasable(root: Path) -> None:
    """Exit unless the working tree is clean, the changelog dates the version, and the README's figures are current."""
    version = read_version(root)
    notes = (root / "docs" / "releases" / "changelog.md").read_text("utf-8")
    measured = list_measured_versions((root / "docs" / "reference" / "performance.md").read_text("utf-8"))
    if reason := refusal(version, notes, run("git", "status", "--porcelain", cwd=root), measured):
        sys.exit(f"no release: {reason}")


def read_version(root: Path) -> str:
    return tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]["version"]


def refusal(version: str, notes: str, changed: str, measured: list[str]) -> str | None:
    """Return the reason why the release must be rejected, or None.

    ``changed`` is the output of ``git status``, and ``measured`` lists the versions behind the README's figures.
    """
    if changed:
        return f"the tree is changed; commit first:\n{changed.rstrip()}"
    if not re.search(rf"^## {re.escape(version)} - \d{{4}}-\d\d-\d\d$", notes, re.MULTILINE):
        return f'docs/releases/changelog.md does not name {version} with its day: "## {version} - YYYY-MM-DD"'
    if outdated := [other for other in measured if other != version]:
        return (
            f"the README has figures of tq {' and '.join(outdated)}, not of {version}. Measure them again with "
            "`make bench-docs` and `make bench-peers`"
        )
    return None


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


if __name__ == "__main__":
    (python_version,) = sys.argv[1:]
    with tempfile.TemporaryDirectory(prefix="tq-release-") as scratch:
        build_and_try_out(find_python(python_version), Path(scratch))
