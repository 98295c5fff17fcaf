"""The specification of a local cluster: its nodes, their configuration files and the shared secret.

It is read from a file such as ``three.toml``. The generated files go in the cluster's directory, next to the nodes'
data and logs. Writing them again replaces the configuration files but keeps the data and the secret.
"""

import os
import tomllib
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs

from tq.config import load
from tq.devserver.processes import render_toml
from tq.errors import ConfigError

DEFAULT_FILE = Path(__file__).with_name("three.toml")
SECRET = "secret"
NODE_KEYS = ("id", "listen", "peer_listen", "metrics_listen")
KEYS = ("folder", "settings", "nodes")

Settings = Mapping[str, Mapping[str, Any]]


@attrs.frozen
class NodeSpec:
    """One node, with the addresses for its ``[node]`` section."""

    id: str
    listen: str
    peer_listen: str
    metrics_listen: str


@attrs.frozen
class ClusterSpec:
    """A local cluster. ``folder`` holds all of its files, and ``settings`` has the sections shared by all nodes."""

    folder: Path
    nodes: tuple[NodeSpec, ...]
    settings: Settings = attrs.field(factory=dict)

    @property
    def addresses(self) -> str:
        """The client addresses, in the format of ``--brokers``."""
        return ",".join(node.listen for node in self.nodes)

    def config(self, id: str) -> Path:
        return self.folder / f"{id}.toml"

    @property
    def log(self) -> Path:
        """The output of a cluster that runs in the background."""
        return self.folder / "cluster.log"

    @property
    def lock(self) -> Path:
        return self.folder / "cluster.pid"


def read(path: Path) -> ClusterSpec:
    """Read a cluster file. Raises ConfigError if it is invalid. The node settings are validated later, by ``write``."""
    try:
        document = tomllib.loads(path.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    unknown = sorted(set(document) - set(KEYS))
    if unknown:
        raise ConfigError(f"{path}: unknown key {unknown[0]}. The valid keys are {', '.join(KEYS)}")
    folder, settings, nodes = document.get("folder"), document.get("settings", {}), document.get("nodes")
    if not isinstance(folder, str) or not folder:
        raise ConfigError(f'{path}: folder must be a directory path, such as folder = "../data"')
    if not isinstance(settings, dict) or not all(isinstance(section, dict) for section in settings.values()):
        raise ConfigError(
            f"{path}: settings must contain configuration sections, such as leases = {{ lease_ms = 30000 }}"
        )
    if not isinstance(nodes, list) or len(nodes) < 2:
        raise ConfigError(f"{path}: nodes must have several [[nodes]] tables, with the keys {', '.join(NODE_KEYS)}")
    for node in nodes:
        if not isinstance(node, dict) or sorted(node) != sorted(NODE_KEYS):
            raise ConfigError(f"{path}: each [[nodes]] table must have exactly the keys {', '.join(NODE_KEYS)}")
        if not all(isinstance(value, str) for value in node.values()):
            raise ConfigError(f"{path}: in [[nodes]], the values of {', '.join(NODE_KEYS)} must be quoted strings")
    return ClusterSpec((path.parent / folder).resolve(), tuple(NodeSpec(**node) for node in nodes), settings)


def write(spec: ClusterSpec, routes: Mapping[tuple[str, str], str] | None = None) -> None:
    """Create the cluster's directory, the secret if it is missing, and each node's configuration file.

    Args:
        routes: the address at which a source node reaches a target node, by (source, target), if it differs from the
            target's listen address.

    Raises:
        ConfigError: if a node's configuration is invalid or the directory is not writable.
    """
    try:
        spec.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        secret = spec.folder / SECRET
        if not secret.exists():
            with open(secret, "x", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                file.write(uuid.uuid4().hex + uuid.uuid4().hex + "\n")
        for node in spec.nodes:
            spec.config(node.id).write_text(_render_config(spec, node, routes or {}), encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write {error.filename}: {error.strerror}") from error
    for node in spec.nodes:
        # Load each file as a broker would, only to validate it.
        load(spec.config(node.id), {})


def _render_config(spec: ClusterSpec, node: NodeSpec, routes: Mapping[tuple[str, str], str]) -> str:
    """Return a node's TOML configuration. ``routes`` overrides the addresses at which it reaches its peers."""
    peers = [
        {"id": other.id, "peer": routes.get((node.id, other.id), other.peer_listen), "client": other.listen}
        for other in spec.nodes
    ]
    sections = {
        **spec.settings,
        "node": {**attrs.asdict(node), "data_dir": node.id, **spec.settings.get("node", {})},
        "cluster": {"secret_file": SECRET, "peers": peers, **spec.settings.get("cluster", {})},
    }
    return f"# Generated by cluster/spec.py. Overwritten each time the cluster starts.\n{render_toml(sections)}"
