"""What the nodes of a cluster need on machines of their own: for each a folder to be copied there."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import attrs

from tq import limits
from tq.auth import api_keys
from tq.cli.commands.certs import NAME_CHARS_MAX, NODE_DAYS, SIGNER_DAYS
from tq.cli.provisioning import first_node, node_files
from tq.config import ClusterSection, Loaded, PeerEntry, is_here, load, parse_address
from tq.errors import ConfigError
from tq.system import Random

if TYPE_CHECKING:
    from tq.cli.provisioning.certificate_authority import Pair

CONFIG: Final = "broker.toml"
DATA: Final = "/var/lib/tq"
ADMIN_KEY: Final = "admin.key"
SIGNER: Final = "ca.pem"
SIGNER_KEY: Final = "ca.key"
LOCAL: Final = ("localhost", "127.0.0.1")
PUBLIC: Final = 0o644


@attrs.frozen
class Machine:
    """A node on a machine of its own; several on one, with other ports. port: None: the usual ones.
    alone: what it was before, if it has data already."""

    host: str
    port: int | None = None
    alone: Loaded | None = None

    @property
    def name(self) -> str:
        """Of its folder, and of the node, if it is new."""
        return self.host if self.port is None else f"{self.host}-{self.port}"

    @property
    def id(self) -> str:
        return self.name if self.alone is None else self.alone.config.node.id

    @property
    def ports(self) -> tuple[int, int, int]:
        """For clients, for the other nodes, for metrics."""
        if self.alone is not None:
            return first_node.ports(self.alone, self.port)
        if self.port is None:
            return limits.PORT_CLIENT, limits.PORT_PEER, limits.PORT_METRICS
        return self.port, self.port + 1, self.port + 2

    def at(self, port: int) -> str:
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    @property
    def entry(self) -> PeerEntry:
        """As the others know it."""
        client, peer, _metrics = self.ports
        return PeerEntry(self.id, self.at(peer), self.at(client))

    @property
    def is_here(self) -> bool:
        """Nobody else can come, as for a trial."""
        return is_here(self.at(1))


@attrs.frozen
class Shared:
    """What all nodes of a cluster have alike. ``peers``: those that are there. ``settings``: more of the file."""

    name: str
    signer: Pair
    secret: bytes
    admin: bytes
    peers: tuple[PeerEntry, ...] = ()
    settings: str = ""


def new(name: str, signing: Any, random: Random, now_s: float, first: Loaded | None = None) -> Shared:
    """Of a cluster that begins. signing: the module of that name, for it may be missing.
    first: the node that it begins with, if there is one. Raises OSError."""
    secret = random.bytes(node_files.SECRET_BYTES).hex()
    admin = b"" if first is None else first_node.admin_key(first.config)
    settings = "" if first is None else first_node.kept(first, for_all=True)
    return Shared(
        name, signing.new_signer(name, now_s, SIGNER_DAYS), f"{secret}\n".encode(),
        admin or f"{api_keys.new(random).text}\n".encode(), settings=settings,
    )  # fmt: skip


def read(folder: Path, signing: Any) -> Shared:
    """Of the cluster whose folders are there: each stands for a node. Raises ConfigError, OSError."""
    found = [load(file, {}).config for file in sorted(folder.glob(f"*/{CONFIG}"))]
    if not found:
        raise ConfigError(
            f"{folder} contains no node directories. Pass the directory that `tq config init --host` created"
        )
    peers = tuple(peer for config in found for peer in config.cluster.peers if peer.id == config.node.id)
    signer = signing.Pair((folder / SIGNER).read_bytes(), (folder / SIGNER_KEY).read_bytes(), 0)
    cluster = found[0].cluster
    secret, admin = (Path(file).read_bytes() for file in (cluster.secret_file, found[0].auth.admin_key_file))
    return Shared(cluster.name, signer, secret, admin, peers)


def write_signer(folder: Path, signer: Pair) -> None:
    """Raises OSError."""
    _write(folder / SIGNER_KEY, signer.key)
    _write(folder / SIGNER, signer.certificate, PUBLIC)


def write(
    folder: Path, machines: Sequence[Machine], shared: Shared, signing: Any, now_s: float, later: Sequence[str] = ()
) -> list[Path]:
    """A folder for each machine. Returns the configurations.

    Each certificate is good for all hosts, so that one folder serves where machines are given their files alike. later:
    hosts that may come, for which they are good, too.

    Raises:
        ConfigError: they cannot be a cluster with those that are there; nothing was written.
        OSError
    """
    peers = (*shared.peers, *(machine.entry for machine in machines))
    try:
        ClusterSection(peers=peers)
    except ValueError as error:
        raise ConfigError(f"{error}. Nothing was written") from error
    hosts = [parse_address("client", peer.client)[0] for peer in peers]
    names = list(dict.fromkeys([*hosts, *later, *LOCAL]))
    signer = shared.signer
    is_new = not shared.peers and all(machine.alone is None for machine in machines)
    configurations = []
    for machine in machines:
        pair = signing.issue(signer.certificate, signer.key, machine.name[:NAME_CHARS_MAX], names, now_s, NODE_DAYS)
        own = folder / machine.name
        own.mkdir()
        settings = "" if machine.alone else shared.settings
        _write(own / CONFIG, (text(machine, peers, shared.name, is_new=is_new) + settings).encode(), PUBLIC)
        _write(own / SIGNER, signer.certificate, PUBLIC)
        _write(own / "node.pem", pair.certificate, PUBLIC)
        _write(own / "node.key", pair.key)
        _write(own / node_files.SECRET, shared.secret)
        _write(own / ADMIN_KEY, shared.admin)
        configurations.append(own / CONFIG)
    return configurations


def text(machine: Machine, nodes: Sequence[PeerEntry], name: str, *, is_new: bool) -> str:
    """Return the node's configuration file. Only the nodes of a new cluster (``is_new``) may bootstrap."""
    peers = "".join(f'    {{id = "{one.id}", peer = "{one.peer}", client = "{one.client}"}},\n' for one in nodes)
    client, peer, metrics = machine.ports
    listen = machine.at if machine.is_here else "0.0.0.0:{}".format
    page = "" if machine.port is None else f'\n[http]\nlisten = "127.0.0.1:{machine.port + 3}"  # Serves the web UI.\n'
    data = "data" if machine.is_here else DATA
    clients = (
        "clients = true  # Requires TLS even though the node listens only on this machine.\n" if machine.is_here else ""
    )
    required = "required = true\n" if machine.is_here else ""
    if machine.alone is not None:
        data, page = machine.alone.config.node.data_dir, first_node.kept(machine.alone)
        clients, required = first_node.DOORS
    return f"""\
# Configuration for the broker on {machine.name}.
# To list all settings with their values and descriptions, run `tq config show --config {CONFIG} -v`.

[node]
id = {_quoted(machine.id)}
data_dir = {_quoted(data)}
listen = "{listen(client)}"  # Clients and workers connect here.
peer_listen = "{listen(peer)}"  # The other nodes connect here.
metrics_listen = "{listen(metrics)}"  # Serves /metrics, /health/live and /health/ready.

[cluster]
name = {_quoted(name)}
secret_file = "{node_files.SECRET}"
peers = [  # Use the same list on every node.
{peers}]
# Whether empty nodes may create a new cluster. It should be "false" on every node once the cluster exists.
bootstrap = "{str(is_new).lower()}"

[tls]
ca_file = "{SIGNER}"
cert_file = "node.pem"
key_file = "node.key"
{clients}
[auth]
admin_key_file = "{ADMIN_KEY}"
{required}{page}"""


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _write(file: Path, content: bytes, mode: int = 0o600) -> None:
    """Never over another."""
    with os.fdopen(os.open(file, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode), "wb") as opened:
        opened.write(content)
