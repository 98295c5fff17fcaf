"""A process that proxies the traffic between the nodes of a local cluster so that they can be partitioned.

``up --links`` starts it with a state file that lists each node's listen address. The process adds the proxy address for
each pair of nodes, and then polls the file several times a second for the nodes to partition. See
``cluster/tcp_proxy.py`` for how a partition behaves.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from pathlib import Path
from types import FrameType
from typing import Any

from cluster.spec import ClusterSpec
from cluster.tcp_proxy import TcpProxy

POLL_SECONDS = 0.1


class ProxyState:
    """The state file shared with the proxy process."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @staticmethod
    def for_cluster(cluster: ClusterSpec) -> ProxyState:
        return ProxyState(cluster.folder / "links.json")

    @property
    def is_enabled(self) -> bool:
        """Whether the cluster's nodes are connected through the proxy, which is so if the state file exists."""
        return self.path.exists()

    def request_routes(self, cluster: ClusterSpec) -> None:
        """Request routes between all nodes, with no node partitioned."""
        self._write({"targets": {node.id: node.peer_listen for node in cluster.nodes}, "cut": []})

    def publish_routes(self, routes: dict[tuple[str, str], str]) -> None:
        """Store the proxy address that each source node must use to reach each target node."""
        # The file stores the routes under "ways", as `[source, target, address]`.
        self._write({**self._read(), "ways": [[*pair, address] for pair, address in routes.items()]})

    def read_routes(self) -> dict[tuple[str, str], str] | None:
        """Return the proxy address for each (source, target) pair, or None if the proxy has not written them yet."""
        # The file stores the routes under "ways", as `[source, target, address]`.
        rows = self._read().get("ways")
        return None if rows is None else {(source, target): address for source, target, address in rows}

    @property
    def targets(self) -> dict[str, str]:
        """The real peer address of each node, by node id."""
        return dict(self._read()["targets"])

    @property
    def partitioned(self) -> frozenset[str]:
        """Return the partitioned nodes."""
        return frozenset(self._read()["cut"])

    def set_partitioned(self, id: str, is_cut: bool) -> None:
        """Ask the proxy process to partition the node from the others, or to reconnect it if ``is_cut`` is false."""
        self._write({**self._read(), "cut": sorted(self.partitioned | {id} if is_cut else self.partitioned - {id})})

    def delete(self) -> None:
        self.path.unlink(missing_ok=True)

    def _read(self) -> dict[str, Any]:
        return dict(json.loads(self.path.read_text()))

    def _write(self, value: dict[str, Any]) -> None:
        """Replace the state file atomically, so that the other process never reads half of it."""
        new = self.path.with_suffix(".new")
        new.write_text(json.dumps(value, indent=1))
        os.replace(new, self.path)


def run(links: ProxyState) -> None:
    """Run the proxy until the process is terminated.

    ``links`` is the state file through which other processes control the proxy. The proxy creates a route for each
    ordered pair of nodes, and then polls the state file for the nodes to partition.
    """
    with TcpProxy() as proxy:
        targets = links.targets
        pairs = [(source, target) for source in targets for target in targets if source != target]
        links.publish_routes({pair: proxy.add(*pair, targets[pair[1]]) for pair in pairs})
        applied: frozenset[str] = frozenset()
        while True:
            requested = links.partitioned
            if requested != applied:
                proxy.heal_all()
                for node in requested:
                    proxy.isolate(node)
                applied = requested
            threading.Event().wait(POLL_SECONDS)


def _exit(_signal: int, _frame: FrameType | None) -> None:
    sys.exit(0)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _exit)
    run(ProxyState(Path(sys.argv[1])))
