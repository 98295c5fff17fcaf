"""The brokers of ``tq dev``: a single one, or a cluster whose nodes can be killed and restarted."""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs
import trio

from tq import limits
from tq.devserver.ports import HOST, PortReservations
from tq.devserver.supervised import PrintLine, SupervisedProcess
from tq.errors import ConfigError

PORT_STRIDE: Final = 10  # The nodes of a cluster use 7379, 7389, 7399 and so on.
READY_TIMEOUT_S: Final = 30.0
ROLE_TIMEOUT_S: Final = 3.0
POLL_S: Final = 0.05
READ_BYTES: Final = 10_000
METRICS_VARIABLE: Final = "TQ_NODE__METRICS_LISTEN"
WEB_VARIABLE: Final = "TQ_HTTP__LISTEN"
DISK_FREE_MIN_VARIABLE: Final = "TQ_LIMITS__DISK_FREE_MIN_BYTES"
DISK_FREE_MIN_BYTES: Final = 32 << 20  # Temporary file systems are often small.
ALL: Final = "all"
LEADER: Final = "leader"


@attrs.frozen
class NodeAddresses:
    """A broker's name and its addresses for clients, metrics, peers (in a cluster) and the web UI."""

    listen: str
    metrics: str
    peer: str = ""
    name: str = "broker"
    web: str = ""


def choose_addresses(
    listen: str | None,
    count: int,
    environ: Mapping[str, str],
    ports: PortReservations,
    metrics: str | None = None,
    http: str | None = None,
) -> list[NodeAddresses]:
    """Return the client, metrics, web UI and peer addresses for each of the ``count`` brokers of ``tq dev``.

    The options ``listen``, ``metrics`` and ``http`` take precedence. The first broker's metrics and web UI addresses
    can also come from environment variables. Every other address uses its default port, or a free port if the default
    is taken. Raises ``ConfigError`` if an option is invalid or no port is free.
    """
    client_addresses = _parse_addresses("--listen", listen, count)
    metrics_addresses = _parse_addresses("--metrics", metrics, count)
    web_addresses = _parse_addresses("--http", http, count)

    def choose_free_address(preferred: int | None) -> str:
        return f"{HOST}:{ports.choose(preferred)}"

    nodes = []
    for index in range(count):
        node_environ = environ if index == 0 else {}  # Only one broker can use an address from the environment.
        if client_addresses:
            client = client_addresses[index]
        else:
            client = choose_free_address(limits.PORT_CLIENT + index * PORT_STRIDE)
        metrics_address = metrics_addresses[index] if metrics_addresses else node_environ.get(METRICS_VARIABLE)
        if not metrics_address:
            metrics_address = choose_free_address(limits.PORT_METRICS + index)
        web_address = web_addresses[index] if web_addresses else node_environ.get(WEB_VARIABLE)
        if web_address is None:  # An empty address is kept, because it disables the web UI.
            web_address = choose_free_address(limits.PORT_HTTP + index)
        if count == 1:
            nodes.append(NodeAddresses(client, metrics_address, web=web_address))
        else:
            # With `--listen`, the brokers do not use the default client ports. They then avoid the default peer ports
            # too.
            peer = choose_free_address(None if client_addresses else limits.PORT_PEER + index * PORT_STRIDE)
            nodes.append(NodeAddresses(client, metrics_address, peer, f"n{index + 1}", web_address))
    return nodes


def _parse_addresses(option: str, addresses: str | None, count: int) -> list[str]:
    """Split an option into one address per node, or return an empty list if it is not set. Raises ``ConfigError``."""
    parsed = [] if addresses is None else [address.strip() for address in addresses.split(",")]
    if parsed and len(parsed) != count:
        raise ConfigError(
            f"{option} needs one address per node: expected {count}, got {len(parsed)}. Separate them with commas."
        )
    return parsed


