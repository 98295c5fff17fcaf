"""A node that was alone goes on as the first of a cluster, with its name, data and settings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from tq.config import Config, LoadedConfig, as_tree, load, parse_address
from tq.errors import ConfigError

REPLACED_SECTIONS: Final = ("node", "cluster", "tls", "auth")
"""Sections that are written anew."""
SHARED_SECTIONS: Final = ("leases", "retention")
TRANSITION_SETTINGS: Final = (
    'clients = "both"  # Accepts clients with and without TLS. Set to true when all clients use TLS.\n',
    'required = "elsewhere"  # Only remote clients need an API key. Set to true when all clients have one.\n',
)
"""Keys of [tls] and [auth]: who came in before still does."""


def load_single_node(file: Path) -> LoadedConfig:
    """Raises ConfigError: it is no such node."""
    alone = load(file, {})
    config = alone.config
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
    return alone


def read_admin_key(config: Config) -> bytes:
    """That it has; empty: none. Raises OSError."""
    return Path(config.auth.admin_key_file).read_bytes() if config.auth.admin_key_file else b""


def get_ports(alone: LoadedConfig, typed: int | None) -> tuple[int, int, int]:
    """For clients, for the other nodes, for metrics. typed: with the host."""
    node = alone.config.node
    client, peer, metrics = (parse_address("", at)[1] for at in (node.listen, node.peer_listen, node.metrics_listen))
    if typed is not None and alone.origins["node.peer_listen"] == "default":
        peer = typed + 1
    return client, peer, metrics


def render_kept_sections(alone: LoadedConfig, *, shared_only: bool = False) -> str:
    """The other sections, as far as its file had them. for_all: those that should be equal on all nodes."""
    text = ""
    for section, values in as_tree(alone.config).items():
        given = [name for name in values if alone.origins[f"{section}.{name}"] == "file"]
        if given and (section in SHARED_SECTIONS if shared_only else section not in REPLACED_SECTIONS):
            text += f"\n[{section}]\n" + "".join(f"{name} = {_format_toml_value(values[name])}\n" for name in given)
    return text


def _format_toml_value(value: Any) -> str:
    """Of a text, number or truth value."""
    return json.dumps(value, ensure_ascii=False)
