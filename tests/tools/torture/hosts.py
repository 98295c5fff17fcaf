"""Runs every broker, worker and client of a torture run on its own simulated host, with TLS and API keys.

The run itself also moves to a host, because the brokers are unreachable from outside. Packet filter rules make the
links fail, including those of workers and clients. Certificates and API keys are replaced under load.
"""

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
from tq.devserver.processes import Broker, Process, Sandbox, Settings

PORTS = (7379, 7380, 9091)  # the defaults of ``tq config init``
ROLES = {"client": "operator", "worker": "worker", "seller": "worker", "rough": "worker"}
LOSS_PERCENT = (2, 10, 30)
RULES = """
table inet faults {{
    chain input {{ type filter hook input priority 0; {}; }}
    chain output {{ type filter hook output priority 0; {}; }}
}}
"""


class Hosts:
    """The simulated network, which disappears after ``close`` once its processes have exited.

    The thread that calls ``brokers`` stays in that network permanently.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self._folder = sandbox.folder / "hosts"
        self._folder.mkdir()
        self._sandbox = sandbox
        self._network = Network(self._folder)
        self._hosts: dict[str, Host] = {}
        self._nodes: list[Host] = []
        self._addresses = ""
        self._keys: dict[str, str] = {}  # host -> name of its key
        self._keys_made = 0
        # A key change can block while brokers are down, and must not delay undoing other faults.
        self._admin = ThreadPoolExecutor(1)
        self._changes: list[Future[None]] = []

    def brokers(self, count: int, settings: Settings) -> list[Broker]:
        """Return unstarted brokers configured by ``tq config init``, and move this process to a host with the admin
        key.
        """
        names = [f"n{number}" for number in range(1, count + 1)]
        folder = init(self._folder / "settings", names)
        self._hosts = {name: self._network.host(name) for name in names}
        self._nodes = list(self._hosts.values())
        brokers: list[Broker] = [HostBroker(host, folder / host.name, settings) for host in self._nodes]
        self._sandbox.processes.extend(brokers)
        self._addresses = ",".join(broker.address for broker in brokers)
        self._network.host("judge").enter()
        os.environ["TQ_CA_FILE"] = str(folder / "ca.pem")
        os.environ["TQ_API_KEY_FILE"] = str(folder / names[0] / "admin.key")
        return brokers

    def place(self, process: Process) -> None:
        """Make a process run on its host, reusing the host of the previous round's process."""
        name = _host_name(process.name)
        if name not in self._hosts:
            self._hosts[name] = self._network.host(name)
            self._replace_key(name)
        process.argv = [*self._hosts[name].into, *process.argv]
        process.environ["TQ_API_KEY_FILE"] = str(self._key_file(name))

    def inject(self, action: str, name: str, rng: random.Random) -> Callable[[], None]:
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
                return _filter(host, f"iifname eth0 numgen random mod 100 < {rng.choice(LOSS_PERCENT)} drop")
            case "break":
                host.run("ss", "--kill", "--tcp", "dst", f"{NETWORK}.0/24")
            case "rekey":
                self._changes.append(self._admin.submit(self._replace_key, host.name))
            case "renew":
                self._replace_certificate(host.name)
        return lambda: None

    def settle(self) -> None:
        """Wait for pending API key replacements. Raises ``TqError`` if one failed."""
        while self._changes:
            self._changes.pop().result()

    def _replace_key(self, name: str) -> None:
        """Rotate a key without downtime: write the new key to the file before revoking the old one."""
        self._keys_made += 1
        key, old, file = f"{name}.{self._keys_made}", self._keys.get(name), self._key_file(name)
        with Client(self._addresses) as client:
            created = client.create_key(key, ROLES[name.partition("-")[0]])
            new = file.with_suffix(".new")
            new.write_text(f"{created.key}\n")
            new.replace(file)
            self._keys[name] = key
            if old is not None:
                client.revoke_key(old)

    def _key_file(self, name: str) -> Path:
        return self._folder / f"{name}.key"

    def _replace_certificate(self, name: str) -> None:
        """Issue a new certificate, which the broker reloads automatically."""
        folder = self._folder / "settings"
        process = tq("certs", "issue", name, "--host", name, "--directory", str(folder), "--replace")
        assert process.returncode == 0, process.stderr
        for kind in ("key", "pem"):
            shutil.copyfile(folder / f"{name}.{kind}", folder / name / f"node.{kind}")

    def close(self) -> None:
        self._admin.shutdown(wait=False, cancel_futures=True)
        self._network.close()


class HostBroker(Broker):
    """A broker on a simulated host, with the settings from ``tq config init`` and those of the run."""

    def __init__(self, host: Host, folder: Path, settings: Settings) -> None:
        written = tomllib.loads((folder / "broker.toml").read_text("utf-8"))
        del written["node"]["data_dir"], written["cluster"]["bootstrap"]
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
    """Return a process's host name, such as ``worker-0`` for ``r3-worker-0``."""
    return process.partition("-")[2] or process


def _filter(host: Host, into: str, out: str = "accept") -> Callable[[], None]:
    host.run("nft", "-f", "-", text=RULES.format(into, out))

    def undo() -> None:
        host.run("nft", "delete", "table", "inet", "faults")

    return undo
