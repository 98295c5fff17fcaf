"""Three brokers configured by ``tq config init``, a worker and a client, each on its own simulated host."""

import http.client
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.integration.cluster.processes import tq
from tests.system.hosts.network import Host, Network
from tq import Client
from tq.devserver.processes import TQ_COMMAND, Process, ProcessFailed

BROKERS = ("broker1", "broker2", "broker3")
ADDRESSES = ",".join(f"{name}:7379" for name in BROKERS)
METRICS = 9091
SHORT = {"TQ_LEASES__LEASE_MS": "2000", "TQ_LEASES__HEARTBEAT_MS": "500", "TQ_LEASES__SESSION_MS": "2000"}


class Cluster:
    """A three-node cluster with one worker.

    Attributes:
        brokers: The current host of each broker, by name.
    """

    def __init__(
        self, network: Network, folder: Path, more_config: str = "", worker_options: Sequence[str] = ()
    ) -> None:
        self._network = network
        self._settings = init(folder / "settings", BROKERS)
        for file in self._settings.glob("*/broker.toml"):
            file.write_text(f"{file.read_text()}\n{more_config}")
        self.ca_file = self._settings / "ca.pem"
        self.admin_key = self._settings / BROKERS[0] / "admin.key"
        self._disks = {name: folder / name for name in BROKERS}
        self.brokers: dict[str, Host] = {}
        self._processes: dict[str, Process] = {}
        for name, disk in self._disks.items():
            disk.mkdir()
            (disk / "new-cluster").touch()
            self._set_up(name)
        self.client, worker = network.host("client"), network.host("worker")
        self._worker = worker.process(
            "worker",
            [*TQ_COMMAND, "worker", "tq.samples", "--metrics", "0.0.0.0:9191", *worker_options],
            self._access(),
        )

    def _access(self) -> dict[str, str]:
        """Return the environment variables that a client needs."""
        return {"TQ_BROKERS": ADDRESSES, "TQ_CA_FILE": str(self.ca_file), "TQ_API_KEY_FILE": str(self.admin_key)}

    def _set_up(self, name: str) -> None:
        host = self._network.host(name, {self._settings / name: "/etc/tq", self._disks[name]: "/var/lib/tq"})
        command = [*TQ_COMMAND, "broker", "--config", "/etc/tq/broker.toml"]
        self.brokers[name] = host
        self._processes[name] = host.process(name, command, SHORT)

    def start(self) -> None:
        for process in (*self._processes.values(), self._worker):
            process.start()
        self.eventually("all brokers are ready", lambda: all(self.is_ready(name) for name in BROKERS))

    def roll(self) -> None:
        """Run ``tq cluster roll`` on the client's host. Its command creates a file to request each restart."""
        file = f"{self.client.folder}/{{id}}.restart"
        command = f"touch {file}; while test -e {file}; do sleep 0.05; done"
        roll = self.client.process("roll", [*TQ_COMMAND, "cluster", "roll", command, "--yes"], self._access())
        roll.start()

        def has_finished() -> bool:
            for request in self.client.folder.glob("*.restart"):
                self._processes[request.stem].stop()
                self._processes[request.stem].start()
                request.unlink()
            return not roll.alive

        self.eventually("the rolling restart has finished", has_finished, timeout=180)
        assert roll.exit_code == 0, roll.tail()

    def lose(self, name: str) -> None:
        """Destroy a broker's host and remove its host name. Its disk is kept."""
        self._processes[name].kill()
        self._network.remove(self.brokers[name])

    def replace(self, name: str) -> Host:
        """Start the broker on a new host with the same name and disk but a different address."""
        self._set_up(name)
        self._processes[name].start()
        return self.brokers[name]

    def is_ready(self, name: str) -> bool:
        return ask(self.brokers[name], "/health/ready")[0] == 200

    def leader(self, *among: str) -> str | None:
        """Return the broker in ``among`` (by default, all) that reports being the leader, or None."""
        key = self.admin_key.read_text().strip()
        roles = {name: ask(self.brokers[name], "/health/ready", key)[1].get("role") for name in among or BROKERS}
        return next((name for name, role in roles.items() if role == "leader"), None)

    def wait_for_leader(self, *, without: str = "") -> str:
        """Wait until a node other than ``without`` is the leader, and return its name."""
        leaders: list[str | None] = []

        def has_leader() -> bool:
            leaders[:] = [self.leader()]
            return leaders[0] not in (None, without)

        self.eventually("a leader is elected", has_leader)
        assert leaders[0] is not None
        return leaders[0]

    def with_client[T](self, scenario: Callable[[Client], T]) -> T:
        """Run a scenario with a client on the client's host."""
        key = self.admin_key.read_text().strip()

        def run() -> T:
            with Client(ADDRESSES, ca_file=str(self.ca_file), api_key=key) as client:
                return scenario(client)

        return self.client.call(run)

    def eventually(self, description: str, condition: Callable[[], bool], timeout: float = 30.0) -> None:
        for _ in range(int(timeout / 0.1)):
            if condition():
                return
            try:
                self._worker.wait(0.1)
            except ProcessFailed:
                pass  # The worker is still running, so poll again.
        raise AssertionError(f"not within {timeout:g} s: {description}\n{self.logs()}")

    def logs(self) -> str:
        return "\n".join(process.tail() for process in (*self._processes.values(), self._worker))


def init(folder: Path, hosts: Sequence[str], later: Sequence[str] = ()) -> Path:
    """Create a directory of configuration, certificates and keys for each host.

    The names in ``later`` are only added to the certificates.
    """
    options = [f"--host={host}" for host in hosts] + [f"--later={host}" for host in later]
    process = tq("config", "init", str(folder), *options)
    assert process.returncode == 0, process.stderr
    return folder


def ask(host: Host, path: str, key: str = "", *, port: int = METRICS, timeout: float = 2) -> tuple[int, Any]:
    """Send a GET request from the broker's own host. Return the status and body, or ``(0, {})`` on failure."""

    def get() -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {key}"} if key else {})
            response = connection.getresponse()
            return response.status, json.load(response)
        except OSError, http.client.HTTPException:
            return 0, {}
        finally:
            connection.close()

    return host.call(get)
