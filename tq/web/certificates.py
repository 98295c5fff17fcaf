"""TLS certificates of ``tq web``, reloaded when their files change."""

import os
import ssl

import structlog

from tq.errors import ConfigError
from tq.util import user_files


def load_context(cert_file: str, key_file: str, purpose: str = "HTTPS") -> ssl.SSLContext:
    """Return a new server context. Raises ConfigError if the files are unreadable, invalid or do not match."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        with user_files.open_pem_path(cert_file) as cert, user_files.open_pem_path(key_file) as key:
            context.load_cert_chain(cert, key, lambda: "")  # Otherwise OpenSSL prompts for a passphrase.
    except OSError as error:  # This includes ssl.SSLError.
        raise ConfigError(
            f"{cert_file} and {key_file} cannot be used for {purpose}: {error}. "
            "Provide a certificate and its unencrypted private key, both in PEM format."
        ) from error
    return context


def create_reloading_context(cert_file: str, key_file: str) -> ssl.SSLContext:
    """Return a server context that presents the newest usable certificate in each handshake. Raises ConfigError.

    A renewal is loaded into a new context, because a failed load leaves a context without a usable key.
    """
    loaded_versions = _stat_files(cert_file, key_file)
    first = current = load_context(cert_file, key_file)

    def choose(connection: ssl.SSLObject | ssl.SSLSocket, _name: str | None, _context: object) -> None:
        """Select the certificate for a TLS handshake, reloading it first if its files have changed."""
        nonlocal loaded_versions, current
        if (versions := _stat_files(cert_file, key_file)) != loaded_versions:
            loaded_versions = versions
            try:
                current = load_context(cert_file, key_file)
            except ConfigError as error:  # During a renewal, one file may be replaced before the other.
                structlog.get_logger("tq.web").warning("keeping the previous certificate", why=error.message)
        connection.context = current

    first.sni_callback = choose  # OpenSSL also calls this for clients that send no server name.
    return first


def _stat_files(*files: str) -> list[tuple[int, int, int] | None]:
    """Return values that change when a file is rewritten, replaced, relinked or given other permissions."""
    versions: list[tuple[int, int, int] | None] = []
    for file in files:
        try:
            stat = os.stat(file)
            versions.append((stat.st_ino, stat.st_ctime_ns, stat.st_size))
        except OSError:
            versions.append(None)  # ``load_context`` reports the error.
    return versions
