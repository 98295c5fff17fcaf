"""Writes starter configurations for a single node or a cluster on this machine."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import attrs

from tq import limits
from tq.config import PeerEntry

HOST: Final = "127.0.0.1"
SECRET_FILE: Final = "secret"
SECRET_BYTES: Final = 32
PORT_STRIDE: Final = 10
NO_BOOTSTRAP: Final = (
    "# Empty nodes create no second cluster. Only the first start of a new one needs `tq broker --new-cluster`.\n"
    'bootstrap = "false"\n'
)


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
