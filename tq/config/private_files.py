"""Reads the secrets and private keys that the configuration names."""

from pathlib import Path

from tq import portability
from tq.errors import ConfigError
from tq.util import user_files
from tq.util.redact import mask_unusable
from tq.util.shell_quote import command

SECRET_BYTES_MIN = 16


def read_secret(file: str) -> bytes:
    """Read the cluster's shared secret, without surrounding whitespace.

    Raises:
        ConfigError: The file is missing, too short, or readable by other users.
    """
    secret = read_private_file("cluster.secret_file", file).strip()
    if len(secret) < SECRET_BYTES_MIN:
        raise ConfigError(
            f'cluster.secret_file = "{file}" contains only {len(secret)} bytes. The secret must be at least '
            f"{SECRET_BYTES_MIN} random bytes"
        )
    return secret


def read_private_file(key: str, file: str) -> bytes:
    """Read a file that other users must not be able to read. ``key`` is the setting that names it.

    The file's group may read it, because Kubernetes mounts secrets that way.

    Raises:
        ConfigError: The file is missing, or is world-readable on a file system where that could be fixed.
    """
    path = Path(file)
    try:
        data = user_files.read(path)
        exposed = describe_exposure(key, file)
    except OSError as error:
        raise ConfigError(f'{key} = "{mask_unusable(path)}" cannot be read: {error.strerror}') from None
    if exposed:
        raise ConfigError(exposed)
    return data


def describe_exposure(key: str, file: str) -> str | None:
    """Return an error message if other users can read a private file, or else None. Raises OSError.

    ``key`` is the setting that names the file. A file on a read-only file system, such as a Kubernetes secret mount, is
    accepted, because its permissions cannot be changed.
    """
    path = Path(file)
    if not portability.is_needlessly_exposed(path):
        return None
    return f'{key} = "{path}" can be read by other users. Run `{command("chmod 600 {}", path)}`'
