"""Converts a single node into the first node of a cluster, keeping its ID, data and settings."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any, Final

from tq.config import Config, LoadedConfig, as_tree, load, parse_address
from tq.errors import ConfigError
from tq.util import user_files

REPLACED_SECTIONS: Final = ("node", "cluster", "tls", "auth")
"""The sections that are generated from scratch."""
SHARED_SECTIONS: Final = ("leases", "retention")
"""The sections that are copied to every node, because they should be identical."""
LINES_FOR_EXISTING_CLIENTS: Final = (
    'clients = "both"  # Accepts clients with and without TLS. Set to true when all clients use TLS.\n',
    'required = "elsewhere"  # Only remote clients need an API key. Set to true when all clients have one.\n',
)
"""Lines for [tls] and [auth] that let the node's existing clients keep connecting."""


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
