"""Runs the web application, and observes it together with its child processes."""

import http.client
import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import psutil

from tq.devserver.ports import find_free_ports
from tq.devserver.processes import Process, ProcessFailed, Sandbox, pause_while_alive

TIMEOUT_SECONDS = 90.0


class Service:
    def __init__(self, host: Process, port: int) -> None:
        self.host = host
        self._port = port

    def connect(self) -> closing[http.client.HTTPConnection]:
        """Connect as soon as the application is listening."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_SECONDS)
        deadline = time.perf_counter() + TIMEOUT_SECONDS
        while self.host.alive and time.perf_counter() < deadline:
            with suppress(ConnectionRefusedError):
                connection.connect()
                return closing(connection)
            pause_while_alive(self.host)
        raise ProcessFailed(f"{self.host.name} is not listening\n{self.host.tail()}")

    def post(self, path: str) -> Any:
        with self.connect() as connection:
            return self.post_on(connection, path)

    def post_on(self, connection: http.client.HTTPConnection, path: str) -> Any:
        connection.request("POST", path)
        response = connection.getresponse()
        if response.status != http.client.OK:
            raise ProcessFailed(f"{path} returned status {response.status}\n{self.host.tail()}")
        return json.load(response)

    def list_processes(self) -> list[psutil.Process]:
        host = psutil.Process(self.host.pid)
        return [host, *host.children(recursive=True)]

    def read_cpu_seconds(self) -> float:
        """Return the CPU time so far, including that of children that have exited."""
        times = [process.cpu_times() for process in self.list_processes()]
        return sum(each.user + each.system + each.children_user + each.children_system for each in times)

    def read_pss_mib(self) -> float:
        return sum(process.memory_full_info().pss for process in self.list_processes()) / 2**20

    def kill(self) -> None:
        """Send SIGKILL to every process. tq's broker is not in the host's process group."""
        if self.host.alive:
            for process in self.list_processes():
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            self.host.wait(TIMEOUT_SECONDS)


@contextmanager
def run_service(sandbox: Sandbox, adapter: str, slots: int) -> Iterator[Service]:
    """Start the application in the sandbox's directory, and kill it after the block."""
    (port,) = find_free_ports(1)
    argv = [sys.executable, "-m", f"{__package__}.host", adapter, str(slots), str(port)]
    host = sandbox.process(adapter, argv, environ={"PYTHONDONTWRITEBYTECODE": ""})
    # These variables could select another broker or database, or turn syncing off.
    host.environ = {name: value for name, value in host.environ.items() if not name.startswith(("TQ_", "DBOS"))}
    service = Service(host, port)
    try:
        host.start()
        yield service
    finally:
        service.kill()
