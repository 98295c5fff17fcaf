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
from tq.cli.commands.certs import CA_VALID_DAYS, NAME_CHARS_MAX, NODE_VALID_DAYS
from tq.cli.provisioning import first_node, node_files
from tq.config import ClusterSection, LoadedConfig, PeerEntry, is_strictly_local, load, parse_address
from tq.errors import ConfigError
from tq.system import Random

if TYPE_CHECKING:
    from tq.cli.provisioning.certificate_authority import KeyPair

CONFIG_FILE: Final = "broker.toml"
DATA_DIR: Final = "/var/lib/tq"
ADMIN_KEY_FILE: Final = "admin.key"
CA_CERT_FILE: Final = "ca.pem"
CA_KEY_FILE: Final = "ca.key"
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1")
PUBLIC_MODE: Final = 0o644


@attrs.frozen
class Machine:
    """A node on a machine of its own; several on one, with other ports. port: None: the usual ones.
    alone: what it was before, if it has data already."""

    host: str
    port: int | None = None
    existing_config: LoadedConfig | None = None

    @property
    def name(self) -> str:
        """Of its folder, and of the node, if it is new."""
        return self.host if self.port is None else f"{self.host}-{self.port}"

    @property
    def id(self) -> str:
        return self.name if self.existing_config is None else self.existing_config.config.node.id

    @property
    def ports(self) -> tuple[int, int, int]:
        """For clients, for the other nodes, for metrics."""
        if self.existing_config is not None:
            return first_node.get_ports(self.existing_config, self.port)
        if self.port is None:
            return limits.PORT_CLIENT, limits.PORT_PEER, limits.PORT_METRICS
        return self.port, self.port + 1, self.port + 2

    def format_address(self, port: int) -> str:
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    @property
    def peer_entry(self) -> PeerEntry:
        """As the others know it."""
        client, peer, _metrics = self.ports
        return PeerEntry(self.id, self.format_address(peer), self.format_address(client))

    @property
    def is_loopback(self) -> bool:
        """Nobody else can come, as for a trial."""
        return is_strictly_local(self.format_address(1))


@attrs.frozen
class SharedConfig:
    """What all nodes of a cluster have alike. ``peers``: those that are there. ``settings``: more of the file."""

    name: str
    ca: KeyPair
    secret: bytes
    admin_key: bytes
    peers: tuple[PeerEntry, ...] = ()
    extra_settings: str = ""


def create_shared_config(
    name: str, signing: Any, random: Random, now_s: float, first: LoadedConfig | None = None
) -> SharedConfig:
    """Of a cluster that begins. signing: the module of that name, for it may be missing.
    first: the node that it begins with, if there is one. Raises OSError."""
    secret = random.bytes(node_files.SECRET_BYTES).hex()
    admin = b"" if first is None else first_node.read_admin_key(first.config)
    settings = "" if first is None else first_node.render_kept_sections(first, shared_only=True)
    return SharedConfig(
        name, signing.new_signer(name, now_s, CA_VALID_DAYS), f"{secret}\n".encode(),
        admin or f"{api_keys.new(random).text}\n".encode(), extra_settings=settings,
    )  # fmt: skip


def read_shared_config(folder: Path, signing: Any) -> SharedConfig:
    """Of the cluster whose folders are there: each stands for a node. Raises ConfigError, OSError."""
    found = [load(file, {}).config for file in sorted(folder.glob(f"*/{CONFIG_FILE}"))]
    if not found:
        raise ConfigError(
            f"{folder} contains no node directories. Pass the directory that `tq config init --host` created"
        )
    peers = tuple(peer for config in found for peer in config.cluster.peers if peer.id == config.node.id)
    signer = signing.Pair((folder / CA_CERT_FILE).read_bytes(), (folder / CA_KEY_FILE).read_bytes(), 0)
    cluster = found[0].cluster
    secret, admin = (Path(file).read_bytes() for file in (cluster.secret_file, found[0].auth.admin_key_file))
    return SharedConfig(cluster.name, signer, secret, admin, peers)


def write_ca(folder: Path, signer: KeyPair) -> None:
    """Raises OSError."""
    _create_file(folder / CA_KEY_FILE, signer.key)
    _create_file(folder / CA_CERT_FILE, signer.certificate, PUBLIC_MODE)


