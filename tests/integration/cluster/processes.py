"""Helpers for tests with real brokers and workers: settings with short timeouts, polling, and a raw client."""

import io
import os
import socket
import ssl
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest

from tests.support import fork_server
from tq.cli.main import main
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import TQ_COMMAND, Broker, Process, ProcessFailed, Sandbox, start_all
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, ConnectionClosed

__all__ = [
    "EAGER",
    "LOAD_PAUSE_S",
    "ROOT",
    "SHORT_LEASES",
    "Broker",
    "Process",
    "ProcessFailed",
    "Sandbox",
    "Wire",
    "eventually",
    "find_free_ports",
    "start_all",
    "tq",
    "tq_within",
]

LOAD_PAUSE_S = 0.02
"""The pause between the submissions of a steady load. At full speed, the load would starve the brokers of CPU."""
POLL_S_MIN, POLL_S_MAX = 0.02, 0.1
ROOT = Path(__file__).resolve().parents[3]
EAGER = [*TQ_COMMAND[:2], f"from tq import limits; limits.FOLLOWER_READY_MS = 3_000; {TQ_COMMAND[2]}"]
"""A variant of ``TQ_COMMAND`` whose broker promotes new nodes to voters after three seconds instead of ten."""
SHORT_LEASES: Mapping[str, Mapping[str, Any]] = {
    "leases": {"lease_ms": 1_500, "heartbeat_ms": 400, "session_ms": 1_500},
    "limits": {"disk_free_min_bytes": 0},
}


def eventually(description: str, condition: Callable[[], bool], process: Process, timeout: float = 30.0) -> None:
    """Poll until ``condition()`` is true.

    Raise ``AssertionError`` with the log of ``process`` if it exits first, or if the timeout expires.
    """
    started = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - started
        assert process.alive, f"{process.name} exited while the test was waiting for: {description}\n{process.tail()}"
        assert waited_s < timeout, f"timed out after {timeout:g} s waiting for: {description}\n{process.tail()}"
        try:
            # Many conditions send requests, so a long wait polls less often and leaves the CPU to the processes.
            process.wait(min(max(POLL_S_MIN, waited_s / 10), POLL_S_MAX))
        except ProcessFailed:
            pass  # The process is still running.


def tq(
    *arguments: str, brokers: str | None = None, text: str = "", cwd: Path | None = None, **environ: str
) -> subprocess.CompletedProcess[str]:
    """Run the CLI in a subprocess. ``brokers`` sets TQ_BROKERS, and ``text`` is the standard input."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("TQ_")} | environ
    if brokers is not None:
        env["TQ_BROKERS"] = brokers
    return fork_server.run([*TQ_COMMAND, *arguments], cwd=cwd, env=env, timeout=60, text=text)


def tq_within(
    *arguments: str, brokers: str | None = None, text: str = "", **environ: str
) -> subprocess.CompletedProcess[str]:
    """Run the CLI like ``tq``, but in this process. Most commands take less time than starting Python."""
    contents = {"stdin": text.encode(), "stdout": b"", "stderr": b""}
    streams = {name: io.TextIOWrapper(io.BytesIO(data), "utf-8") for name, data in contents.items()}
    if brokers is not None:
        environ["TQ_BROKERS"] = brokers
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("TQ_")]:
            patch.delenv(name)
        for name, value in environ.items():
            patch.setenv(name, value)
        for name, stream in streams.items():
            patch.setattr(sys, name, stream)
        patch.setattr(sys, "argv", ["tq", *arguments])
        patch.setattr(warnings, "showwarning", warnings.showwarning)  # The CLI replaces this hook.
        with pytest.raises(SystemExit) as exit_info:
            main()
    out, err = (streams[name].buffer.getvalue().decode() for name in ("stdout", "stderr"))  # type: ignore[attr-defined]
    return subprocess.CompletedProcess(arguments, int(exit_info.value.code or 0), out, err)


class Wire:
    """A raw protocol client that sends only what the test specifies, after the initial HELLO."""

    def __init__(
        self,
        address: str,
        timeout: float = 20.0,
        receive_bytes: int | None = None,
        tls: ssl.SSLContext | None = None,
        key: str | None = None,
    ) -> None:
        """Connect to ``address``. A small ``receive_bytes`` shrinks the kernel's buffer, to simulate a slow reader."""
        host, _, port = address.rpartition(":")
        self.socket = socket.socket()
        self.socket.settimeout(timeout)
        if receive_bytes is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        self.socket.connect((host, int(port)))
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.protocol = ClientConnection()
        self.is_closed = False
        self.send(m.Hello(0, m.PROTOCOL_VERSION, m.PROTOCOL_VERSION, "wire", [], None if key is None else ["key", key]))
        self.hello = self.receive(1)[0]

    def send(self, *messages: m.Message) -> None:
        self.socket.sendall(b"".join(self.protocol.send(message) for message in messages))

    def receive(self, count: int) -> Sequence[Any]:
        """Return the next ``count`` messages, or fewer if the stream ends. May raise ``TimeoutError``."""
        messages: list[Any] = []
        while len(messages) < count and not self.is_closed:
            event = self.protocol.next_event()
            if event is NEED_DATA:
                self.protocol.receive_data(self._read())
            elif isinstance(event, ConnectionClosed):
                self.is_closed = True
            else:
                messages.append(event)
        return messages

    def rest(self) -> Sequence[Any]:
        """Return all messages until the stream ends."""
        return self.receive(1 << 30)

    def _read(self) -> bytes:
        try:
            return self.socket.recv(1 << 20)
        except ConnectionResetError:
            return b""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.socket.close()
