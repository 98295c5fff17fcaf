"""Starts ``tq`` commands by forking a server process that has already imported tq.

The tests start more than a thousand brokers, workers and CLI commands. A new interpreter spends about a second of CPU
time on imports, which is more than most tests need for everything else. A forked command is still a separate process,
with its own session, directory, environment and standard streams, and it exits through the normal interpreter shutdown.

A new interpreter is started whenever a fork could behave differently (see ``_can_fork``), and always with
``TQ_LONG=1``. ``server.py`` describes the protocol.
"""

from __future__ import annotations

import atexit
import itertools
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import tq
from tests.support.fork_server.server import NUMBER
from tq.bench.processes import TQ_COMMAND
from tq.bench.processes import spawn as spawn_interpreter

SOURCE_ROOT = Path(tq.__file__).resolve().parents[1]
PRELOADED_MODULES = {
    "broker": ("tq.cli.commands.broker", "tq.broker.run"),
    "worker": ("tq.cli.commands.worker", "tq.client.sync_client", "tq.worker.run"),
    "web": ("tq.cli.commands.web", "tq.web.server"),
}
"""The modules that each command imports first. All other commands share a server that imports ``CLIENT_MODULES``."""
CLIENT_MODULES = ("tq.client.sync_client",)
BROKER_SERVERS = 3
"""Brokers use this many servers in turn. Forks share a hash seed, which could hide nondeterminism between replicas."""
STARTUP_VARIABLE_PREFIXES = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "COVERAGE_")
"""The environment variables that an interpreter reads only when it starts."""


class ForkedProcess:
    """A forked command, with the part of ``subprocess.Popen``'s interface that ``tq.bench.processes`` uses."""

    def __init__(self, connection: socket.socket, argv: Sequence[str]) -> None:
        self._connection = connection
        self._argv = argv
        self._lock = threading.Lock()
        self._exit_code: int | None = None
        self.pid = self._receive_number()

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        with self._lock:
            if self._exit_code is None and _is_readable(self._connection.fileno(), 0):
                self._exit_code = self._receive_number()
                self._connection.shutdown(socket.SHUT_WR)
                self._connection.recv(1)  # The connection ends when the process has been reaped.
                self._connection.close()
            return self._exit_code

    def wait(self, timeout: float) -> int:
        """Return the exit code. Raises ``subprocess.TimeoutExpired`` after ``timeout`` seconds."""
        with self._lock:  # A duplicate stays valid if another thread's ``poll`` closes the connection.
            descriptor = os.dup(self._connection.fileno()) if self._exit_code is None else None
        if descriptor is not None:
            try:
                _is_readable(descriptor, timeout)
            finally:
                os.close(descriptor)
        exit_code = self.poll()
        if exit_code is None:
            raise subprocess.TimeoutExpired(self._argv, timeout)
        return exit_code

    def _receive_number(self) -> int:
        data = self._connection.recv(NUMBER.size)
        assert data, f"the fork server failed to run {self._argv}. Its error is on standard error"
        return int(NUMBER.unpack(data)[0])


class _Server:
    """A running ``server.py``, which exits when the test process does."""

    def __init__(self, modules: Sequence[str], environ: Mapping[str, str]) -> None:
        self._control, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        script = Path(__file__).with_name("server.py")
        with server_end:
            self._process = subprocess.Popen(
                [sys.executable, str(script), str(server_end.fileno()), str(SOURCE_ROOT), "tq.cli.main", *modules],
                env=environ,
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[server_end.fileno()],
                start_new_session=True,
            )
        atexit.register(self._stop)

    def fork(self, argv: Sequence[str], cwd: Path, env: Mapping[str, str], streams: Sequence[IO[Any]]) -> ForkedProcess:
        """Start a command with ``streams`` as its standard input, output and error."""
        request = json.dumps({"argv": list(argv), "cwd": str(cwd), "env": dict(env)}, default=os.fspath).encode()
        connection, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_end:
            socket.send_fds(self._control, [request], [server_end.fileno(), *(stream.fileno() for stream in streams)])
        return ForkedProcess(connection, argv)

    def _stop(self) -> None:
        self._control.close()
        self._process.kill()
        self._process.wait()


