"""The per-machine directories that ``tq config init --host`` writes: configuration, certificates and secrets."""

from __future__ import annotations  # noqa: TID253 - A field's type must stay unloaded.

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from tq import limits
from tq.auth import api_keys
from tq.cli.commands.certs import CA_VALID_DAYS, NAME_CHARS_MAX, NODE_VALID_DAYS
from tq.cli.provisioning import node_files
from tq.config import ClusterSection, LoadedConfig, PeerEntry, is_strictly_local, load, parse_address
from tq.errors import ConfigError
from tq.system import Random
lazy from tq.cli.provisioning.certificate_authority import KeyPair

CONFIG_FILE: Final = "broker.toml"
DATA_DIR: Final = "/var/lib/tq"
ADMIN_KEY_FILE: Final = "admin.key"
FIRST_INSTALL_FILE: Final = "first-install"
"""Lets ``deploy/install.sh`` create a cluster from a node's directory. That script deletes it. Brokers ignore it."""
CA_CERT_FILE: Final = "ca.pem"
CA_KEY_FILE: Final = "ca.key"
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1")
PUBLIC_MODE: Final = 0o644


@attrs.frozen
class Machine:
    """A node to configure.

    Attributes:
        port: The client port, or None for the default ports. Several nodes can share a host by using different ports.
        existing_config: The node's previous configuration, if it is a single node that keeps its data.
        existing_hash: The SHA-256 hash of that configuration's file, which permits ``deploy/install.sh`` to replace it.
    """

    host: str
    port: int | None = None
    existing_config: LoadedConfig | None = None
    existing_hash: str = ""

    @property
    def name(self) -> str:
        """The name of the node's directory, which is also the ID of a new node."""
        return self.host if self.port is None else f"{self.host}-{self.port}"

    @property
    def id(self) -> str:
        """The node ID. An existing node keeps its configured ID, and a new node is named after its directory."""
        return self.name if self.existing_config is None else self.existing_config.config.node.id

    @property
    def ports(self) -> tuple[int, int, int]:
        """The client, peer and metrics ports."""
        if self.existing_config is not None:
            return node_files.get_ports(self.existing_config, self.port)
        if self.port is None:
            return limits.PORT_CLIENT, limits.PORT_PEER, limits.PORT_METRICS
        return self.port, self.port + 1, self.port + 2

    def format_address(self, port: int) -> str:
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    @property
    def peer_entry(self) -> PeerEntry:
        """The node's entry in ``cluster.peers``."""
        client, peer, _metrics = self.ports
        return PeerEntry(self.id, self.format_address(peer), self.format_address(client))

    @property
    def is_loopback(self) -> bool:
        """Whether the node is reachable only from this machine, as in a local trial."""
        return is_strictly_local(self.format_address(port=1))  # Only the host matters.


@attrs.frozen
class SharedConfig:
    """The settings and secrets that all nodes of a cluster share.

    Attributes:
        peers: The nodes that already exist.
        extra_settings: TOML text to append to each new node's configuration.
    """

    name: str
    ca: KeyPair
    secret: bytes
    admin_key: bytes
    peers: tuple[PeerEntry, ...] = ()
    extra_settings: str = ""


def create_shared_config(
    name: str, authority: Any, random: Random, now_s: float, first_config: LoadedConfig | None = None
) -> SharedConfig:
    """Generate the CA, secret and admin key of a new cluster. Raises ``OSError``.

    Args:
        authority: The ``certificate_authority`` module. It is passed in because its dependency is optional.
        first_config: The configuration of a single node to expand. Its admin key and shared settings are kept.
    """
    secret = random.bytes(node_files.SECRET_BYTES).hex()
    admin_key = b"" if first_config is None else node_files.read_admin_key(first_config.config)
    settings = "" if first_config is None else node_files.render_kept_sections(first_config, shared_only=True)
    return SharedConfig(
        name,
        authority.create_ca(name, now_s, CA_VALID_DAYS),
        f"{secret}\n".encode(),
        admin_key or f"{api_keys.new(random).text}\n".encode(),
        extra_settings=settings,
    )


def read_shared_config(folder: Path, authority: Any) -> SharedConfig:
    """Read an existing cluster's settings from the node directories in ``folder``.

    ``authority`` is as in ``create_shared_config``. Raises ``ConfigError`` or ``OSError``.
    """
    configs = [load(file, {}).config for file in sorted(folder.glob(f"*/{CONFIG_FILE}"))]
    if not configs:
        raise ConfigError(
            f"{folder} contains no node directories. Pass the directory that `tq config init --host` created"
        )
    # Take each node's entry in ``cluster.peers`` from that node's own configuration.
    peers = tuple(peer for config in configs for peer in config.cluster.peers if peer.id == config.node.id)
    # The CA's expiry time is not needed here, so it is left at 0.
    ca = authority.KeyPair((folder / CA_CERT_FILE).read_bytes(), (folder / CA_KEY_FILE).read_bytes(), expires_at=0)
    cluster = configs[0].cluster
    secret, admin_key = (Path(file).read_bytes() for file in (cluster.secret_file, configs[0].auth.admin_key_file))
    return SharedConfig(cluster.name, ca, secret, admin_key, peers)


def write_ca(folder: Path, ca: KeyPair) -> None:
    """Write the CA's key and certificate. Raises ``OSError``."""
    _create_file(folder / CA_KEY_FILE, ca.key)
    _create_file(folder / CA_CERT_FILE, ca.certificate, PUBLIC_MODE)


