"""Add and remove machines under load, using the exact commands in docs/operations/membership.md."""

import shutil
import threading
from pathlib import Path

import pytest

from tests.integration.cluster.processes import LOAD_PAUSE_S, ROOT, eventually
from tests.system.hosts.machines import Machines, documented_commands
from tests.system.hosts.network import Network, skip_reason
from tq import Client
from tq.broker.server.addresses import UNIX_SOCKET_NAME
from tq.devserver.processes import TQ_COMMAND
from tq.errors import TqError

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))


@pytest.mark.timeout(600)
def test_cluster_grows_shrinks_and_replaces_all_nodes(tmp_path: Path) -> None:
    """All accepted tasks complete, although a client and a worker are configured with only a host that dies."""
    accepted: list[str] = []
    stop = threading.Event()
    with Network(tmp_path) as network:
        machines = Machines(network, tmp_path)
        first, client_host = machines.hosts["broker1"], network.host("client")
        first.run("install", "-D", str(ROOT / "deploy" / "config" / "one.toml"), "/etc/tq/broker.toml")
        first.run("install", "-D", "/dev/null", "/var/lib/tq/new-cluster")
        machines.type("systemctl enable --now tq-broker")

        def submit_alone() -> None:
            with Client("127.0.0.1:7379") as client:
                accepted.append(client.submit("echo", b"x").id)

        def load() -> None:
            with machines.client("broker2") as client:
                while not stop.wait(LOAD_PAUSE_S):
                    try:
                        accepted.append(client.submit("echo", b"x").id)
                    except TqError:
                        continue  # The task was rejected or its outcome is unknown, so it is not counted.

        def nodes(at: str = "broker3") -> dict[str, str]:
            with machines.client(at) as client:
                return {
                    node["address"].partition(":")[0]: node["standing"] for node in client.cluster_status()["nodes"]
                }

        def voters(*numbers: int) -> dict[str, str]:
            return {f"broker{number}": "votes" for number in numbers}

        first.call(submit_alone)
        first.processes[0].stop()
        vm_snapshot = shutil.copytree(
            tmp_path / "broker1", tmp_path / "image", ignore=shutil.ignore_patterns(UNIX_SOCKET_NAME)
        )
        machines.type("systemctl start tq-broker")
        machines.follow("From one node to three")
        assert client_host.call(nodes) == voters(1, 2, 3)
        worker = client_host.process(
            "worker", [*TQ_COMMAND, "worker", "tq.samples", "--brokers", "broker2:7379"], machines.access
        )
        worker.start()
        loading = threading.Thread(target=client_host.call, args=(load,))
        loading.start()
        try:
            machines.follow("Add nodes")
            assert client_host.call(nodes) == voters(1, 2, 3, 4, 5)
            machines.follow("Remove nodes")
            for name in ("broker4", "broker5"):
                machines.hosts[name].processes[0].stop()
            *lines_before, remove = documented_commands("Replace a machine")
            for line in lines_before:
                machines.type(line)
            machines.lose("broker2")
            machines.type(remove)
            machines.type("tq cluster wait-ready")
            assert client_host.call(nodes) == voters(1, 3, 6)

            first.processes[0].kill()
            first.run("sh", "-ec", f"rm -r /var/lib/tq/* && cp -a {vm_snapshot}/. /var/lib/tq")
            first.processes[0].start()
            assert first.processes[0].wait(60) != 0, "a copy of the node from before it joined must not start"
            assert "older copy of its data directory" in first.processes[0].tail()

            for old, returning in (("n1", "broker4"), ("broker3", "broker5")):
                machines.type("systemctl start tq-broker", returning)
                machines.type(f"tq cluster add {returning}")
                assert (tmp_path / returning / "lost-1").is_dir()
                if returning == "broker5":
                    machines.type("tq cluster wait-ready")  # with a non-voting standby
                machines.type(f"tq cluster remove {old}")
            machines.lose("broker1", "broker3")
            assert client_host.call(nodes, "broker6") == voters(4, 5, 6)
            count = len(accepted)
            eventually("submissions continue", lambda: len(accepted) > count, worker)
        finally:
            stop.set()
            loading.join()

        def results() -> set[bytes | None]:
            with machines.client("broker6") as client:
                return {client.wait(id, 60).result for id in accepted}

        assert client_host.call(results) == {b"x"}
    assert len(accepted) > 10
