"""Runs a local cluster with the supervisor of ``tq dev``, and adds the faults that ``faults.py`` requests."""

import errno
import os
import signal
import socket
from contextlib import nullcontext
from functools import partial
from itertools import permutations

import trio

from cluster import spec
from cluster.spec import ClusterSpec
from cluster.tcp_proxy import TcpProxy
from tq import Client
from tq.devserver import control_socket
from tq.devserver.brokers import LEADER, WEB_VARIABLE, DevBrokers, NodeAddresses
from tq.devserver.environment import without_identity
from tq.errors import ConfigError, TqError

POLL_S = 0.1
NOTICE_S = 30.0  # How often to report that the nodes are still not ready.
STATUS_TIMEOUT_S = 5.0
START_COMMAND = "python -m cluster.faults start"


def send_command(cluster: ClusterSpec, line: str) -> str:
    """Send a command such as ``kill leader`` to the cluster's supervisor, and return its report. Raises ConfigError."""
    absence = "the cluster is not running, or is still starting. Start it with `make cluster`"
    return control_socket.send_command([_name_socket(cluster)], line, if_absent=absence)


def log_status(text: str) -> None:
    _print_line("cluster", text)


def supervise(cluster: ClusterSpec, *, has_proxy: bool) -> None:
    """Run the nodes until a signal arrives. Raises ConfigError if they cannot start."""
    _check_ports(cluster)
    with TcpProxy() if has_proxy else nullcontext() as proxy:
        pairs = permutations(cluster.nodes, 2)
        spec.write(cluster, proxy and {(a.id, b.id): proxy.add(a.id, b.id, b.peer_listen) for a, b in pairs})
        supervisor = _Supervisor(cluster, proxy)
        trio.run(supervisor.run)
    if supervisor.start_error is not None:
        raise ConfigError(supervisor.start_error)


class _Supervisor:
    def __init__(self, cluster: ClusterSpec, proxy: TcpProxy | None) -> None:
        self._cluster, self._proxy = cluster, proxy
        self._partitioned: set[str] = set()
        self.start_error: str | None = None
        web = os.environ.get(WEB_VARIABLE, cluster.settings.get("http", {}).get("listen", "auto"))
        nodes = [NodeAddresses(each.listen, each.metrics_listen, name=each.id, web=web) for each in cluster.nodes]
        environ = without_identity(os.environ)
        self._brokers = DevBrokers(nodes, cluster.folder, environ, "info", _print_line, start_command=START_COMMAND)

    async def run(self) -> None:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            async with trio.open_nursery() as processes:
                self._brokers.spawn(processes)
                async with trio.open_nursery() as running:
                    running.start_soon(self._serve, processes, running.cancel_scope)
                    await anext(signals)
                    running.cancel_scope.cancel()
                    log_status("stopping")
                await self._brokers.stop()

    async def _serve(self, processes: trio.Nursery, running: trio.CancelScope) -> None:
        """Wait for the nodes and serve commands, or cancel ``running`` if a node exits first."""
        noticed_at = trio.current_time()
        while None in (await self._brokers.fetch_roles()).values():
            if exited := [node.id for node in self._cluster.nodes if not self._brokers.get_process(node.id).alive]:
                self.start_error = f"{exited[0]} exited during startup. See the log above"
                running.cancel()
            if trio.current_time() - noticed_at > NOTICE_S:
                noticed_at = trio.current_time()
                log_status("still waiting for the nodes, which are running")
            await trio.sleep(POLL_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                control_socket.serve, _name_socket(self._cluster), partial(self._handle, processes), log_status
            )
            for line in [*(await self._describe()).splitlines(), "press Ctrl-C to stop all nodes"]:
                log_status(line)
            await trio.sleep_forever()

    async def _handle(self, processes: trio.Nursery, line: str) -> str:
        action, _, name = line.partition(" ")
        if action == "ping":
            return "ready"
        if action == "status":
            return await self._describe()
        if line == "start all" and all(self._brokers.get_process(node.id).alive for node in self._cluster.nodes):
            return "all nodes are already running"
        if action in ("kill", "start"):
            return await self._brokers.handle_command(processes, line)
        if action in ("cut", "heal"):
            name = self._brokers.get_process(await self._brokers.find_leader() if name == LEADER else name).name
            await trio.to_thread.run_sync(partial(self._set_partitioned, name, is_cut=action == "cut"))
            return f"{name} was partitioned from the other nodes" if action == "cut" else f"{name} was reconnected"
        process = await self._brokers.find_running(name)
        if action == "stop":
            await process.shut_down()
            return f"{process.name} stopped"
        (process.pause if action == "pause" else process.resume)()
        return f"{process.name} was {'paused' if action == 'pause' else 'resumed'}"

    def _set_partitioned(self, name: str, *, is_cut: bool) -> None:
        if self._proxy is None:
            raise ConfigError(
                "cannot partition nodes that are connected directly. Start the cluster with `make cluster LINKS=1`"
            )
        self._partitioned = self._partitioned | {name} if is_cut else self._partitioned - {name}
        self._proxy.heal_all()
        for node in self._partitioned:
            self._proxy.isolate(node)

    async def _describe(self) -> str:
        roles, addresses = await self._brokers.fetch_roles(), self._cluster.addresses
        leader = next((f"{name} is the leader" for name, role in roles.items() if role == LEADER), "no node is ready")
        page = await trio.to_thread.run_sync(_find_web_url, addresses, abandon_on_cancel=True)
        return f"{leader}. Connect clients and workers with --brokers {addresses}" + (page and f"\nweb UI at {page}")


def _find_web_url(brokers: str) -> str:
    """Return the web UI's URL on one node, or an empty string if no reachable node has one."""
    try:
        with Client(brokers, timeout=STATUS_TIMEOUT_S) as client:
            nodes = client.cluster_status()["nodes"]
    except TqError:
        return ""
    return next((str(node["page"]) for node in nodes if node.get("page")), "")


def _check_ports(cluster: ClusterSpec) -> None:
    """Raise ConfigError if another program has a node's ports. Its health would be mistaken for the node's."""
    for node in cluster.nodes:
        for address in (node.listen, node.peer_listen, node.metrics_listen):
            host, _, port = address.rpartition(":")
            try:
                socket.create_server((host, int(port))).close()
            except (OSError, ValueError) as error:  # The broker reports all other errors when it starts.
                if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
                    raise ConfigError(
                        f"cannot start {node.id}: {address} is already in use. Stop `tq dev`, or whichever program "
                        "listens there, and try again"
                    ) from None


def _name_socket(cluster: ClusterSpec) -> str:
    return f"cluster-{cluster.nodes[0].listen.rpartition(':')[2]}"


def _print_line(source: str, text: str) -> None:
    print(f"{'cluster' if source == 'dev' else source} | {text}", flush=True)
