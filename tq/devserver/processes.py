"""Starts real brokers and workers on this machine, and makes sure that they are stopped.

``tq dev``, the benchmark, the demo, the torture run and the integration tests use this module. A ``Sandbox`` is a
temporary directory with the processes that run in it. Leaving its ``with`` block kills them and deletes the directory,
unless ``keep`` was called. Each process has its own process group, so its children are killed too.
"""

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import IO, Any, Self

import psutil

from tq import portability
from tq.devserver.environment import without_deployment
from tq.devserver.ports import find_free_ports

TQ_COMMAND = [sys.executable, "-c", "import sys; from tq.cli.main import main; sys.exit(main())"]
READY_SECONDS_MAX = 30.0
EXIT_SECONDS_MAX = 20.0
POLL_SECONDS = 0.02

Settings = Mapping[str, Mapping[str, Any]]


class ProcessFailed(Exception):
    """A process exited unexpectedly or timed out. The message includes the end of its log."""


def spawn(
    argv: Sequence[str], cwd: Path, env: Mapping[str, str], log: IO[bytes], pass_fds: Sequence[int] = ()
) -> subprocess.Popen[bytes]:
    """Start a command in a new session, with its standard output and error in ``log``."""
    return subprocess.Popen(
        argv,
        cwd=cwd,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
        pass_fds=pass_fds,
    )


