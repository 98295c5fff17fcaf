"""Keeps the environment variables of a real deployment away from brokers that a tool starts for itself.

Variables override a broker's configuration file, so an inherited ``TQ_NODE__DATA_DIR`` would make a temporary broker
write into a real store. Tuning variables, such as ``TQ_STORAGE__SYNC``, still apply.
"""

from collections.abc import Mapping
from typing import Final

ACCESS_VARIABLES: Final = ("TQ_API_KEY", "TQ_API_KEY_FILE", "TQ_CA_FILE", "TQ_WORKER_METRICS")
"""The credentials for the user's cluster, and the port of the user's worker. A tool must use neither."""
_IDENTITY_PREFIXES: Final = ("TQ_NODE__", "TQ_CLUSTER__")
_CLUSTER_TUNING_VARIABLES: Final = ("TQ_CLUSTER__PROFILE", "TQ_CLUSTER__DOWNGRADE_WINDOW_MS")
_LISTENER_PREFIXES: Final = ("TQ_TLS__", "TQ_AUTH__", "TQ_HTTP__", "TQ_GRPC__")


def without_identity(environ: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` without a node's data directory, addresses and cluster membership."""
    return {
        name: value
        for name, value in environ.items()
        if name in _CLUSTER_TUNING_VARIABLES or not name.startswith(_IDENTITY_PREFIXES)
    }


def without_deployment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` without a node's identity, and without its web listeners, certificates and admin key."""
    return {name: value for name, value in without_identity(environ).items() if not name.startswith(_LISTENER_PREFIXES)}
