"""The configuration files of real nodes."""

from pathlib import Path

from tests.integration.cluster.processes import Broker


def config_of(node: Broker) -> Path:
    return node.data.with_name(f"{node.name}.toml")
