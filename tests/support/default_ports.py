"""A pytest plugin that fails a test if it or a Python subprocess binds a default port outside its own namespace."""

import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.port_guard import sitecustomize as guard


@pytest.fixture(scope="session")
def port_report() -> Iterator[Path]:
    """The file to which this process and its descendants append their attempts to bind a default port."""
    namespace, start_process = guard.current_namespace(), subprocess.Popen.__init__
    with tempfile.NamedTemporaryFile(prefix="tq-ports-") as report, pytest.MonkeyPatch.context() as patch:
        # Setting PYTHONPATH in `os.environ` would miss the many tests that replace it for a subprocess.
        def start_guarded_process(self, *arguments, env=None, **options):
            environ = dict(os.environ if env is None else env)
            paths = [environ.get("PYTHONPATH"), Path(guard.__file__).parent]
            environ["PYTHONPATH"] = os.pathsep.join(str(path) for path in paths if path)
            environ |= {guard.REPORT_VARIABLE: report.name, guard.NAMESPACE_VARIABLE: namespace}
            start_process(self, *arguments, env=environ, **options)

        patch.setattr(socket.socket, "bind", guard.guard_bind(report.name, namespace))
        patch.setattr(subprocess.Popen, "__init__", start_guarded_process)
        yield Path(report.name)


@pytest.fixture(autouse=True)
def _forbid_default_ports(port_report: Path) -> Iterator[None]:
    yield
    if attempts := port_report.read_text():
        port_report.write_text("")
        pytest.fail(f"Use a free port or a network namespace instead of tq's default ports:\n{attempts}", pytrace=False)


@pytest.fixture
def substitute_free_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bind a free port in place of a default one, for tests of commands that only check whether a port is free."""
    bind = socket.socket.bind

    def bind_substitute(self, address):
        is_default = isinstance(address, tuple) and address[1] in guard.DEFAULT_PORTS
        bind(self, (address[0], 0, *address[2:]) if is_default else address)

    monkeypatch.setattr(socket.socket, "bind", bind_substitute)
