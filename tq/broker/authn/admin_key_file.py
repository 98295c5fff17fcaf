"""The keys of ``auth.admin_key_file``. It is read again when somebody shows a key that nobody else
knows, so it may be changed at any time."""

from __future__ import annotations

from collections.abc import Sequence

import structlog

from tq.auth.api_keys import ApiKey, parse_file
from tq.config import Config, is_world_accessible, read_private_file
from tq.errors import ConfigError, InvalidRequest
from tq.util import user_files


class AdminKeyFile:
    def __init__(self, config: Config) -> None:
        """Raises ConfigError: it cannot be used."""
        self._file = config.auth.admin_key_file
        self._log = structlog.get_logger("tq.broker").bind(node=config.node.id)
        read_admin_keys(self._file)
        secret = config.cluster.secret_file if len(config.cluster.peers) > 1 else ""
        for file in filter(
            is_world_accessible, filter(None, (self._file, secret))
        ):  # on a mount where nobody can change that
            self._log.warning("secret file is readable by every user on this machine", file=file)

    def keys(self) -> Sequence[ApiKey]:
        """None while it cannot be read: then nobody comes in by it."""
        try:
            return read_admin_keys(self._file)
        except ConfigError as error:
            self._log.error("admin key file is unusable, so its keys are rejected", error=error.message)
            return ()


def read_admin_keys(file: str) -> Sequence[ApiKey]:
    """None without a file. Raises ConfigError."""
    if not file:
        return ()
    data = read_private_file("auth.admin_key_file", file)
    try:
        return parse_file(user_files.decode_text(data))
    except (InvalidRequest, ValueError) as error:
        raise ConfigError(f'cannot use auth.admin_key_file = "{file}": {error}') from error