def write_node_dirs(
    folder: Path,
    machines: Sequence[Machine],
    shared: SharedConfig,
    authority: Any,
    now_s: float,
    future_hosts: Sequence[str] = (),
) -> list[Path]:
    """Write each machine's configuration, certificates and secrets, and return the configurations' paths.

    ``authority`` is as in ``create_shared_config``. Some deployments give every machine the same files. Every
    certificate is therefore valid for all hosts, including ``future_hosts``, which will join later.

    Raises:
        ConfigError: The machines cannot form a cluster with the existing nodes, or the CA is invalid. Nothing was
            written.
        OSError: A file cannot be written.
    """
    peers = (*shared.peers, *(machine.peer_entry for machine in machines))
    try:
        # The constructor is called only to validate the member list.
        ClusterSection(peers=peers)
    except ValueError as error:
        raise ConfigError(f"{error}. Nothing was written") from error
    hosts = [parse_address("client", peer.client)[0] for peer in peers]
    certificate_hosts = list(dict.fromkeys([*hosts, *future_hosts, *LOOPBACK_HOSTS]))
    ca = shared.ca
    is_new = not shared.peers and all(machine.existing_config is None for machine in machines)
    configurations = []
    for machine in machines:
        try:
            pair = authority.issue(
                ca.certificate, ca.key, machine.name[:NAME_CHARS_MAX], certificate_hosts, now_s, NODE_VALID_DAYS
            )
        except (ValueError, TypeError) as error:
            raise ConfigError(
                f"cannot sign a certificate with {folder / CA_CERT_FILE} and {CA_KEY_FILE}: {error}. After rotating "
                "the CA, replace both files. Nothing was written"
            ) from error
        node_dir = folder / machine.name
        node_dir.mkdir()
        settings = "" if machine.existing_config else shared.extra_settings
        _create_file(
            node_dir / CONFIG_FILE, (render_config(machine, peers, shared.name) + settings).encode(), PUBLIC_MODE
        )
        _create_file(node_dir / CA_CERT_FILE, ca.certificate, PUBLIC_MODE)
        _create_file(node_dir / "node.pem", pair.certificate, PUBLIC_MODE)
        _create_file(node_dir / "node.key", pair.key)
        _create_file(node_dir / node_files.SECRET_FILE, shared.secret)
        _create_file(node_dir / ADMIN_KEY_FILE, shared.admin_key)
        if is_new:
            _create_file(node_dir / FIRST_INSTALL_FILE, b"", PUBLIC_MODE)
        configurations.append(node_dir / CONFIG_FILE)
    return configurations


def render_config(machine: Machine, nodes: Sequence[PeerEntry], name: str) -> str:
    """Return the text of one node's TOML configuration file, for the cluster ``name`` with the members ``nodes``.

    Two kinds of nodes get special settings:

    - A single node that is being expanded into a cluster (``existing_config``) keeps its data directory and other
      settings, and still accepts its current clients.
    - A node on a loopback address gets a relative data directory. The file explicitly requires TLS and API keys,
      because by default a cluster that only this machine can reach needs neither.
    """
    peers = "".join(
        f'    {{id = "{entry.id}", peer = "{entry.peer}", client = "{entry.client}"}},\n' for entry in nodes
    )
    client, peer, metrics = machine.ports
    format_listen_address = machine.format_address if machine.is_loopback else "0.0.0.0:{}".format
    data_dir, tls_clients_line, auth_required_line, extra_sections = DATA_DIR, "", "", ""
    if machine.port is not None:
        web_port = machine.port + 3  # It follows the client, peer and metrics ports.
        extra_sections = f'\n[http]\nlisten = "127.0.0.1:{web_port}"  # Serves the web UI.\n'
    if machine.existing_config is not None:
        data_dir = machine.existing_config.config.node.data_dir
        extra_sections = node_files.render_kept_sections(machine.existing_config)
        tls_clients_line, auth_required_line = node_files.LINES_FOR_EXISTING_CLIENTS
    elif machine.is_loopback:
        data_dir = "data"
        tls_clients_line = "clients = true  # Requires TLS even though the node listens only on this machine.\n"
        auth_required_line = "required = true\n"
    origin_line = f"# It replaces the file with the SHA-256 {machine.existing_hash}.\n" if machine.existing_hash else ""
    return f"""\
# Configuration for the broker on {machine.name}.
{origin_line}# To list all settings with their values and descriptions, run `tq config show --config {CONFIG_FILE} -v`.

[node]
id = {_quote(machine.id)}
data_dir = {_quote(data_dir)}
listen = "{format_listen_address(client)}"  # Clients and workers connect here.
peer_listen = "{format_listen_address(peer)}"  # The other nodes connect here.
metrics_listen = "{format_listen_address(metrics)}"  # Serves /metrics, /health/live and /health/ready.

[cluster]
name = {_quote(name)}
secret_file = "{node_files.SECRET_FILE}"
peers = [  # Use the same list on every node.
{peers}]
{node_files.NO_BOOTSTRAP}
[tls]
ca_file = "{CA_CERT_FILE}"
cert_file = "node.pem"
key_file = "node.key"
{tls_clients_line}
[auth]
admin_key_file = "{ADMIN_KEY_FILE}"
{auth_required_line}{extra_sections}"""


def _quote(text: str) -> str:
    """Return ``text`` as a TOML string. A JSON string is also valid TOML."""
    return json.dumps(text, ensure_ascii=False)


def _create_file(file: Path, content: bytes, mode: int = 0o600) -> None:
    """Create a file with the given permissions. Raises ``FileExistsError`` instead of overwriting one."""
    with os.fdopen(os.open(file, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode), "wb") as stream:
        stream.write(content)
