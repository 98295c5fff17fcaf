"""A machine on which the real deploy/install.sh runs in a fraction of a second.

The machine is a private mount and network namespace. The real root file system is read-only there, and everything that
the script changes is in memory. systemd, SSH, apt, Python and tq are the shell scripts in ``PROGRAMS``.
"""

from __future__ import annotations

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
    "apt-get": "exit 1",
    # /run/python has the version of the system's Python. Packages are installed for one version, as in a real one.
    "python3": """
        version=$(cat /run/python) packages=${0%/bin/*}/lib/python$(cat /run/python)/site-packages
        case "$1 ${2-} ${3-}" in
        '--version  ') echo "Python $version.0" ;;
        '-m venv '*)
            mkdir -p "$3/bin" "$3/lib/python$version/site-packages/pip"
            echo "version = $version.0" >"$3/pyvenv.cfg"
            ln -s /run/home/bin/python3 "$3/bin/python" ;;
        '-m pip install')
            [ -d "$packages/pip" ] && [ ! -e /run/pip-fails ] && mkdir -p "$packages/tq" &&
                cp /run/home/tq "${0%/*}/tq" ;;
        '-m pip check') [ -d "$packages/pip" ] ;;
        '-c import ensurepip ') ;;
        *) exec /usr/bin/python3 "$@" ;;
        esac
    """,
}
TQ = """
    [ -d "$(dirname "$(realpath "$0")")/../lib/python$(cat /run/python)/site-packages/tq" ] || exit 1
    [ "$1" != --version ] || echo tq 99.0.0
"""
BOOT = f"""
    mount -t tmpfs -o mode=755 tmpfs /run
    cp -a . {HOME}
    cd {HOME}
    mount -o remount,bind,ro /
    for path in /etc /usr; do
        mkdir -p /run/upper$path /run/work$path
        mount -t overlay -o lowerdir=$path,upperdir=/run/upper$path,workdir=/run/work$path overlay $path
    done
    for path in /opt /srv /var /usr/local; do mount -t tmpfs -o mode=755 tmpfs $path; done
    rm -rf /etc/tq
    mkdir -p /run/systemd/system /usr/local/bin /var/lib
    touch /etc/debian_version
    echo 3.11 >/run/python
    git -C clone init --quiet; (cd clone; git add .; {COMMIT}) >/dev/null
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
    for name in ("pyproject.toml", "README.md", "LICENSE", "tq"):
        (home / "clone" / name).touch()
    command = ["unshare", "--mount", "--net", "--propagation=private", "sh", "-ec", BOOT]
    with subprocess.Popen(command, cwd=home, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout.readline() == "ready\n", "cannot mount the machine's file systems"
        yield MockMachine(holder.pid)
