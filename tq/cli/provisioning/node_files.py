"""Configurations to begin with: of one node, or of a cluster on this machine with the secret that its nodes share."""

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
    """On the usual ports: 7379, 7389, 7399 for clients."""
    return [
        Node(
            f"n{at + 1}",
            f"{HOST}:{limits.PORT_CLIENT + at * PORT_STRIDE}",
            f"{HOST}:{limits.PORT_PEER + at * PORT_STRIDE}",
            f"{HOST}:{limits.PORT_METRICS + at}",
        )
        for at in range(count)
    ]


def render_config(node: Node, group: Sequence[Node], name: str = "tq") -> str:
    """The file of a node. group: all nodes, this one too."""
    file = f"""\
# To list all settings with their values and descriptions, run `tq config show --config {node.file} -v`.

[node]
id = "{node.id}"
data_dir = "{node.id}-data"  # Relative to this file.
listen = "{node.listen}"  # Clients and workers connect here.
metrics_listen = "{node.metrics_listen}"  # Serves /metrics, /health/live and /health/ready.
"""
    if len(group) == 1:
        return file
    entries = [PeerEntry(peer.id, peer.peer_listen, peer.listen) for peer in group]
    return f"""{file}peer_listen = "{node.peer_listen}"  # The other nodes connect here.

[cluster]
name = {json.dumps(name, ensure_ascii=False)}
secret_file = "{SECRET_FILE}"  # Must be identical on every node, and readable only by its owner.
{render_peers(entries)}
"""


def render_peers(entries: Iterable[PeerEntry]) -> str:
    """As a key of [cluster]."""
    lines = [f'  {{ id = "{one.id}", peer = "{one.peer}", client = "{one.client}" }},\n' for one in entries]
    return f"peers = [  # Use the same list on every node.\n{''.join(lines)}]"


def write_secret(folder: Path, secret: str) -> None:
    """Unless there is one. Raises OSError."""
    try:
        file = os.open(folder / SECRET_FILE, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
    except FileExistsError:
        return
    with os.fdopen(file, "w") as opened:
        opened.write(f"{secret}\n")