def spawn(
    argv: Sequence[str], cwd: Path, env: Mapping[str, str], log: IO[bytes]
) -> ForkedProcess | subprocess.Popen[bytes]:
    """Start a command like ``tq.bench.processes.spawn``, by forking if possible."""
    if not _can_fork(argv, cwd, env):
        return spawn_interpreter(argv, cwd, env, log)
    with open(os.devnull, "r+b") as stdin:
        return _server_for(argv, env).fork(argv, cwd, env, [stdin, log, log])


def run(
    argv: Sequence[str], *, cwd: Path | None, env: Mapping[str, str], timeout: float, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a command with ``text`` as its standard input, and capture its output. Fork if possible.

    Raises ``subprocess.TimeoutExpired`` after ``timeout`` seconds.
    """
    cwd = cwd or Path.cwd()
    if not _can_fork(argv, cwd, env):
        return subprocess.run(
            argv, cwd=cwd, env=env, input=text, capture_output=True, text=True, timeout=timeout, check=False
        )
    with (
        tempfile.TemporaryFile("w+") as stdin,
        tempfile.TemporaryFile("w+") as stdout,
        tempfile.TemporaryFile("w+") as stderr,
    ):
        stdin.write(text)
        stdin.seek(0)
        process = _server_for(argv, env).fork(argv, cwd, env, [stdin, stdout, stderr])
        try:
            exit_code = process.wait(timeout)
        finally:
            if process.poll() is None:
                os.kill(process.pid, signal.SIGKILL)
                process.wait(timeout)
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(argv, exit_code, stdout.read(), stderr.read())


def _can_fork(argv: Sequence[str], cwd: Path, env: Mapping[str, str]) -> bool:
    """Return whether this is a plain ``tq`` command that would behave the same in a fork as in a new interpreter."""
    import_paths = [cwd, *(cwd / entry for entry in env.get("PYTHONPATH", "").split(os.pathsep) if entry)]
    return (
        sys.platform == "linux"
        and not os.environ.get("TQ_LONG")
        and list(argv[: len(TQ_COMMAND)]) == TQ_COMMAND
        and "LD_PRELOAD" not in env
        and _current_namespaces() == _INITIAL_NAMESPACES
        and not any(map(_overrides_modules, import_paths))
    )


def _overrides_modules(directory: Path) -> bool:
    """Return whether a directory on the import path replaces a loaded module, for example with an older tq."""
    if not directory.is_dir() or directory.resolve() == SOURCE_ROOT:
        return False
    names = {name.removesuffix(".py") for name in os.listdir(directory)}
    return "sitecustomize" in names or any(name in sys.modules for name in names)


def _current_namespaces() -> list[str]:
    return [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt")]


_INITIAL_NAMESPACES = _current_namespaces() if sys.platform == "linux" else []
_servers: dict[object, _Server] = {}
_servers_lock = threading.Lock()
_broker_turns = itertools.cycle(range(BROKER_SERVERS))


def _server_for(argv: Sequence[str], env: Mapping[str, str]) -> _Server:
    """Return a server with this command's modules and startup variables. Start one if necessary."""
    command = "".join(argv[len(TQ_COMMAND) :][:1])
    modules = PRELOADED_MODULES.get(command, CLIENT_MODULES)
    variables = {
        name: value
        for name, value in env.items()
        if name.startswith(STARTUP_VARIABLE_PREFIXES) and name != "PYTHONPATH"  # The fork applies PYTHONPATH itself.
    }
    with _servers_lock:
        key = (modules, frozenset(variables.items()), next(_broker_turns) if command == "broker" else 0)
        if key not in _servers:
            _servers[key] = _Server(modules, variables)
        return _servers[key]


def _is_readable(descriptor: int, timeout: float) -> bool:
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(max(0, timeout) * 1000))
