"""The guard that keeps tests away from tq's default ports."""

import os
import subprocess
import sys

import pytest

from tests.repo.files import ROOT
from tests.support.port_guard.sitecustomize import DEFAULT_PORTS
from tq import limits

TESTS = """
import contextlib, socket, subprocess, sys
import pytest

BIND = "import socket; socket.socket().bind(('127.0.0.1', {}))"

def test_in_process_with_a_swallowed_error():
    with contextlib.suppress(OSError), socket.socket() as server:
        server.bind(("127.0.0.1", 8080))

def test_subprocess_with_its_own_environment():
    assert subprocess.run([sys.executable, "-c", BIND.format(7379)], env={"PYTHONPATH": "lib"}).returncode == 1

def test_free_port():
    subprocess.run([sys.executable, "-c", BIND.format(0)], check=True)

def test_own_namespace():
    script = 'ip link set lo up && exec "$@"'
    subprocess.run(["unshare", "--net", "sh", "-c", script, "-", sys.executable, "-c", BIND.format(9091)], check=True)
"""


def test_guard_covers_every_default_port():
    assert set(DEFAULT_PORTS) == {limits.PORT_CLIENT, limits.PORT_PEER, limits.PORT_HTTP, limits.PORT_METRICS}


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_only_a_default_port_in_the_shared_namespace_fails_a_test(tmp_path):
    (tmp_path / "test_ports.py").write_text(TESTS)
    pytest_command = [sys.executable, "-m", "pytest", "-p", "tests.support.default_ports", "-rE", "--tb=no"]
    run = subprocess.run(
        ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-", *pytest_command],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    errors = [line.split()[1].partition("::")[2] for line in run.stdout.splitlines() if line.startswith("ERROR")]
    assert errors == ["test_in_process_with_a_swallowed_error", "test_subprocess_with_its_own_environment"], run.stdout
    assert "4 passed" in run.stdout
