"""Reloads a node's certificates when their files change, and warns before they expire.

The files are checked every ``POLL_INTERVAL_S``, and immediately on SIGHUP. Existing connections are not affected. Files
that do not match each other are ignored and checked again later, because they may be in the middle of being replaced.
Certificates that peers or clients would reject are also ignored, as long as the current ones are valid.
"""

import os
from ssl import SSLContext
from typing import Final

import structlog
import trio

from tq.broker.server import tls
from tq.broker.server.peers import PeerNetwork
from tq.broker.server.tls import CertificateFiles, ClientTls
from tq.config import PATH_SETTINGS, Config
from tq.errors import ConfigError
from tq.system import Clock

POLL_INTERVAL_S: Final = 10
DAY_S: Final = 86_400
WARN_DAYS: Final = 30


class CertificateMonitor:
    """Watches the files in the ``[tls]`` section.

    Args:
        clients: The TLS settings for clients, or None if they connect in plaintext.
        peers: The peer network, or None for a single node.

    Attributes:
        expiry_times_s: When each certificate expires, as a Unix time, by the name of its setting.
    """

    def __init__(self, config: Config, clients: ClientTls | None, peers: PeerNetwork | None, clock: Clock) -> None:
        self._config = config
        self._clients = clients
        self._peers = peers
        self._clock = clock
        self._log = structlog.get_logger("tq.tls").bind(node=config.node.id)
        self._warned: set[str] = set()  # The warnings that were logged since the last reload.
        self._file_versions = self._stat_files()
        # The listeners already have their TLS contexts, so only the expiry times and the problems are needed now.
        _client_context, _peer_contexts, self.expiry_times_s, self._problems = self._load()

    async def run(self) -> None:
        """Log warnings and reload changed files until cancelled."""
        while True:
            for warning in self.warnings():
                self._warn_once(warning)
            await trio.sleep(POLL_INTERVAL_S)
            await self.reload_if_changed()

    async def reload_if_changed(self) -> None:
        """Load the certificates if any file has changed, and use them for new connections if they are acceptable."""
        file_versions = self._stat_files()
        if file_versions == self._file_versions:
            return
        try:
            client_context, peer_contexts, expiry_times_s, problems = await trio.to_thread.run_sync(self._load)
        except (ConfigError, OSError) as error:  # OSError: a file was replaced while it was being read.
            self._warn_once(f"keeping the previous certificates because the new ones are unusable: {error}")
            return
        # Do not replace certificates that work and have not expired with ones that peers or clients may reject.
        if (
            problems
            and not self._problems
            and self._clock.wall_ms() / 1000 < min(self.expiry_times_s.values(), default=0)
        ):
            self._warn_once(
                f"keeping the previous certificates because the new ones are unusable: {'; '.join(problems)}"
            )
            return
        if self._clients is not None and client_context is not None:
            self._clients.context = client_context
        if self._peers is not None and peer_contexts is not None:
            self._peers.use_tls(*peer_contexts)
        self._file_versions, self.expiry_times_s, self._problems = file_versions, expiry_times_s, problems
        self._warned.clear()
        for problem in problems:
            self._warn_once(problem)
        self._log.info("certificates reloaded")

    def warnings(self) -> list[str]:
        """Return warnings about certificates that have expired or expire soon, and about exposed private keys."""
        return tls.exposed_key_warnings(self._config.tls) + self.expiry_warnings(within_s=WARN_DAYS * DAY_S)

    def expiry_warnings(self, *, within_s: float) -> list[str]:
        """Return a warning for each certificate that has expired, or expires within this many seconds."""
        warnings = []
        for key, expiry_s in self.expiry_times_s.items():
            remaining_s = expiry_s - self._clock.wall_ms() / 1000
            if remaining_s <= within_s:
                when = "has expired" if remaining_s <= 0 else f"expires in {remaining_s / DAY_S:.0f} days"
                warnings.append(f"the certificate in tls.{key} {when}. Issue a new one")
        return warnings

    # ---- internals -----------------------------------------------------------------------------------

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            self._log.warning(warning)

    def _stat_files(self) -> list[tuple[int, int, int] | None]:
        """Return values that change whenever a file does, even if only a symlink is retargeted, as on Kubernetes."""
        versions: list[tuple[int, int, int] | None] = []
        for key in sorted(PATH_SETTINGS):
            section, _, name = key.partition(".")
            if section == "tls" and (path := getattr(self._config.tls, name)):
                try:
                    stat = os.stat(path)
                    versions.append((stat.st_ino, stat.st_mtime_ns, stat.st_size))
                except OSError:
                    versions.append(None)  # Loading the file reports the error.
        return versions

    def _load(self) -> tuple[SSLContext | None, tuple[SSLContext, SSLContext] | None, dict[str, float], list[str]]:
        """Read the certificate files, and return four values.

        - The TLS context for clients, or None if they do not use TLS.
        - The two TLS contexts for peers, one per direction, or None if there are no such TLS connections.
        - The expiry time of each certificate.
        - The reasons why clients or other nodes may reject the certificates.
        """
        problems: list[str] = []
        has_peers = self._peers is not None and self._config.tls.is_enabled
        client_context = None if self._clients is None else tls.client_context(self._config, problems.append)
        peer_contexts = tls.peer_contexts(self._config.tls, problems.append) if has_peers else None
        return client_context, peer_contexts, self._read_expiry_times(), problems

    def _read_expiry_times(self) -> dict[str, float]:
        files = self._config.tls
        expiry_times_s = {}
        # A CA file means that TLS between nodes is configured, so the node has a certificate too.
        if files.ca_file:
            expiry_times_s["cert_file"] = tls.certificate_expiry_s(CertificateFiles.for_nodes(files))
            expiry_times_s["ca_file"] = tls.ca_expiry_s(files.ca_file)
        if files.client_cert_file:
            expiry_times_s["client_cert_file"] = tls.certificate_expiry_s(CertificateFiles.for_clients(files))
        return {key: expiry_s for key, expiry_s in expiry_times_s.items() if expiry_s is not None}