def write_node_dirs(
    folder: Path,
    machines: Sequence[Machine],
    shared: SharedConfig,
    signing: Any,
    now_s: float,
    later: Sequence[str] = (),
) -> list[Path]:
    """A folder for each machine. Returns the configurations.

    Each certificate is good for all hosts, so that one folder serves where machines are given their files alike. later:
    hosts that may come, for which they are good, too.

    Raises:
        ConfigError: they cannot be a cluster with those that are there; nothing was written.
        OSError
    """
    peers = (*shared.peers, *(machine.peer_entry for machine in machines))
    try:
        ClusterSection(peers=peers)
    except ValueError as error:
        raise ConfigError(f"{error}. Nothing was written") from error
    hosts = [parse_address("client", peer.client)[0] for peer in peers]
    names = list(dict.fromkeys([*hosts, *later, *LOOPBACK_HOSTS]))
    signer = shared.ca
    is_new = not shared.peers and all(machine.existing_config is None for machine in machines)
    configurations = []
    for machine in machines:
        pair = signing.issue(
            signer.certificate, signer.key, machine.name[:NAME_CHARS_MAX], names, now_s, NODE_VALID_DAYS
        )
        own = folder / machine.name
        own.mkdir()
        settings = "" if machine.existing_config else shared.extra_settings
        _create_file(
            own / CONFIG_FILE,
            (render_config(machine, peers, shared.name, is_new=is_new) + settings).encode(),
            PUBLIC_MODE,
        )
        _create_file(own / CA_CERT_FILE, signer.certificate, PUBLIC_MODE)
        _create_file(own / "node.pem", pair.certificate, PUBLIC_MODE)
        _create_file(own / "node.key", pair.key)
        _create_file(own / node_files.SECRET_FILE, shared.secret)
        _create_file(own / ADMIN_KEY_FILE, shared.admin_key)
        configurations.append(own / CONFIG_FILE)
    return configurations


def render_config(machine: Machine, nodes: Sequence[PeerEntry], name: str, *, is_new: bool) -> str:
    """Return the node's configuration file. Only the nodes of a new cluster (``is_new``) may bootstrap."""
    peers = "".join(f'    {{id = "{one.id}", peer = "{one.peer}", client = "{one.client}"}},\n' for one in nodes)
    client, peer, metrics = machine.ports
    listen = machine.format_address if machine.is_loopback else "0.0.0.0:{}".format
    page = "" if machine.port is None else f'\n[http]\nlisten = "127.0.0.1:{machine.port + 3}"  # Serves the web UI.\n'
    data = "data" if machine.is_loopback else DATA_DIR
    clients = (
        "clients = true  # Requires TLS even though the node listens only on this machine.\n"
        if machine.is_loopback
        else ""
    )
    required = "required = true\n" if machine.is_loopback else ""
    if machine.existing_config is not None:
        data, page = (
            machine.existing_config.config.node.data_dir,
            first_node.render_kept_sections(machine.existing_config),
        )
        clients, required = first_node.TRANSITION_SETTINGS
    return f"""\
# Configuration for the broker on {machine.name}.
# To list all settings with their values and descriptions, run `tq config show --config {CONFIG_FILE} -v`.

[node]
id = {_quote(machine.id)}
data_dir = {_quote(data)}
listen = "{listen(client)}"  # Clients and workers connect here.
peer_listen = "{listen(peer)}"  # The other nodes connect here.
metrics_listen = "{listen(metrics)}"  # Serves /metrics, /health/live and /health/ready.

[cluster]
name = {_quote(name)}
secret_file = "{node_files.SECRET_FILE}"
peers = [  # Use the same list on every node.
{peers}]
# Whether empty nodes may create a new cluster. It should be "false" on every node once the cluster exists.
bootstrap = "{str(is_new).lower()}"

[tls]
ca_file = "{CA_CERT_FILE}"
cert_file = "node.pem"
key_file = "node.key"
{clients}
[auth]
admin_key_file = "{ADMIN_KEY_FILE}"
{required}{page}"""


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _create_file(file: Path, content: bytes, mode: int = 0o600) -> None:
    """Never over another."""
    with os.fdopen(os.open(file, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode), "wb") as opened:
        opened.write(content)
