"""Starts commands by forking a server process that has already imported most of their modules.

The tests start more than a thousand brokers, workers and CLI commands. A new interpreter spends about a second of CPU
time on imports, which is more than most tests need for everything else. A forked command is still a separate process,
with its own session, directory, environment and standard streams, and it exits through the normal interpreter shutdown.

``_can_fork`` and ``preloads.py`` list the cases that need a new interpreter, and ``TQ_LONG=1`` always starts one. A
fork can hide a fault that depends on the order of imports. ``server.py`` describes the protocol.
"""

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

from tests.support.fork_server.preloads import BROKER, LIBRARIES, SOURCE_ROOT, choose_preloads
from tests.support.fork_server.server import NUMBER
from tq.devserver.processes import spawn as spawn_interpreter

BROKER_SERVERS = 3
"""Brokers use this many servers in turn. Forks share a hash seed, which could hide nondeterminism between replicas."""
CELERY_VARIABLE_PREFIXES = ("C_", "CELERY_", "KOMBU_", "MP_", "FORKED_BY_", "REMAP_SIGTERM", "PICKLE_", "NOSETPS")
STARTUP_VARIABLE_PREFIXES = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "COVERAGE_", *CELERY_VARIABLE_PREFIXES)
"""The environment variables that are read only when an interpreter starts or imports a preloaded module."""


class ForkedProcess:
    """A forked command, with the part of ``subprocess.Popen``'s interface that ``tq.devserver.processes`` uses."""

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
                [sys.executable, str(script), str(server_end.fileno()), str(SOURCE_ROOT), *modules],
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
    argv: Sequence[str], cwd: Path, env: Mapping[str, str], log: IO[bytes], pass_fds: Sequence[int] = ()
) -> ForkedProcess | subprocess.Popen[bytes]:
    """Start a command like ``tq.devserver.processes.spawn``, by forking if possible."""
    if pass_fds or (server := _server_for(argv, cwd, env)) is None:
        return spawn_interpreter(argv, cwd, env, log, pass_fds)
    with open(os.devnull, "r+b") as stdin:
        return server.fork(argv, cwd, env, [stdin, log, log])


def run(
    argv: Sequence[str], *, cwd: Path | None, env: Mapping[str, str], timeout: float, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a command with ``text`` as its standard input, and capture its output. Fork if possible.

    Raises ``subprocess.TimeoutExpired`` after ``timeout`` seconds.
    """
    cwd = cwd or Path.cwd()
    if (server := _server_for(argv, cwd, env)) is None:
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
        process = server.fork(argv, cwd, env, [stdin, stdout, stderr])
        try:
            exit_code = process.wait(timeout)
        finally:
            if process.poll() is None:
                os.kill(process.pid, signal.SIGKILL)
                process.wait(timeout)
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(argv, exit_code, stdout.read(), stderr.read())


def _can_fork(env: Mapping[str, str]) -> bool:
    return (
        sys.platform == "linux"
        and not os.environ.get("TQ_LONG")
        and "LD_PRELOAD" not in env
        and _current_namespaces() == _INITIAL_NAMESPACES
    )


def _current_namespaces() -> list[str]:
    return [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt")]


_INITIAL_NAMESPACES = _current_namespaces() if sys.platform == "linux" else []
_servers: dict[object, _Server] = {}
_servers_lock = threading.Lock()
_broker_turns = {modules: itertools.cycle(range(BROKER_SERVERS)) for modules in (BROKER, LIBRARIES)}


def _server_for(argv: Sequence[str], cwd: Path, env: Mapping[str, str]) -> _Server | None:
    """Return a running server with this command's modules and startup variables, or None if it cannot be forked."""
    if not _can_fork(env) or not (modules := choose_preloads(argv, cwd, env)):
        return None
    variables = {
        name: value
        for name, value in env.items()
        if name.startswith(STARTUP_VARIABLE_PREFIXES) and name != "PYTHONPATH"  # The fork applies PYTHONPATH itself.
    }
    with _servers_lock:
        turn = next(_broker_turns[modules]) if modules in _broker_turns and "broker" in argv else 0
        key = (modules, frozenset(variables.items()), turn)
        if key not in _servers:
            _servers[key] = _Server(modules, variables)
        return _servers[key]


def _is_readable(descriptor: int, timeout: float) -> bool:
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(max(0, timeout) * 1000))
