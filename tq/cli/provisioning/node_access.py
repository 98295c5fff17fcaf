"""The files of a node let in who works on its machine: a certificate's signer, and the key of an administrator."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from tq.cli.base import CliEnv

if TYPE_CHECKING:
    from tq.config import Config


def use_node_credentials(here: CliEnv, settings: Config, addresses: list[str]) -> str:
    """From now on commands show brokers what ``settings`` name, but for what was typed or stands in the environment.

    addresses: that ``settings`` have, too; the key must go nowhere else. Returns them as a client takes them.
    """
    here.access = {**_build_access_options(settings, addresses, here), **here.access}
    return ",".join(addresses)


def _build_access_options(settings: Config, addresses: list[str], here: CliEnv) -> dict[str, Any]:
    from tq.config import is_strictly_local

    found: dict[str, Any] = {}
    if settings.accepts_client_tls and not here.environ.get("TQ_CA_FILE"):
        if settings.tls.client_cert_file:  # somebody else may have signed it
            found["tls"] = True
        else:
            found["ca_file"] = settings.tls.ca_file
    is_said = here.environ.get("TQ_API_KEY") or here.environ.get("TQ_API_KEY_FILE")
    is_private = settings.accepts_client_tls or all(
        map(is_strictly_local, addresses)
    )  # else anybody on the way could read the key
    if settings.auth.admin_key_file and is_private and not is_said:
        found["api_key"] = Path(settings.auth.admin_key_file)
    return found
