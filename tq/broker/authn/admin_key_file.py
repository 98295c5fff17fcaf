"""The API keys in ``auth.admin_key_file``.

The file is read again whenever a client presents a key that is not in the replicated state, so an operator can change
it at any time.
"""

from collections.abc import Sequence

import structlog

from tq import portability
from tq.auth import passwords
from tq.auth.api_keys import ApiKey, parse_file
from tq.config import Config, read_private_file
from tq.errors import ConfigError, InvalidRequest
from tq.util import user_files


class AdminKeyFile:
    """The file of administrator API keys (``auth.admin_key_file``), which is read again on every use."""

    def __init__(self, config: Config) -> None:
        """Validate the admin key file, and raise ConfigError if it is unusable.

        Log a warning if every user can read that file or the file with the cluster secret.
        """
        self._file = config.auth.admin_key_file
        self._log = structlog.get_logger("tq.broker").bind(node=config.node.id)
        read_admin_keys(self._file)
        # The cluster secret is checked only if there are other nodes that share it.
        secret_file = config.cluster.secret_file if len(config.cluster.peers) > 1 else ""
        # Reading a secret file normally fails if the file is world-readable. On a read-only mount the permissions
        # cannot be fixed, so the file is accepted and only causes this warning.
        for file in filter(portability.is_world_accessible, filter(None, (self._file, secret_file))):
            self._log.warning("secret file is readable by every user on this machine", file=file)

    def keys(self) -> Sequence[ApiKey]:
        """Return the file's current keys. If the file is unusable, log the error and return no keys."""
        try:
            return read_admin_keys(self._file)
        except ConfigError as error:
            self._log.error("admin key file is unusable, so its keys are rejected", error=error.message)
            return ()


def read_admin_keys(file: str) -> Sequence[ApiKey]:
    """Return the keys in ``file``, or no keys if the path is empty. Raise ConfigError if the file is unusable."""
    if not file:
        return ()
    data = read_private_file("auth.admin_key_file", file)
    try:
        text = user_files.decode_text(data)
        if passwords.parse(text):  # It could be guessed, and only the cluster's own keys have a slow hash.
            raise ValueError("it needs a generated key, not a chosen secret or a URL. Run `tq keys new FILE`")
        return parse_file(text)
    except (InvalidRequest, ValueError) as error:
        raise ConfigError(f'cannot use auth.admin_key_file = "{file}": {error}') from error