class Process:
    """A restartable child process. The output of all its runs goes to one log file.

    Attributes:
        environ: The environment for the next start.
        starts: How often the process has been started.
    """

    def __init__(self, name: str, argv: Sequence[str], folder: Path, environ: Mapping[str, str] | None = None) -> None:
        self.name = name
        self.argv = list(argv)
        self.log = folder / f"{name}.log"
        self.starts = 0
        self._folder = folder
        self.environ = {**os.environ, "PYTHONUNBUFFERED": "1", **(environ or {})}
        self._process: subprocess.Popen[bytes] | None = None
        self._is_group_killed = False

    @property
    def pid(self) -> int:
        """The process ID of the current or most recent run. The process must have been started."""
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        return None if self._process is None else self._process.poll()

    def start(self) -> None:
        assert not self.alive, f"{self.name} is already running"
        with defer_signals():
            self._process = self._spawn()
        self._is_group_killed = False
        self.starts += 1

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return spawn(self.argv, self._folder, self.environ, log)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit. Its children are not killed, as in a real crash."""
        if self.alive:
            os.kill(self.pid, signal.SIGKILL)
            self.wait(EXIT_SECONDS_MAX)

    def pause(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def terminate(self) -> None:
        """Send SIGTERM without waiting."""
        os.kill(self.pid, signal.SIGTERM)

    def wait(self, timeout: float | None) -> int:
        """Wait for the process to exit and return its exit code. Raises ``ProcessFailed`` after ``timeout`` seconds."""
        assert self._process is not None
        try:
            return self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise ProcessFailed(
                f"{self.name} (pid {self.pid}) did not exit within {timeout:g} s\n{self.tail()}"
            ) from None

    def stop(self, timeout: float = EXIT_SECONDS_MAX) -> int:
        """Send SIGTERM, wait for the process to exit, and return its exit code."""
        if self.alive:
            with suppress(ProcessLookupError):  # Another thread that is waiting may have just seen the exit.
                self.resume()  # A process that was paused with SIGSTOP cannot handle SIGTERM.
                self.terminate()
        return self.wait(timeout)

    def kill_group(self) -> None:
        """Kill the process and all its children."""
        if self._process is None or self._is_group_killed:
            return
        # An ID is reused only when its group is empty, so a new process with this one leads an unrelated group.
        if self.alive or not psutil.pid_exists(self.pid):
            portability.kill_process_group(self.pid)
        self._is_group_killed = True
        self._process.wait(EXIT_SECONDS_MAX)

    def last_line(self) -> str:
        """Return the last line of the log, without the process name that ``tail`` adds."""
        return self.tail(1).partition("| ")[2]

    def tail(self, lines: int = 40) -> str:
        """Return the last lines of the log, each prefixed with the process name."""
        if not self.log.exists():
            return f"({self.name} wrote no log)"
        text = self.log.read_text("utf-8", "replace").splitlines()[-lines:]
        return "\n".join(f"{self.name} | {line}" for line in text)


class Broker(Process):
    """A ``tq broker`` process on loopback ports, with a data directory that survives restarts."""

    def __init__(
        self, folder: Path, settings: Settings, name: str = "broker", ports: tuple[int, int, int] | None = None
    ) -> None:
        """Write the broker's configuration.

        ``ports`` are the client, peer and metrics ports, and default to free ones.
        """
        client, peer, metrics = ports or find_free_ports(3)
        self.address = f"127.0.0.1:{client}"
        self.peer_address = f"127.0.0.1:{peer}"
        self.metrics_address = f"127.0.0.1:{metrics}"
        self.data = folder / f"{name}-data"
        node = {
            "id": name,
            "data_dir": str(self.data),
            "listen": self.address,
            "peer_listen": self.peer_address,
            "metrics_listen": self.metrics_address,
        }
        config = folder / f"{name}.toml"
        # An empty `http.listen` turns the web UI off, unless `settings` overrides it.
        merged = {"http": {"listen": ""}, **settings, "node": {**node, **settings.get("node", {})}}
        config.write_text(render_toml({key: value for key, value in merged.items() if value}), "utf-8")
        super().__init__(name, [*TQ_COMMAND, "broker", "--config", str(config)], folder)
        self.environ = without_deployment(self.environ)

    def start_ready(self, timeout: float = READY_SECONDS_MAX) -> float:
        """Start the broker, wait until it is ready, and return the seconds that took. Raises ``ProcessFailed``."""
        started = time.perf_counter()
        self.start()
        self.wait_ready(timeout)
        return time.perf_counter() - started

    def wait_ready(self, timeout: float = READY_SECONDS_MAX) -> None:
        """Wait until the readiness check passes. Raises ``ProcessFailed`` if the broker exits or times out."""
        wait_until(self.is_ready, f"{self.name} was not ready", timeout, [self])

    def is_ready(self) -> bool:
        return self.http("/health/ready")[0] == 200

    def is_leader(self) -> bool:
        status, body = self.http("/health/ready")
        return status == 200 and json.loads(body)["role"] == "leader"

    def http(self, path: str) -> tuple[int, str]:
        """Send a GET request to the metrics listener. Returns the status and body, or 0 and the connection error."""
        connection = http.client.HTTPConnection(self.metrics_address, timeout=2)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()


def wait_until(
    is_done: Callable[[], object],
    failure: str,
    timeout: float,
    processes: Sequence[Process] = (),
    poll_s: float = POLL_SECONDS,
) -> None:
    """Poll until ``is_done`` returns true. Raises ``ProcessFailed`` on timeout, or if one of ``processes`` exits."""
    deadline = time.perf_counter() + timeout
    while not is_done():
        for process in processes:
            if not process.alive:
                raise ProcessFailed(f"{process.name} exited with code {process.exit_code}\n{process.tail()}")
        if time.perf_counter() > deadline:
            raise ProcessFailed("\n".join([f"{failure} within {timeout:g} s", *map(Process.tail, processes)]))
        time.sleep(poll_s)  # noqa: TID251  # Another process sends no event that could be awaited.


def pause_while_alive(process: Process) -> None:
    """Wait for one polling interval, or less if the process exits."""
    with suppress(ProcessFailed):  # The process is still running, as expected.
        process.wait(POLL_SECONDS)


class Sandbox:
    """A temporary directory and the processes that run in it."""

    def __init__(self, prefix: str = "tq-") -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=prefix))
        self.processes: list[Process] = []
        self._should_keep_folder = False

    def broker(self, settings: Settings | None = None, name: str = "broker") -> Broker:
        """Create a single broker without starting it. ``settings`` overrides the defaults, by section and key."""
        broker = Broker(self.folder, settings or {}, name)
        self.processes.append(broker)
        return broker

    def brokers(
        self, count: int, settings: Settings | None = None, route: Callable[[str, str, str], str] | None = None
    ) -> list[Broker]:
        """Create the brokers n1, n2, … of a cluster without starting them.

        ``route(source, target, target address)`` returns the address through which one node connects to another, such
        as a proxy's. By default, the nodes connect directly.
        """
        free_ports = find_free_ports(3 * count)
        ports = list(zip(free_ports[::3], free_ports[1::3], free_ports[2::3], strict=True))
        names = [f"n{number}" for number in range(1, count + 1)]
        secret = self.folder / "secret"
        secret.touch(0o600)
        secret.write_text(uuid.uuid4().hex + uuid.uuid4().hex)
        overrides = settings or {}
        brokers = []
        for name, own_ports in zip(names, ports, strict=True):
            peers = []
            for peer, (client, port, _metrics) in zip(names, ports, strict=True):
                address = f"127.0.0.1:{port}"
                if route is not None and peer != name:
                    address = route(name, peer, address)
                peers.append({"id": peer, "peer": address, "client": f"127.0.0.1:{client}"})
            cluster = {"secret_file": str(secret), "peers": peers, **overrides.get("cluster", {})}
            brokers.append(Broker(self.folder, {**overrides, "cluster": cluster}, name, own_ports))
        self.processes.extend(brokers)
        return brokers

    def worker(
        self,
        broker: Broker | str,
        module: str,
        *arguments: str,
        name: str = "worker",
        path: Sequence[Path] = (),
        environ: Mapping[str, str] | None = None,
    ) -> Process:
        """Create a ``tq worker`` process without starting it.

        ``broker`` may be a string of addresses, and ``path`` extends PYTHONPATH.
        """
        brokers = broker if isinstance(broker, str) else broker.address
        argv = [*TQ_COMMAND, "worker", module, "--brokers", brokers, *arguments]
        return self.process(name, argv, path, environ)

    def process(
        self, name: str, argv: Sequence[str], path: Sequence[Path] = (), environ: Mapping[str, str] | None = None
    ) -> Process:
        """Create an arbitrary process without starting it."""
        paths = os.pathsep.join([*map(str, path), *filter(None, [os.environ.get("PYTHONPATH")])])
        process = Process(name, argv, self.folder, {"PYTHONPATH": paths, **(environ or {})})
        self.processes.append(process)
        return process

    def keep(self) -> Path:
        """Keep the directory with its logs and data when the sandbox is closed, and return its path."""
        self._should_keep_folder = True
        return self.folder

    def close(self) -> None:
        for process in reversed(self.processes):
            process.kill_group()
        if not self._should_keep_folder:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.close()


@contextmanager
def defer_signals() -> Iterator[None]:
    """Delay SIGINT and SIGTERM until the block ends, so that a new process is recorded before cleanup can run."""
    if threading.current_thread() is not threading.main_thread():
        yield  # Only the main thread receives signals.
        return
    received: list[int] = []
    deferred = (signal.SIGINT, signal.SIGTERM)
    handlers = [signal.signal(number, lambda number, _frame: received.append(number)) for number in deferred]
    try:
        yield
    finally:
        for number, handler in zip(deferred, handlers, strict=True):
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
    if received:
        signal.raise_signal(received[0])


def interrupt_on_sigterm() -> None:
    """Make SIGTERM raise ``KeyboardInterrupt``, so that sandboxes stop their processes."""

    def interrupt(_signal: int, _frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, interrupt)


def start_all(brokers: Sequence[Broker], timeout: float = READY_SECONDS_MAX) -> None:
    """Start all brokers and then wait for each, because a node is not ready without a quorum.

    Raises ``ProcessFailed``.
    """
    for broker in brokers:
        broker.start()
    for broker in brokers:
        broker.wait_ready(timeout)


def render_toml(settings: Settings) -> str:
    """Render sections of numbers, booleans, strings, lists and tables as TOML."""
    lines = []
    for section, values in settings.items():
        lines.append(f"[{section}]")
        lines.extend(f"{key} = {_format_toml_value(value)}" for key, value in values.items())
    return "\n".join(lines) + "\n"


def _format_toml_value(value: Any) -> str:
    match value:
        case bool():
            return str(value).lower()
        case str():
            return _quote(value)
        case list():
            return f"[{', '.join(map(_format_toml_value, value))}]"
        case dict():
            return "{" + ", ".join(f"{key} = {_format_toml_value(item)}" for key, item in value.items()) + "}"
    return repr(value)


def _quote(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
