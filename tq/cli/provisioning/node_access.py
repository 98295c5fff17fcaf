"""Authenticates commands that run on a node's machine with that node's CA certificate and admin key."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from tq.cli.base import CliEnv

if TYPE_CHECKING:
    from tq.config import Config


def use_node_credentials(env: CliEnv, settings: Config, addresses: list[str]) -> str:
    """Make later connections use the node's credentials, and return ``addresses`` as a comma-separated list.

    Command-line options and environment variables take precedence. ``addresses`` must come from ``settings``, so that
    the admin key is never sent anywhere else.
    """
    env.access = {**_build_access_options(settings, addresses, env), **env.access}
    return ",".join(addresses)


def _build_access_options(settings: Config, addresses: list[str], env: CliEnv) -> dict[str, Any]:
    """Return the TLS and API key arguments with which a client can connect, taken from a node's configuration.

    Values that are set in the environment are left out. The admin key is included only if the connection uses TLS or
    stays on this machine.
    """
    from tq.config import is_strictly_local

    options: dict[str, Any] = {}
    if settings.accepts_client_tls and not env.environ.get("TQ_CA_FILE"):
        # The node has a separate certificate for clients, which a public CA may have signed. The client therefore
        # trusts the system's CAs instead of the cluster's own.
        if settings.tls.client_cert_file:
            options["tls"] = True
        else:
            options["ca_file"] = settings.tls.ca_file
    has_key_in_environ = env.environ.get("TQ_API_KEY") or env.environ.get("TQ_API_KEY_FILE")
    can_send_key = settings.accepts_client_tls or all(map(is_strictly_local, addresses))
    if settings.auth.admin_key_file and can_send_key and not has_key_in_environ:
        options["api_key"] = Path(settings.auth.admin_key_file)
    return options
