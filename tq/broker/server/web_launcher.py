"""The page of a node. The broker listens; whoever comes first starts ``tq web``, which answers, and ends when nobody
has come for long.

Nothing of it runs in the broker's loop: a result of 10 MiB as JSON would hold that for longer than a heartbeat. And a
page that nobody looks at costs nothing. The child gets the listening socket itself, so that nothing is copied, and the
end of a pipe that nobody writes to: by that it learns when the broker has ended, however that came about.

gRPC is answered by the same child. Its library opens the port itself, so with it the
child runs from the beginning, and always.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from socket import socket
from typing import Any, Final

import trio

from tq.auth.logins import CLUSTER_DIGITS
from tq.broker.server import addresses
from tq.config import HTTP_AUTO, Config, is_loopback, parse_address, split_commas
from tq.errors import ConfigError

IDLE_TIMEOUT_S: Final = 600
RESTART_DELAY_S: Final = 10.0
"""After a child that failed."""
STOP_TIMEOUT_S: Final = 2.0


class WebLauncher:
    """
    Attributes:
        address: where browsers find it; None: there is none.
        said: the same for the log, or why there is none.
    """

    def __init__(self, config: Config, near: str | None, cluster_id: Callable[[], bytes | None], log: Any) -> None:
        """near: socket of this node in the file system, if it has one. cluster_id: None before there is one. Raises
        ConfigError: the address that was asked for cannot be used."""
        self.listeners: list[socket] = []
        self.address: str | None = None
        self.description = "disabled (http.listen is empty)"
        self._config = config
        self._broker_address = broker_address(config) if near is None else f"unix:{near}"
        self._cluster_id = cluster_id
        self._log = log
        if config.grpc.listen:
            _check_grpc(config.grpc.listen)
        listen = config.http.listen
        if listen == "":
            return
        try:
            self.listeners = addresses.open_listeners("http.listen", config.http.address)
        except ConfigError:
            if listen != HTTP_AUTO:
                raise
            self.description = f"disabled because {config.http.address} is in use (set http.listen)"
            return
        has_tls = bool(self._certificate_for("http.listen", config.http.address))
        self.address = f"http{'s' if has_tls else ''}://{config.http.address}"
        self.description = self.address

    def close(self) -> None:
        for listener in self.listeners:
            listener.close()

    async def serve(self) -> None:
        """Until cancelled."""
        has_grpc = bool(self._config.grpc.listen)
        if not self.listeners and not has_grpc:
            return
        while True:
            if not has_grpc:
                await self._wait_for_connection()
            theirs, ours = os.pipe()
            try:
                why = await self._run_child(theirs)
            except OSError as error:  # no memory, no processes: the broker does without its page
                why = error.strerror
            finally:
                os.close(ours)
            if why:
                self._log.warning("web UI process failed", reason=why)
                await trio.sleep(RESTART_DELAY_S)

    async def _run_child(self, pipe: int) -> str | None:
        """One child, to its end. Why it failed. Raises OSError."""
        try:
            process = await trio.lowlevel.open_process(
                self._build_command(pipe), stdin=subprocess.DEVNULL, pass_fds=[pipe, *self._listener_fds()]
            )
        finally:
            os.close(pipe)
        try:
            code = await process.wait()
        except trio.Cancelled:
            process.terminate()
            with trio.move_on_after(STOP_TIMEOUT_S, shield=True):
                await process.wait()
            raise
        return f"exit code {code}" if code else None

    async def _wait_for_connection(self) -> None:
        """Until there is a connection to accept, which is the child's to do."""
        async with trio.open_nursery() as nursery:

            async def wait(listener: socket) -> None:
                await trio.lowlevel.wait_readable(listener)
                nursery.cancel_scope.cancel()

            for listener in self.listeners:
                nursery.start_soon(wait, listener)

    def _listener_fds(self) -> list[int]:
        return [listener.fileno() for listener in self.listeners]

    def _build_command(self, pipe: int) -> list[str]:
        config = self._config
        command = [
            sys.executable, "-P", "-m", "tq", "web", "--brokers", self._broker_address, "--parent", str(pipe), "--listen", "",
            "--log-level", config.log.level, "--log-format", config.log.format,
        ]  # fmt: skip
        for number in self._listener_fds():
            command += ["--inherited", str(number)]
        http = config.http
        for option, given in (("--host", http.hosts), ("--origin", http.origins), ("--proxy", http.proxies)):
            for one in split_commas(given):
                command += [option, one]
        for option, text in (("--path-prefix", http.path_prefix), ("--log-url", http.log_url)):
            if text:
                command += [option, text]
        if id := self._cluster_id():
            command += ["--cluster", id.hex()[:CLUSTER_DIGITS]]
        if self._broker_address.startswith("tqs://") and not config.tls.client_cert_file:
            command += ["--ca-file", config.tls.ca_file]
        if self.listeners and (pair := self._certificate_for("http.listen", config.http.address)):
            command += ["--cert-file", pair[0], "--key-file", pair[1]]
        if not config.grpc.listen:
            return [*command, "--idle", str(IDLE_TIMEOUT_S)]
        if pair := self._certificate_for("grpc.listen", config.grpc.listen):
            command += ["--grpc-cert-file", pair[0], "--grpc-key-file", pair[1]]
        return [*command, "--grpc", config.grpc.listen]

    def _certificate_for(self, field: str, address: str) -> tuple[str, str] | None:
        """Where others can come, over TLS, if there is a certificate for clients."""
        cert, key = self._config.tls.client_cert_and_key
        return (cert, key) if cert and addresses.is_exposed(field, address) else None


def _check_grpc(address: str) -> None:
    """Raises ConfigError: the child could not serve it."""
    if find_spec("grpc_reflection") is None:
        raise ConfigError(
            "grpc.listen is set, but gRPC is not installed. Leave grpc.listen empty, or run "
            "`pip install grpcio grpcio-health-checking grpcio-reflection`."
        )
    for listener in addresses.open_listeners("grpc.listen", address):
        listener.close()


def broker_address(config: Config) -> str:
    """At which the child finds this node where it cannot come by the file system. Over TLS it is what clients
    dial: that name is in its certificate."""
    if config.accepts_client_tls:
        return f"tqs://{config.connectable_address or config.node.listen}"
    _host, port = parse_address("node.listen", config.node.listen)
    return config.node.listen if is_loopback(config.node.listen) else f"127.0.0.1:{port}"
