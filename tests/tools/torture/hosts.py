"""The other ground of a torture run: every broker, worker and client on a host of
its own, with TLS and a key for its role.

The run itself is on such a host, too, since nobody else could ask the brokers. Links fail by rules
for packets on the host that they lead to: all of them, also those of workers and clients.
Certificates and keys are replaced while all goes on.
"""

from __future__ import annotations

import os
import random
import shutil
import tomllib
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from tests.integration.cluster.processes import tq
from tests.system.hosts.cluster import ask, init
from tests.system.hosts.network import NETWORK, Host, Network
from tq import Client
from tq.bench.processes import Broker, Process, Sandbox, Settings

PORTS = (7379, 7380, 9091)  # as ``tq config init`` has them
ROLES = {"client": "operator", "worker": "worker", "seller": "worker", "rough": "worker"}
LOST_OF_100 = (2, 10, 30)
RULES = """
table inet faults {{
    chain input {{ type filter hook input priority 0; {}; }}
    chain output {{ type filter hook output priority 0; {}; }}
}}
"""


class Hosts:
    """The network is gone after ``close`` and the end of the processes in it. Whoever called
    ``brokers`` stays cut off from all else."""

    def __init__(self, ground: Sandbox) -> None:
        self._folder = ground.folder / "hosts"
        self._folder.mkdir()
        self._ground = ground
        self._network = Network(self._folder)
        self._hosts: dict[str, Host] = {}
        self._nodes: list[Host] = []
        self._addresses = ""
        self._keys: dict[str, str] = {}  # host -> name of its key
        self._keys_made = 0
        self._admin = ThreadPoolExecutor(1)  # brokers may be down just then, and faults must end meanwhile
        self._changes: list[Future[None]] = []

    def brokers(self, count: int, settings: Settings) -> list[Broker]:
        """As ``tq config init`` sets them up, not yet started. From here on this process is on a host, and an admin."""
        names = [f"n{number}" for number in range(1, count + 1)]
        folder = init(self._folder / "settings", names)
        self._hosts = {name: self._network.host(name) for name in names}
        self._nodes = list(self._hosts.values())
        brokers: list[Broker] = [HostBroker(host, folder / host.name, settings) for host in self._nodes]
        self._ground.processes.extend(brokers)
        self._addresses = ",".join(broker.address for broker in brokers)
        self._network.host("judge").enter()
        os.environ["TQ_CA_FILE"] = str(folder / "ca.pem")
        os.environ["TQ_API_KEY_FILE"] = str(folder / names[0] / "admin.key")
        return brokers

    def place(self, process: Process) -> None:
        """Have it run on its host, which it takes over from the one of the last round."""
        name = _host_name(process.name)
        if name not in self._hosts:
            self._hosts[name] = self._network.host(name)
            self._replace_key(name)
        process.argv = [*self._hosts[name].into, *process.argv]
        process.environ["TQ_API_KEY_FILE"] = str(self._key_file(name))

    def spoil(self, action: str, name: str, draw: random.Random) -> Callable[[], None]:
        host = self._hosts[_host_name(name)]
        nodes = ", ".join(node.address for node in self._nodes)
        match action:
            case "cut":
                return _filter(host, "iifname eth0 drop", "oifname eth0 drop")
            case "deafen":
                return _filter(host, f"ip saddr {{ {nodes} }} drop")
            case "mute":
                return _filter(host, "accept", f"ip daddr {{ {nodes} }} drop")
            case "slow":
                return _filter(host, f"iifname eth0 numgen random mod 100 < {draw.choice(LOST_OF_100)} drop")
            case "break":
                host.run("ss", "--kill", "--tcp", "dst", f"{NETWORK}.0/24")
            case "rekey":
                self._changes.append(self._admin.submit(self._replace_key, host.name))
            case "renew":
                self._replace_certificate(host.name)
        return lambda: None

    def settle(self) -> None:
        """Until all keys are replaced, now that the brokers are sound. Raises TqError."""
        while self._changes:
            self._changes.pop().result()

    def _replace_key(self, name: str) -> None:
        """As one does it without a stop: the new one is in the file before the old one ends."""
        self._keys_made += 1
        key, old, file = f"{name}.{self._keys_made}", self._keys.get(name), self._key_file(name)
        with Client(self._addresses) as client:
            made = client.create_key(key, ROLES[name.partition("-")[0]])
            new = file.with_suffix(".new")
            new.write_text(f"{made.key}\n")
            new.replace(file)
            self._keys[name] = key
            if old is not None:
                client.revoke_key(old)

    def _key_file(self, name: str) -> Path:
        return self._folder / f"{name}.key"

    def _replace_certificate(self, name: str) -> None:
        """The broker finds the new files by itself."""
        folder = self._folder / "settings"
        done = tq("certs", "issue", name, "--host", name, "--folder", str(folder), "--replace")
        assert done.returncode == 0, done.stderr
        for kind in ("key", "pem"):
            shutil.copyfile(folder / f"{name}.{kind}", folder / name / f"node.{kind}")

    def close(self) -> None:
        self._admin.shutdown(wait=False, cancel_futures=True)
        self._network.close()


class HostBroker(Broker):
    """On a host, with what ``tq config init`` wrote for it and the settings of the run."""

    def __init__(self, host: Host, folder: Path, settings: Settings) -> None:
        written = tomllib.loads((folder / "broker.toml").read_text("utf-8"))
        del written["node"]["data_dir"]
        merged = {name: {**written.get(name, {}), **settings.get(name, {})} for name in {**written, **settings}}
        super().__init__(folder, merged, host.name, PORTS)
        self.argv = [*host.into, *self.argv]
        self.address = f"{host.name}:{PORTS[0]}"
        self._host = host
        self._key = (folder / "admin.key").read_text().strip()

    def is_ready(self) -> bool:
        return ask(self._host, "/health/ready")[0] == 200

    def is_leader(self) -> bool:
        status, body = ask(self._host, "/health/ready", self._key)
        return status == 200 and body["role"] == "leader"


def _host_name(process: str) -> str:
    """``worker-0`` for the process r3-worker-0."""
    return process.partition("-")[2] or process


def _filter(host: Host, into: str, out: str = "accept") -> Callable[[], None]:
    host.run("nft", "-f", "-", text=RULES.format(into, out))

    def undo() -> None:
        host.run("nft", "delete", "table", "inet", "faults")

    return undo
