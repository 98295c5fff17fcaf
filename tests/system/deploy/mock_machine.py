"""A machine on which the real deploy/install.sh runs in a fraction of a second.

The machine is a private mount and network namespace. The real root file system is read-only there, and everything that
the script changes is in memory. systemd, SSH, Python and tq are the shell scripts in ``PROGRAMS``.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.programs import program
from tests.system.deploy.containers import ROOT
from tests.system.deploy.machines import COMMIT

HOME = "/run/home"
PROGRAMS = {
    "systemctl": """
        echo "$*" >>/run/systemctl.log
        case $1 in cat) exit 1 ;; is-active) echo active ;; show) echo 1 ;; esac
    """,
    "ssh": 'exec sh -c "$3"',
    "sleep": "",
    "sync": "",
    # /run/python has the version of the system's Python. A copy with a version in its name keeps that version.
    # Packages are installed for one version, as in a real one.
    "python3": """
        version=$(realpath "$0" | sed -n 's,.*/python\\(3\\.[0-9]*\\)$,\\1,p')
        version=${version:-$(cat /run/python)}
        packages=${0%/bin/*}/lib/python$version/site-packages
        case "$1 ${2-} ${3-}" in
        '--version  ') echo "Python $version.0" ;;
        '-m venv '*)
            mkdir -p "$3/bin" "$3/lib/python$version/site-packages/pip"
            echo "version = $version.0" >"$3/pyvenv.cfg"
            ln -s "$0" "$3/bin/python" ;;
        '-m pip install')
            [ -d "$packages/pip" ] && [ ! -e /run/pip-fails ] && rm -rf "$packages"/tq-* "${0%/*}/tq" &&
                mkdir "$packages/tq-$(sed -n 's/^version = //p' source/pyproject.toml).dist-info" &&
                cp /run/home/tq "${0%/*}/tq" ;;
        '-m pip check') [ -d "$packages/pip" ] ;;
        '-c import ensurepip ') [ ! -e /run/no-ensurepip ] ;;
        '-c import ctypes, ssl ') ;;
        *sys.executable*) echo "$0" ;;
        *) exec /usr/bin/python3 "$@" ;;
        esac
    """,
}
TQ = """
    bin=$(dirname "$(realpath "$0")")
    cd "$bin/../lib/python$("$bin/python" --version | cut -c 8-11)/site-packages" && [ -d tq-* ] || exit 1
    [ "$1" != --version ] || basename tq-* .dist-info | tr - ' '
"""
PROJECT = 'version = {}\nrequires-python = ">={}"\n'
RELEASES = {"0.14.0": "3.11", "0.15.0": "3.11", "0.16.0": "3.15"}
"""The mock clone's tags, with the Python that each one needs there. The last one is checked out."""
BOOT = f"""
    mount -t tmpfs -o mode=755 tmpfs /run
    cp -a . {HOME}
    cd {HOME}
    chmod 755 .
    mount -o remount,bind,ro /
    for path in /etc /usr; do
        mkdir -p /run/upper$path /run/work$path
        mount -t overlay -o lowerdir=$path,upperdir=/run/upper$path,workdir=/run/work$path overlay $path
    done
    for path in /opt /srv /var /usr/local; do mount -t tmpfs -o mode=755 tmpfs $path; done
    rm -rf /etc/tq
    mkdir -p /run/systemd/system /usr/local/bin /var/lib
    touch /etc/debian_version
    echo 3.15 >/run/python
    git -C clone init --quiet
    for release in {" ".join(RELEASES)}; do
        (cd clone; cp ../$release pyproject.toml; git add .; {COMMIT}; git tag $release) >/dev/null
    done
    echo ready
    read -r _line
"""


class MockMachine:
    def __init__(self, pid: int) -> None:
        self._pid = pid

    def try_run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root. Its ``stdout`` includes standard error."""
        return subprocess.run(
            ["nsenter", f"--target={self._pid}", "--mount", "--net", "--wd", "bash", "-ec", script],
            env={"PATH": f"{HOME}/bin:{HOME}/clone/deploy:/usr/sbin:/usr/bin", "TMPDIR": "/run"},
            input="",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
            check=False,
        )

    def run(self, script: str) -> str:
        process = self.try_run(script)
        assert process.returncode == 0, process.stdout
        return process.stdout.strip()

    def fail(self, script: str) -> str:
        process = self.try_run(script)
        assert process.returncode != 0, process.stdout
        return process.stdout


@contextmanager
def mock_machine(home: Path) -> Iterator[MockMachine]:
    """Start a machine whose working directory is a copy of ``home``."""
    if os.geteuid() != 0:
        pytest.skip("only root can create a mount namespace")
    for name in ("git", "nsenter", "systemd-sysusers", "/usr/bin/python3"):
        program(name)
    for name, text in {"tq": TQ, **{f"bin/{name}": text for name, text in PROGRAMS.items()}}.items():
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).write_text(f"#!/bin/sh\n{text}")
        (home / name).chmod(0o755)
    shutil.copytree(ROOT / "deploy/systemd", home / "clone/deploy/systemd")
    shutil.copy(ROOT / "deploy/install.sh", home / "clone/deploy")
    for release, python in RELEASES.items():
        (home / release).write_text(PROJECT.format(release, python))
    for name in ("README.md", "LICENSE", "tq"):
        (home / "clone" / name).touch()
    command = ["unshare", "--mount", "--net", "--propagation=private", "sh", "-ec", BOOT]
    with subprocess.Popen(command, cwd=home, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout.readline() == "ready\n", "cannot mount the machine's file systems"
        yield MockMachine(holder.pid)
