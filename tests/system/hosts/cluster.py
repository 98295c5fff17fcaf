"""Three brokers with what ``tq config init`` writes for them, a worker and a client; each on a host of its own."""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from tests.integration.cluster.processes import tq
from tests.system.hosts.network import Host, Network
from tq import Client
from tq.bench.processes import TQ_COMMAND, Process, ProcessFailed

BROKERS = ("broker1", "broker2", "broker3")
ADDRESSES = ",".join(f"{name}:7379" for name in BROKERS)
METRICS = 9091
SHORT = {"TQ_LEASES__LEASE_MS": "2000", "TQ_LEASES__HEARTBEAT_MS": "500", "TQ_LEASES__SESSION_MS": "2000"}

T = TypeVar("T")


class Cluster:
    """Attributes:
    brokers: by name; a machine that was replaced is there no more.
    """

    def __init__(self, network: Network, folder: Path) -> None:
        self._network = network
        self._settings = init(folder / "settings", BROKERS)
        self.ca_file = self._settings / "ca.pem"
        self.admin_key = self._settings / BROKERS[0] / "admin.key"
        self._disks = {name: folder / name for name in BROKERS}
        self.brokers: dict[str, Host] = {}
        self._processes: dict[str, Process] = {}
        for name, disk in self._disks.items():
            disk.mkdir()
            self._set_up(name)
        self.client, worker = network.host("client"), network.host("worker")
        self._worker = worker.process("worker", [*TQ_COMMAND, "worker", "tq.samples"], self._access())

    def _access(self) -> dict[str, str]:
        """What a client needs to know."""
        return {"TQ_BROKERS": ADDRESSES, "TQ_CA_FILE": str(self.ca_file), "TQ_API_KEY_FILE": str(self.admin_key)}

    def _set_up(self, name: str) -> None:
        host = self._network.host(name, {self._settings / name: "/etc/tq", self._disks[name]: "/var/lib/tq"})
        command = [*TQ_COMMAND, "broker", "--config", "/etc/tq/broker.toml"]
        self.brokers[name] = host
        self._processes[name] = host.process(name, command, SHORT)

    def start(self) -> None:
        for process in (*self._processes.values(), self._worker):
            process.start()
        self.eventually("all serve", lambda: all(self.is_ready(name) for name in BROKERS))

    def lose(self, name: str) -> None:
        """Its machine breaks down, and nobody knows its name any more. Its disk is left."""
        self._processes[name].kill()
        self._network.remove(self.brokers[name])

    def replace(self, name: str) -> Host:
        """Another machine gets name and disk, and has another address."""
        self._set_up(name)
        self._processes[name].start()
        return self.brokers[name]

    def is_ready(self, name: str) -> bool:
        return ask(self.brokers[name], "/health/ready")[0] == 200

    def leader(self, *among: str) -> str | None:
        """Which of these (of all, if none are named) says that it leads."""
        key = self.admin_key.read_text().strip()
        roles = {name: ask(self.brokers[name], "/health/ready", key)[1].get("role") for name in among or BROKERS}
        return next((name for name, role in roles.items() if role == "leader"), None)

    def elected(self, *, without: str = "") -> str:
        """Who leads; waits until somebody does, and another than ``without``."""
        found: list[str | None] = []

        def look() -> bool:
            found[:] = [self.leader()]
            return found[0] not in (None, without)

        self.eventually("a leader is elected", look)
        assert found[0] is not None
        return found[0]

    def with_client(self, story: Callable[[Client], T]) -> T:
        """Told on the client's machine."""
        key = self.admin_key.read_text().strip()

        def tell() -> T:
            with Client(ADDRESSES, ca_file=str(self.ca_file), api_key=key) as client:
                return story(client)

        return self.client.call(tell)

    def eventually(self, what: str, look: Callable[[], bool], timeout: float = 30.0) -> None:
        for _ in range(int(timeout / 0.1)):
            if look():
                return
            try:
                self._worker.wait(0.1)
            except ProcessFailed:
                pass  # it lives: look again
        raise AssertionError(f"not within {timeout:g} s: {what}\n{self.logs()}")

    def logs(self) -> str:
        return "\n".join(process.tail() for process in (*self._processes.values(), self._worker))


def init(folder: Path, hosts: Sequence[str], later: Sequence[str] = ()) -> Path:
    """Folders of configuration, certificates and keys, named as the hosts. later: only their names are certified."""
    options = [f"--host={host}" for host in hosts] + [f"--later={host}" for host in later]
    done = tq("config", "init", str(folder), *options)
    assert done.returncode == 0, done.stderr
    return folder


def ask(host: Host, path: str, key: str = "", *, port: int = METRICS, timeout: float = 2) -> tuple[int, Any]:
    """What the broker there answers its own machine: status and body, or 0 and nothing."""

    def get() -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {key}"} if key else {})
            answer = connection.getresponse()
            return answer.status, json.load(answer)
        except (OSError, http.client.HTTPException):
            return 0, {}
        finally:
            connection.close()

    return host.call(get)