class DevBrokers:
    """The broker processes. ``make cluster`` uses this class too.

    ``on_exit`` is called if a single broker exits unexpectedly. A cluster keeps running instead, and suggests
    restarting the node with ``start_command``.
    """

    def __init__(
        self,
        nodes: Sequence[NodeAddresses],
        directory: Path,
        environ: Mapping[str, str],
        log_level: str,
        print_line: PrintLine,
        on_exit: Callable[[SupervisedProcess, str], None] | None = None,
        start_command: str = "tq dev --start",
    ) -> None:
        self._start_command = start_command
        self._addresses = {addresses.name: addresses for addresses in nodes}
        self._print_line = print_line
        self._is_cluster = len(nodes) > 1
        self._processes = {
            addresses.name: SupervisedProcess(
                addresses.name,
                broker_command(addresses, directory, log_level, is_cluster=self._is_cluster),
                broker_environ(environ, addresses, is_cluster=self._is_cluster),
                self._on_node_exit if self._is_cluster or on_exit is None else on_exit,
                print_line,
            )
            for addresses in nodes
        }

    def _on_node_exit(self, process: SupervisedProcess, description: str) -> None:
        self._print_line(
            "dev", f"{process.name} {description}. Restart it with `{self._start_command} {process.name}`."
        )

    def spawn(self, nursery: trio.Nursery) -> None:
        for process in self._processes.values():
            process.start_in(nursery)

    async def fetch_roles(self) -> dict[str, str | None]:
        """Return each broker's role, or None if it is not ready."""
        return {name: await _fetch_role(addresses) for name, addresses in self._addresses.items()}

    async def start(self, nursery: trio.Nursery, shutdown_requested: trio.Event) -> bool:
        """Start all brokers, and return whether they became ready."""
        self.spawn(nursery)
        with trio.move_on_after(READY_TIMEOUT_S):
            while not shutdown_requested.is_set():
                if None not in (await self.fetch_roles()).values():
                    return True
                if not any(process.alive for process in self._processes.values()):
                    return False
                await trio.sleep(POLL_S)
            return False
        not_ready = [name for name, role in (await self.fetch_roles()).items() if role is None]
        self._print_line("dev", f"{' and '.join(not_ready)} did not become ready within {READY_TIMEOUT_S:g} s")
        return False

    async def handle_command(self, nursery: trio.Nursery, line: str) -> str:
        """Run a command such as ``kill leader`` or ``start n2``, and return a report. Raises ``ConfigError``."""
        action, _, name = line.partition(" ")
        if action == "kill":
            process = await self.find_running(name)
            process.kill_session()
            await process.exited.wait()
            self._on_node_exit(process, "was killed")
            return f"{process.name} was killed with SIGKILL"
        stopped = [
            process
            for process in (self._processes.values() if name == ALL else [self.get_process(name)])
            if not process.alive
        ]
        if not stopped:
            raise ConfigError("all nodes are already running" if name == ALL else f"{name} is already running")
        for process in stopped:
            process.start_in(nursery)
        names = " and ".join(process.name for process in stopped)
        with trio.move_on_after(READY_TIMEOUT_S):
            while None in [await _fetch_role(self._addresses[process.name]) for process in stopped]:
                await trio.sleep(POLL_S)
            return f"{names} started"
        return (
            f"{names} started, but did not become ready within {READY_TIMEOUT_S:g} s. "
            "Check that a majority of the nodes are running, and look for errors in their output."
        )

    async def find_running(self, name: str) -> SupervisedProcess:
        """Return a node by its name or as ``leader``. Raises ``ConfigError`` unless it is running."""
        process = self.get_process(await self.find_leader() if name == LEADER else name)
        if not process.alive:
            raise ConfigError(f"{process.name} is not running. Start it with `{self._start_command} {process.name}`.")
        return process

    def get_process(self, name: str) -> SupervisedProcess:
        if name not in self._processes:
            raise ConfigError(f"unknown node {name!r}. The nodes are {', '.join(self._processes)}.")
        return self._processes[name]

    async def find_leader(self) -> str:
        for name, addresses in self._addresses.items():
            if await _fetch_role(addresses) == LEADER:
                return name
        raise ConfigError("the cluster currently has no leader. Specify a node by name, or try again in a moment.")

    async def stop(self) -> None:
        async with trio.open_nursery() as nursery:
            for process in self._processes.values():
                nursery.start_soon(process.shut_down)

    def kill(self) -> None:
        for process in self._processes.values():
            process.kill_session()


def broker_command(addresses: NodeAddresses, directory: Path, log_level: str, *, is_cluster: bool = False) -> list[str]:
    """Return a broker's arguments. Cluster nodes need a configuration file, because the node list has no flag."""
    if is_cluster:
        return ["broker", "--config", str(directory / f"{addresses.name}.toml"), "--log-level", log_level]
    return ["broker", "--listen", addresses.listen, "--data-dir", str(directory), "--log-level", log_level]


def broker_environ(environ: Mapping[str, str], addresses: NodeAddresses, *, is_cluster: bool = False) -> dict[str, str]:
    """Return a broker's environment, which carries the settings that have no command-line flag.

    In a cluster, the user's node and cluster settings are dropped, because each node gets those from its own
    configuration file. A single broker always creates its own cluster.
    """
    dropped = ("TQ_NODE__", "TQ_CLUSTER__") if is_cluster else ("TQ_CLUSTER__JOIN", "TQ_CLUSTER__BOOTSTRAP")
    inherited = {name: value for name, value in environ.items() if not name.startswith(dropped)}
    return {
        DISK_FREE_MIN_VARIABLE: str(DISK_FREE_MIN_BYTES),
        **inherited,
        METRICS_VARIABLE: addresses.metrics,
        WEB_VARIABLE: addresses.web,
        "PYTHONUNBUFFERED": "1",
    }


async def _fetch_role(addresses: NodeAddresses) -> str | None:
    """Return the broker's role from its health endpoint, or None if it is not ready."""
    host, _colon, port = addresses.metrics.rpartition(":")
    response = b""
    try:
        with trio.fail_after(ROLE_TIMEOUT_S):  # A frozen broker accepts connections, but never responds.
            async with await trio.open_tcp_stream(host.strip("[]"), int(port)) as stream:
                await stream.send_all(b"GET /health/ready HTTP/1.1\r\nHost: dev\r\nConnection: close\r\n\r\n")
                while data := await stream.receive_some(READ_BYTES):
                    response += data
    except OSError, trio.BrokenResourceError, trio.TooSlowError:
        return None
    head, _, body = response.partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200"):
        return None
    return str(json.loads(body)["role"])
