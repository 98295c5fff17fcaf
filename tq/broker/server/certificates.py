"""The certificates of a node: taken anew when their files change, and told of before they end.

Files are looked at every LOOK_S, and at once on SIGHUP. Whoever is connected stays: only later handshakes use the new
ones. Files that do not fit each other change nothing, because somebody may be writing them just now; they are tried
again. Nor do those that would be refused, while the ones in use are good.
"""

from __future__ import annotations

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
    """
    Args:
        clients: None: they come in plain text.
        peers: None: there are none.

    Attributes:
        ends_s: by key of ``[tls]``, when what its file holds is good no more.
    """

    def __init__(self, config: Config, clients: ClientTls | None, peers: PeerNetwork | None, clock: Clock) -> None:
        self._config = config
        self._clients = clients
        self._peers = peers
        self._clock = clock
        self._log = structlog.get_logger("tq.tls").bind(node=config.node.id)
        self._warned: set[str] = set()
        self._file_versions = self._stat_files()
        _clients, _nodes, self.expiry_times_s, self._problems = self._load()

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            for warning in self.warnings():
                self._warn_once(warning)
            await trio.sleep(POLL_INTERVAL_S)
            await self.reload_if_changed()

    async def reload_if_changed(self) -> None:
        """If a file has changed."""
        seen = self._stat_files()
        if seen == self._file_versions:
            return
        try:
            clients, nodes, ends_s, flaws = await trio.to_thread.run_sync(self._load)
        except (ConfigError, OSError) as error:  # the second: they change while they are read
            self._warn_once(f"keeping the previous certificates because the new ones are unusable: {error}")
            return
        if flaws and not self._problems and self._clock.wall_ms() / 1000 < min(self.expiry_times_s.values(), default=0):
            self._warn_once(f"keeping the previous certificates because the new ones are unusable: {'; '.join(flaws)}")
            return
        if self._clients is not None and clients is not None:
            self._clients.context = clients
        if self._peers is not None and nodes is not None:
            self._peers.use_tls(*nodes)
        self._file_versions, self.expiry_times_s, self._problems = seen, ends_s, flaws
        self._warned.clear()
        for flaw in flaws:
            self._warn_once(flaw)
        self._log.info("certificates reloaded")

    def warnings(self) -> list[str]:
        """For people: what ends soon, or has ended, and which private key is none."""
        found = tls.exposed_key_warnings(self._config.tls)
        for key, ends_s in self.expiry_times_s.items():
            left_s = ends_s - self._clock.wall_ms() / 1000
            if left_s < WARN_DAYS * DAY_S:
                when = "has expired" if left_s <= 0 else f"expires in {left_s / DAY_S:.0f} days"
                found.append(f"the certificate in tls.{key} {when}. Issue a new one")
        return found

    # ---- inside --------------------------------------------------------------------------------------

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            self._log.warning(warning)

    def _stat_files(self) -> list[tuple[int, int, int] | None]:
        """What changes with the files, also where a link is set to others, as Kubernetes does."""
        found: list[tuple[int, int, int] | None] = []
        for key in sorted(PATH_SETTINGS):
            section, _, name = key.partition(".")
            if section == "tls" and (path := getattr(self._config.tls, name)):
                try:
                    stat = os.stat(path)
                    found.append((stat.st_ino, stat.st_mtime_ns, stat.st_size))
                except OSError:
                    found.append(None)  # whoever reads it says so
        return found

    def _load(self) -> tuple[SSLContext | None, tuple[SSLContext, SSLContext] | None, dict[str, float], list[str]]:
        """For clients, for nodes, until when; and why others may refuse them."""
        flaws: list[str] = []
        has_nodes = self._peers is not None and self._config.tls.is_enabled
        clients = None if self._clients is None else tls.client_context(self._config, flaws.append)
        nodes = tls.peer_contexts(self._config.tls, flaws.append) if has_nodes else None
        return clients, nodes, self._read_expiry_times(), flaws

    def _read_expiry_times(self) -> dict[str, float]:
        files = self._config.tls
        found = {}
        if files.ca_file:
            found["cert_file"] = tls.certificate_expiry_s(CertificateFiles.for_nodes(files))
            found["ca_file"] = tls.ca_expiry_s(files.ca_file)
        if files.client_cert_file:
            found["client_cert_file"] = tls.certificate_expiry_s(CertificateFiles.for_clients(files))
        return {key: ends_s for key, ends_s in found.items() if ends_s is not None}
