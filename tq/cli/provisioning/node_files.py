"""Writes starter configurations for a single node or a cluster on this machine.

A single node can be converted into the first node of a cluster, keeping its ID, data and settings.
"""

import hashlib
import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from tq import limits
from tq.config import Config, LoadedConfig, PeerEntry, as_tree, load, parse_address
from tq.errors import ConfigError
from tq.util import user_files

HOST: Final = "127.0.0.1"
SECRET_FILE: Final = "secret"
SECRET_BYTES: Final = 32
PORT_STRIDE: Final = 10
NO_BOOTSTRAP: Final = (
    "# Empty nodes create no second cluster. Only the first start of a new one needs `tq broker --new-cluster`.\n"
    'bootstrap = "false"\n'
)
REPLACED_SECTIONS: Final = ("node", "cluster", "tls", "auth")
"""The sections that are generated from scratch."""
SHARED_SECTIONS: Final = ("leases", "retention")
"""The sections that are copied to every node, because they should be identical."""
LINES_FOR_EXISTING_CLIENTS: Final = (
    'clients = "both"  # Accepts clients with and without TLS. Set to true when all clients use TLS.\n',
    'required = "elsewhere"  # Only remote clients need an API key. Set to true when all clients have one.\n',
)
"""Lines for [tls] and [auth] that let the node's existing clients keep connecting."""


@attrs.frozen
class Node:
    """One node, with the addresses of its ``[node]`` section."""

    id: str
    listen: str
    peer_listen: str
    metrics_listen: str

    @property
    def file(self) -> str:
        return f"{self.id}.toml"


def plan_local_nodes(count: int) -> list[Node]:
    """Return nodes n1, n2, … on the default ports. Their client ports are 7379, 7389, 7399 and so on."""
    return [
        Node(
            f"n{index + 1}",
            f"{HOST}:{limits.PORT_CLIENT + index * PORT_STRIDE}",
            f"{HOST}:{limits.PORT_PEER + index * PORT_STRIDE}",
            f"{HOST}:{limits.PORT_METRICS + index}",
        )
        for index in range(count)
    ]


def render_config(node: Node, all_nodes: Sequence[Node], name: str, *, may_bootstrap: bool = False) -> str:
    """Return a node's configuration file. ``all_nodes`` includes ``node``."""
    bootstrap = "" if may_bootstrap else NO_BOOTSTRAP
    text = f"""\
# To list all settings with their values and descriptions, run `tq config show --config {node.file} -v`.

[node]
id = "{node.id}"
data_dir = "{node.id}-data"  # Relative to this file.
listen = "{node.listen}"  # Clients and workers connect here.
metrics_listen = "{node.metrics_listen}"  # Serves /metrics, /health/live and /health/ready.
"""
    if len(all_nodes) == 1:
        return f"{text}\n[cluster]\n{bootstrap}"
    entries = [PeerEntry(peer.id, peer.peer_listen, peer.listen) for peer in all_nodes]
    return f"""{text}peer_listen = "{node.peer_listen}"  # The other nodes connect here.

[cluster]
name = {json.dumps(name, ensure_ascii=False)}
secret_file = "{SECRET_FILE}"  # Must be identical on every node, and readable only by its owner.
{render_peers(entries)}
{bootstrap}"""


def render_peers(entries: Iterable[PeerEntry]) -> str:
    """Return the ``peers`` setting for the [cluster] section."""
    lines = [f'  {{ id = "{entry.id}", peer = "{entry.peer}", client = "{entry.client}" }},\n' for entry in entries]
    return f"peers = [  # Use the same list on every node.\n{''.join(lines)}]"


def write_secret(folder: Path, secret: str) -> None:
    """Write the cluster secret, unless the file already exists. Raises ``OSError``."""
    try:
        descriptor = os.open(folder / SECRET_FILE, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
    except FileExistsError:
        return
    with os.fdopen(descriptor, "w") as stream:
        stream.write(f"{secret}\n")


# ---- Converting a single node ----


def load_single_node(file: Path) -> LoadedConfig:
    """Load a single node's configuration. Raises ``ConfigError`` if the node cannot be expanded into a cluster."""
    loaded = load(file, {})
    config = loaded.config
    if len(config.cluster.peers) > 1:
        raise ConfigError(
            f"{file} already configures a multi-node cluster. To add nodes to it, use `tq config init --add`"
        )
    if config.accepts_client_tls or config.tls.is_enabled:
        raise ConfigError(
            f"{file} already uses TLS, and new nodes need certificates from the same CA. Run `tq config init --add` "
            "in the directory that contains its ca.key"
        )
    if config.allows_remote_anonymous:
        raise ConfigError(
            f"{file} accepts remote clients without an API key, which a multi-node cluster does not allow. Give the "
            "clients API keys and set auth.required = true first"
        )
    return loaded


def hash_file(file: Path) -> str:
    """Return a file's hash as ``sha256sum`` prints it. Raises ``OSError``."""
    return hashlib.sha256(user_files.read(file)).hexdigest()


def read_admin_key(config: Config) -> bytes:
    """Return the content of the admin key file, or empty bytes if none is configured. Raises ``OSError``."""
    return Path(config.auth.admin_key_file).read_bytes() if config.auth.admin_key_file else b""


def get_ports(loaded: LoadedConfig, requested_port: int | None) -> tuple[int, int, int]:
    """Return the client, peer and metrics ports for an existing single node that is being expanded into a cluster.

    The node keeps its configured ports. If it has no explicit peer address and the user gave a port with ``--host``
    (``requested_port``), the peer port is the one after that port.
    """
    node = loaded.config.node
    client, peer, metrics = (
        parse_address("", address)[1] for address in (node.listen, node.peer_listen, node.metrics_listen)
    )
    if requested_port is not None and loaded.origins["node.peer_listen"] == "default":
        peer = requested_port + 1
    return client, peer, metrics


def render_kept_sections(loaded: LoadedConfig, *, shared_only: bool = False) -> str:
    """Return, as TOML, the settings in a single node's configuration file that remain valid when it becomes a cluster.

    The sections that are generated from scratch (``REPLACED_SECTIONS``) are left out. With ``shared_only``, the result
    has only the sections that should be identical on every node (``SHARED_SECTIONS``).
    """
    text = ""
    for section, values in as_tree(loaded.config).items():
        names = [name for name in values if loaded.origins[f"{section}.{name}"] == "file"]
        if names and (section in SHARED_SECTIONS if shared_only else section not in REPLACED_SECTIONS):
            text += f"\n[{section}]\n" + "".join(f"{name} = {_format_toml_value(values[name])}\n" for name in names)
    return text


def _format_toml_value(value: Any) -> str:
    """Format a string, number or boolean. Their JSON form is also valid TOML."""
    return json.dumps(value, ensure_ascii=False)
