"""Starts a node's web UI on demand. The broker listens, and the first connection starts ``tq web`` as a child process.

The web UI does not run in the broker's event loop, because encoding a 10 MiB result as JSON would block it for longer
than a heartbeat. The child exits after a long idle period, so an unused web UI costs nothing. It inherits the listening
socket, so no data is proxied. It also inherits the read end of a pipe that nothing writes to, which tells it when the
broker has exited for any reason.

The same child serves gRPC. The gRPC library opens its own port, so with gRPC enabled the child runs permanently.
"""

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
"""The delay before restarting a child that has failed."""
STOP_TIMEOUT_S: Final = 2.0


class WebLauncher:
    """Owns the web UI's listeners and its child process.

    Attributes:
        address: The web UI's URL, or None if it is disabled.
        description: The URL, or the reason why the web UI is disabled, for the log.
    """

    def __init__(
        self, config: Config, unix_socket: str | None, cluster_id: Callable[[], bytes | None], log: Any
    ) -> None:
        """Open the listeners. Raise ConfigError if an explicitly configured address is unusable.

        Args:
            unix_socket: The path of the node's Unix socket, if it has one.
            cluster_id: Returns the cluster's ID, or None before the cluster is formed.
        """
        self.listeners: list[socket] = []
        self.address: str | None = None
        self.description = "disabled (http.listen is empty)"
        self._config = config
        self._broker_address = broker_address(config) if unix_socket is None else f"unix:{unix_socket}"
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
        """Run the web UI's child process whenever it is needed, until cancelled.

        The child starts when a browser connects, and exits when it is idle. With gRPC enabled, it runs permanently.
        After a failure, the next start is delayed by ``RESTART_DELAY_S``.
        """
        has_grpc = bool(self._config.grpc.listen)
        if not self.listeners and not has_grpc:
            return
        while True:
            if not has_grpc:
                await self._wait_for_connection()
            # Nothing is written to this pipe. The child sees it close when the broker exits for any reason.
            read_end, write_end = os.pipe()
            try:
                failure = await self._run_child(read_end)
            # The system is out of memory or processes. The broker continues without a web UI.
            except OSError as error:
                failure = error.strerror
            finally:
                os.close(write_end)
            if failure:
                self._log.warning("web UI process failed", reason=failure)
                await trio.sleep(RESTART_DELAY_S)

    async def _run_child(self, pipe: int) -> str | None:
        """Run one child until it exits. Return the reason if it failed. Raise OSError if it cannot be started.

        ``pipe`` is the read end of the pipe by which the child notices that the broker has exited. The child inherits
        this descriptor, and the broker's own copy is closed.
        """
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
        """Wait until a listener has a pending connection, which the child will accept."""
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
        # The empty ``--listen`` keeps the child from opening its own socket, because it inherits the broker's
        # listeners.
        command = [
            sys.executable,
            "-P",
            "-m",
            "tq",
            "web",
            "--brokers",
            self._broker_address,
            "--parent",
            str(pipe),
            "--listen",
            "",
            "--log-level",
            config.log.level,
            "--log-format",
            config.log.format,
        ]
        for descriptor in self._listener_fds():
            command += ["--inherited", str(descriptor)]
        http = config.http
        for option, setting in (("--host", http.hosts), ("--origin", http.origins), ("--proxy", http.proxies)):
            for item in split_commas(setting):
                command += [option, item]
        for option, text in (("--path-prefix", http.path_prefix), ("--log-url", http.log_url)):
            if text:
                command += [option, text]
        if id := self._cluster_id():
            command += ["--cluster", id.hex()[:CLUSTER_DIGITS]]
        # Without a separate certificate for clients, the broker presents one that the cluster's own CA has signed.
        if self._broker_address.startswith("tqs://") and not config.tls.client_cert_file:
            command += ["--ca-file", config.tls.ca_file]
        if self.listeners and (pair := self._certificate_for("http.listen", config.http.address)):
            command += ["--cert-file", pair[0], "--key-file", pair[1]]
        # Without gRPC, the child exits when it is idle. With gRPC, it must keep running.
        if not config.grpc.listen:
            return [*command, "--idle", str(IDLE_TIMEOUT_S)]
        if pair := self._certificate_for("grpc.listen", config.grpc.listen):
            command += ["--grpc-cert-file", pair[0], "--grpc-key-file", pair[1]]
        return [*command, "--grpc", config.grpc.listen]

    def _certificate_for(self, field: str, address: str) -> tuple[str, str] | None:
        """Return the certificate and key files for a listener, if other machines can reach it and a
        certificate exists.
        """
        cert, key = self._config.tls.client_cert_and_key
        return (cert, key) if cert and addresses.is_exposed(field, address) else None


def _check_grpc(address: str) -> None:
    """Raise ConfigError if gRPC is not installed or its address is unusable."""
    if find_spec("grpc_reflection") is None:
        raise ConfigError(
            "grpc.listen is set, but gRPC is not installed. Leave grpc.listen empty, or run "
            "`pip install grpcio grpcio-health-checking grpcio-reflection`."
        )
    # Open the address only as a test. The child process opens it again.
    for listener in addresses.open_listeners("grpc.listen", address):
        listener.close()


def broker_address(config: Config) -> str:
    """Return the address at which the child reaches this node if there is no Unix socket.

    With TLS, this is the address that clients use, because the certificate is issued for that name.
    """
    if config.accepts_client_tls:
        return f"tqs://{config.connectable_address or config.node.listen}"
    _host, port = parse_address("node.listen", config.node.listen)
    return config.node.listen if is_loopback(config.node.listen) else f"127.0.0.1:{port}"
