"""The machines of a cluster whose members change: one for each founding node, and two spare ones.

After a membership change, nodes take their peers' addresses from the Raft log, so a proxy address in ``cluster.peers``
would be bypassed and partitions would have no effect. The nodes therefore list their real addresses, and the preloaded
fault library redirects their connections to the proxies.
"""

import shutil
import uuid
from collections.abc import Sequence

from cluster.tcp_proxy import TcpProxy
from tests.support.fault_injection.machine import Machine, Machines
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import Broker, Sandbox, Settings

SPARES = 2


class NodePool:
    """A factory of brokers. Each name has fixed ports, and can be used again after its node was removed."""

    def __init__(self, sandbox: Sandbox, nodes: int, settings: Settings, proxy: TcpProxy) -> None:
        self.names = [f"n{number}" for number in range(1, nodes + SPARES + 1)]
        self.machines: dict[str, Machine] = {}
        self._sandbox = sandbox
        self._settings = settings
        self._factory = Machines(sandbox.folder)
        self._secret = sandbox.folder / "secret"
        self._secret.touch(0o600)
        self._secret.write_text(uuid.uuid4().hex + uuid.uuid4().hex)
        self._ports: dict[str, tuple[int, int, int]] = {}
        for name in self.names:
            client, peer, metrics = find_free_ports(3)
            self._ports[name] = client, peer, metrics
        self._detours: dict[str, dict[int, int]] = {name: {} for name in self.names}
        for source, detours in self._detours.items():
            for target, (_client, peer, _metrics) in self._ports.items():
                if target != source:
                    detours[peer] = int(proxy.add(source, target, f"127.0.0.1:{peer}").rpartition(":")[2])

    def create(self, names: Sequence[str], members: Sequence[str] = ()) -> list[Broker]:
        """Return unstarted brokers with empty data directories. Without ``members``, they form a new cluster."""
        peers = [
            {"id": name, "peer": f"127.0.0.1:{self._ports[name][1]}", "client": f"127.0.0.1:{self._ports[name][0]}"}
            for name in (*members, *names)
        ]
        cluster = {"secret_file": str(self._secret), "peers": peers, "bootstrap": "false" if members else "true"}
        settings = {**self._settings, "cluster": {**self._settings["cluster"], **cluster}}
        brokers = [Broker(self._sandbox.folder, settings, name, self._ports[name]) for name in names]
        for broker in brokers:
            shutil.rmtree(broker.data, ignore_errors=True)
            self.machines[broker.name] = self._factory.under_process(broker, broker.data, self._detours[broker.name])
        self._sandbox.processes.extend(brokers)
        return brokers
