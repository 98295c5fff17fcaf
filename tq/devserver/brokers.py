"""The brokers of ``tq dev``: one, or a cluster whose nodes can be killed and started again while it runs."""

from __future__ import annotations

import errno
import json
import socket
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, Self

import attrs
import trio

from tq import limits
from tq.devserver.subprocesses import PrintLine, Subprocess
from tq.errors import ConfigError

HOST: Final = "127.0.0.1"
RESERVATION_HOST: Final = "127.3.7.9"
PORT_STRIDE: Final = 10  # of the nodes of a cluster: 7379, 7389, 7399
READY_TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.05
READ_BYTES: Final = 10_000
METRICS_VARIABLE: Final = "TQ_NODE__METRICS_LISTEN"
WEB_VARIABLE: Final = "TQ_HTTP__LISTEN"
DISK_FREE_MIN_VARIABLE: Final = "TQ_LIMITS__DISK_FREE_MIN_BYTES"
DISK_FREE_MIN_BYTES: Final = 32 << 20  # temporary folders are often small
ALL: Final = "all"
LEADER: Final = "leader"


@attrs.frozen
class NodeAddresses:
    """Addresses of a broker: for clients, for metrics and health, for the other
    nodes if there are any, and of its page."""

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
    pages: str | None = None,
) -> list[NodeAddresses]:
    """What was asked for, by options or for the first one by the environment; else the usual ports, or free ones if
    these are taken. Raises ConfigError."""
    clients = _parse_addresses("--listen", listen, count)
    numbers = _parse_addresses("--metrics", metrics, count)
    web = _parse_addresses("--http", pages, count)

    def free(wished: int) -> str:
        return f"{HOST}:{ports.choose(wished)}"

    found = []
    for at in range(count):
        client = clients[at] if clients else free(limits.PORT_CLIENT + at * PORT_STRIDE)
        number = numbers[at] if numbers else (environ.get(METRICS_VARIABLE) if at == 0 else None)
        number = number or free(limits.PORT_METRICS + at)
        page = web[at] if web else environ.get(WEB_VARIABLE) if at == 0 else None
        page = free(limits.PORT_HTTP + at) if page is None else page
        if count == 1:
            found.append(NodeAddresses(client, number, web=page))
        else:
            peer = free(0 if clients else limits.PORT_PEER + at * PORT_STRIDE)
            found.append(NodeAddresses(client, number, peer, f"n{at + 1}", page))
    return found


def _parse_addresses(option: str, addresses: str | None, count: int) -> list[str]:
    """One for each node; none: nobody asked. Raises ConfigError."""
    found = [] if addresses is None else [address.strip() for address in addresses.split(",")]
    if found and len(found) != count:
        raise ConfigError(
            f"{option} needs one address per node: expected {count}, got {len(found)}. Separate them with commas."
        )
    return found


class PortReservations:
    """Of 127.0.0.1, that nobody listens on and no other ``tq dev`` has chosen.
    Leave its ``with`` block to give them back.

    It takes a broker a second to listen, and another ``tq dev`` that looks meanwhile would choose the same. So each
    chosen port is held at an address of this machine that nothing else uses.
    """

    def __init__(self) -> None:
        self._sockets: list[socket.socket] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        for held in self._sockets:
            held.close()

    def choose(self, wished: int = 0) -> int:
        """The wished one, or any. Raises ConfigError."""
        for port in (wished, *[0] * 10):
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((HOST, port))
                except OSError:
                    continue
                found: int = probe.getsockname()[1]
                if self._reserve(found):
                    return found
        raise ConfigError(f"cannot find a free port on {HOST}. Choose an address with `--listen HOST:PORT`.")

    def _reserve(self, port: int) -> bool:
        holder = socket.socket()
        self._sockets.append(holder)
        try:
            holder.bind((RESERVATION_HOST, port))
        except OSError as error:
            return error.errno == errno.EADDRNOTAVAIL  # macOS has no such address until somebody adds it
        return True


