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
from tq.broker.server.peers import Peers
from tq.broker.server.tls import ClientTls, Files
from tq.config import PATHS, Config
from tq.errors import ConfigError
from tq.system import Clock

LOOK_S: Final = 10
DAY_S: Final = 86_400
WARN_DAYS: Final = 30


class Certificates:
    """
    Args:
        clients: None: they come in plain text.
        peers: None: there are none.

    Attributes:
        ends_s: by key of ``[tls]``, when what its file holds is good no more.
    """

    def __init__(self, config: Config, clients: ClientTls | None, peers: Peers | None, clock: Clock) -> None:
        self._config = config
        self._clients = clients
        self._peers = peers
        self._clock = clock
        self._log = structlog.get_logger("tq.tls").bind(node=config.node.id)
        self._warned: set[str] = set()
        self._seen = self._look()
        _clients, _nodes, self.ends_s, self._flaws = self._read()

    async def follow(self) -> None:
        """Until cancelled."""
        while True:
            for warning in self.warnings():
                self._warn(warning)
            await trio.sleep(LOOK_S)
            await self.renew()

    async def renew(self) -> None:
        """If a file has changed."""
        seen = self._look()
        if seen == self._seen:
            return
        try:
            clients, nodes, ends_s, flaws = await trio.to_thread.run_sync(self._read)
        except (ConfigError, OSError) as error:  # the second: they change while they are read
            self._warn(f"keeping the previous certificates because the new ones are unusable: {error}")
            return
        if flaws and not self._flaws and self._clock.wall_ms() / 1000 < min(self.ends_s.values(), default=0):
            self._warn(f"keeping the previous certificates because the new ones are unusable: {'; '.join(flaws)}")
            return
        if self._clients is not None and clients is not None:
            self._clients.context = clients
        if self._peers is not None and nodes is not None:
            self._peers.use_tls(*nodes)
        self._seen, self.ends_s, self._flaws = seen, ends_s, flaws
        self._warned.clear()
        for flaw in flaws:
            self._warn(flaw)
        self._log.info("certificates reloaded")

    def warnings(self) -> list[str]:
        """For people: what ends soon, or has ended, and which private key is none."""
        found = tls.exposed_keys(self._config.tls)
        for key, ends_s in self.ends_s.items():
            left_s = ends_s - self._clock.wall_ms() / 1000
            if left_s < WARN_DAYS * DAY_S:
                when = "has expired" if left_s <= 0 else f"expires in {left_s / DAY_S:.0f} days"
                found.append(f"the certificate in tls.{key} {when}. Issue a new one")
        return found

    # ---- inside --------------------------------------------------------------------------------------

    def _warn(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            self._log.warning(warning)

    def _look(self) -> list[tuple[int, int, int] | None]:
        """What changes with the files, also where a link is set to others, as Kubernetes does."""
        found: list[tuple[int, int, int] | None] = []
        for key in sorted(PATHS):
            section, _, name = key.partition(".")
            if section == "tls" and (path := getattr(self._config.tls, name)):
                try:
                    stat = os.stat(path)
                    found.append((stat.st_ino, stat.st_mtime_ns, stat.st_size))
                except OSError:
                    found.append(None)  # whoever reads it says so
        return found

    def _read(self) -> tuple[SSLContext | None, tuple[SSLContext, SSLContext] | None, dict[str, float], list[str]]:
        """For clients, for nodes, until when; and why others may refuse them."""
        flaws: list[str] = []
        has_nodes = self._peers is not None and self._config.tls.is_on
        clients = None if self._clients is None else tls.client_context(self._config, flaws.append)
        nodes = tls.contexts(self._config.tls, flaws.append) if has_nodes else None
        return clients, nodes, self._read_ends(), flaws

    def _read_ends(self) -> dict[str, float]:
        files = self._config.tls
        found = {}
        if files.ca_file:
            found["cert_file"] = tls.ends_s(Files.for_nodes(files))
            found["ca_file"] = tls.signer_ends_s(files.ca_file)
        if files.client_cert_file:
            found["client_cert_file"] = tls.ends_s(Files.for_clients(files))
        return {key: ends_s for key, ends_s in found.items() if ends_s is not None}