class DevBrokers:
    """on_end: when the only one ended by itself. Of several the others go on."""

    def __init__(
        self,
        places: Sequence[NodeAddresses],
        folder: Path,
        environ: Mapping[str, str],
        log_level: str,
        say: PrintLine,
        on_end: Callable[[Subprocess, str], None],
    ) -> None:
        self._addresses = {place.name: place for place in places}
        self._print_line = say
        self._is_cluster = len(places) > 1
        self._processes = {
            place.name: Subprocess(
                place.name,
                broker_command(place, folder, log_level, is_cluster=self._is_cluster),
                broker_environ(environ, place, is_cluster=self._is_cluster),
                self._on_node_exit if self._is_cluster else on_end,
                say,
            )
            for place in places
        }

    def _on_node_exit(self, child: Subprocess, how: str) -> None:
        self._print_line("dev", f"{child.name} {how}. Restart it with `tq dev --start {child.name}`.")

    async def start(self, nursery: trio.Nursery, ended: trio.Event) -> bool:
        """All of them. False: it does not come to that they serve."""
        for child in self._processes.values():
            await child.start(nursery)
        with trio.move_on_after(READY_TIMEOUT_S):
            while not ended.is_set():
                roles = [await _fetch_role(place) for place in self._addresses.values()]
                if None not in roles:
                    return True
                if not any(child.is_alive for child in self._processes.values()):
                    return False
                await trio.sleep(POLL_S)
            return False
        late = [name for name, place in self._addresses.items() if await _fetch_role(place) is None]
        self._print_line("dev", f"{' and '.join(late)} did not become ready within {READY_TIMEOUT_S:g} s")
        return False

    async def handle_command(self, nursery: trio.Nursery, line: str) -> str:
        """``kill leader``, ``start n2``, ``start all``. Raises ConfigError."""
        verb, _, name = line.partition(" ")
        if verb == "kill":
            child = self._get_process(await self._find_leader() if name == LEADER else name)
            if not child.is_alive:
                raise ConfigError(f"{child.name} is not running. Start it with `tq dev --start {child.name}`.")
            child.kill()
            await child.wait()
            self._print_line("dev", f"{child.name} was killed. Restart it with `tq dev --start {child.name}`.")
            return f"{child.name} was killed with SIGKILL"
        missing = [
            child
            for child in (self._processes.values() if name == ALL else [self._get_process(name)])
            if not child.is_alive
        ]
        if not missing:
            raise ConfigError("all nodes are already running" if name == ALL else f"{name} is already running")
        for child in missing:
            await child.start(nursery)
        names = " and ".join(child.name for child in missing)
        with trio.move_on_after(READY_TIMEOUT_S):
            while None in [await _fetch_role(self._addresses[child.name]) for child in missing]:
                await trio.sleep(POLL_S)
            return f"{names} started"
        return (
            f"{names} started, but did not become ready within {READY_TIMEOUT_S:g} s. "
            "Check that a majority of the nodes are running, and see the output of `tq dev` for errors."
        )

    def _get_process(self, name: str) -> Subprocess:
        if name not in self._processes:
            raise ConfigError(f"unknown node {name!r}. The nodes are {', '.join(self._processes)}.")
        return self._processes[name]

    async def _find_leader(self) -> str:
        for name, place in self._addresses.items():
            if await _fetch_role(place) == LEADER:
                return name
        raise ConfigError("the cluster currently has no leader. Specify a node by name, or try again in a moment.")

    async def stop(self) -> None:
        async with trio.open_nursery() as nursery:
            for child in self._processes.values():
                nursery.start_soon(child.stop)

    def kill(self) -> None:
        for child in self._processes.values():
            child.kill()


def broker_command(place: NodeAddresses, folder: Path, log_level: str, *, is_cluster: bool = False) -> list[str]:
    """is_cluster: there is a configuration for each node, because the list of nodes is no option."""
    if is_cluster:
        return ["broker", "--config", str(folder / f"{place.name}.toml"), "--log-level", log_level]
    return ["broker", "--listen", place.listen, "--data-dir", str(folder), "--log-level", log_level]


def broker_environ(environ: Mapping[str, str], place: NodeAddresses, *, is_cluster: bool = False) -> dict[str, str]:
    """What there is no flag for; what the environment says already goes before, but
    not for what differs from node to node."""
    kept = {
        name: value
        for name, value in environ.items()
        if not (is_cluster and name.startswith(("TQ_NODE__", "TQ_CLUSTER__")))
    }
    return {
        DISK_FREE_MIN_VARIABLE: str(DISK_FREE_MIN_BYTES),
        **kept,
        METRICS_VARIABLE: place.metrics,
        WEB_VARIABLE: place.web,
        "PYTHONUNBUFFERED": "1",
    }


async def _fetch_role(place: NodeAddresses) -> str | None:
    """``leader`` or ``follower``; None while it does not serve."""
    host, _colon, port = place.metrics.rpartition(":")
    answer = b""
    try:
        stream = await trio.open_tcp_stream(host.strip("[]"), int(port))
        async with stream:
            await stream.send_all(b"GET /health/ready HTTP/1.1\r\nHost: dev\r\nConnection: close\r\n\r\n")
            while data := await stream.receive_some(READ_BYTES):
                answer += data
    except (OSError, trio.BrokenResourceError):
        return None
    head, _, body = answer.partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200"):
        return None
    return str(json.loads(body)["role"])
