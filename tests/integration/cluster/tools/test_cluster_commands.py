"""``make cluster`` and its related commands, on free ports and in a temporary directory."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Event
from time import perf_counter
from types import SimpleNamespace

import psutil
import pytest

from cluster import spec, up
from cluster.up import Cluster, Node
from tests.integration.cluster.processes import ROOT, find_free_ports, tq
from tq import Client
from tq.errors import ConfigError

SECONDS_MAX = 60.0


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    """The path of a three-node cluster file. Processes that are still running after the test are killed."""
    path = tmp_path / "three.toml"
    path.write_text(cluster_toml(find_free_ports(9)))
    yield path
    cluster = Cluster(spec.read(path))
    for managed in (*cluster.nodes, cluster.proxy):
        managed.signal(signal.SIGKILL)


def cluster_toml(ports: list[int]) -> str:
    nodes = [
        f'[[nodes]]\nid = "n{number + 1}"\nlisten = "127.0.0.1:{ports[3 * number]}"\n'
        f'peer_listen = "127.0.0.1:{ports[3 * number + 1]}"\nmetrics_listen = "127.0.0.1:{ports[3 * number + 2]}"\n'
        for number in range(len(ports) // 3)
    ]
    settings = 'cluster = { profile = "fast" }\nhttp = { listen = "" }\nlimits = { disk_free_min_bytes = 0 }'
    return f'folder = "data"\n[settings]\n{settings}\n' + "".join(nodes)


def run(module: str, file: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", f"cluster.{module}", "--file", str(file), *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )


def run_successfully(module: str, file: Path, *arguments: str) -> str:
    result = run(module, file, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def eventually(description: str, condition: object) -> None:
    deadline = perf_counter() + SECONDS_MAX
    while not condition():  # type: ignore[operator]
        assert perf_counter() < deadline, description
        Event().wait(0.05)


def read_nodes(file: Path) -> list[Node]:
    return Cluster(spec.read(file)).nodes


def test_background_cluster_starts_recovers_and_stops(file: Path) -> None:
    """``up`` returns once there is a leader, a second ``up`` restarts a killed node, and ``--down`` stops all nodes."""
    output = run_successfully("up", file, "--background")
    cluster = Cluster(spec.read(file))
    assert re.search(r"n\d is the leader", output)
    assert cluster.spec.addresses in output
    with Client(cluster.spec.addresses) as client:
        task = client.submit("echo", b"kept")
    pids = {node.name: node.pid for node in cluster.nodes}

    assert "SIGKILL" in run_successfully("faults", file, "kill", "leader")
    killed = next(node for node in cluster.nodes if node.pid is None)
    second_output = run_successfully("up", file, "--background")
    assert f"{killed.name} started" in second_output
    assert second_output.count("already running") == 2
    assert {node.name for node in cluster.nodes if node.pid == pids[node.name]} == set(pids) - {killed.name}

    assert "paused" in run_successfully("faults", file, "pause", "n1")
    assert psutil.Process(cluster.nodes[0].pid).status() == psutil.STATUS_STOPPED
    assert "stopped n1, n2, n3" in run_successfully("up", file, "--down")  # This includes the paused node.
    assert all(node.pid is None for node in cluster.nodes)
    assert "no nodes are running" in run_successfully("up", file, "--down")

    run_successfully("up", file, "--background")
    with Client(cluster.spec.addresses) as client:
        assert client.get(task.id).state == "pending"


def test_foreground_follows_the_logs_until_ctrl_c(file: Path) -> None:
    out = file.with_name("out.txt")
    with out.open("wb") as sink:
        shell = subprocess.Popen([sys.executable, "-m", "cluster.up", "--file", str(file)], cwd=ROOT, stdout=sink)
    try:
        eventually("the cluster starts", lambda: "Ctrl-C" in out.read_text() or shell.poll() is not None)
        second = run("up", file)
        assert second.returncode == 1
        assert "already running" in second.stderr
        assert "make cluster-down" in second.stderr
        run_successfully("faults", file, "kill", "n2")
        eventually("the exit is reported", lambda: "cluster | n2 has exited" in out.read_text())
        run_successfully("faults", file, "start", "n2")
        eventually("the restart is reported", lambda: out.read_text().count("cluster | n2 is running again") == 1)
        eventually("the restarted node is serving", lambda: read_nodes(file)[1].role() is not None)
        shell.send_signal(signal.SIGINT)
        assert shell.wait(SECONDS_MAX) == 0
    finally:
        shell.kill()
    assert all(node.pid is None for node in read_nodes(file))
    lines = out.read_text().splitlines()
    assert all(re.match(r"(n[123]|cluster) \| ", line) for line in lines)
    for node in ("n1", "n2", "n3"):  # Each node's final log line must be shown.
        assert any(line.startswith(f"{node} | ") and "stopped" in line for line in lines), node


def test_port_in_use_is_reported_and_no_node_keeps_running(file: Path) -> None:
    taken = spec.read(file).nodes[2].listen
    host, _, port = taken.rpartition(":")
    with socket.create_server((host, int(port))):
        background, foreground = run("up", file, "--background"), run("up", file)
    for result in (background, foreground):
        assert result.returncode == 1
        assert "cannot start n3" in result.stderr
        assert "leader" not in result.stdout
        assert taken in result.stdout + result.stderr
    assert all(node.pid is None for node in read_nodes(file))


def test_partitioned_leader_steps_down_and_rejoins(file: Path) -> None:
    run_successfully("up", file, "--background", "--links")
    cluster = Cluster(spec.read(file))
    leader = cluster.node("leader")
    rest = [node for node in cluster.nodes if node is not leader]
    run_successfully("faults", file, "cut", leader.name)
    eventually("another node is the leader", lambda: "leader" in [node.role() for node in rest])
    eventually("the old leader steps down", lambda: leader.role() is None)
    with Client(",".join(node.spec.listen for node in rest)) as client:
        assert client.submit("echo", b"x").outcome == "created"
    run_successfully("faults", file, "heal", leader.name)
    eventually("the old leader is a follower", lambda: leader.role() == "follower")


def test_stopped_leader_transfers_leadership_first(file: Path) -> None:
    # On a busy machine, the fast profile's election timeout can expire during the transfer.
    file.write_text(file.read_text().replace('profile = "fast"', 'profile = "default"'))
    run_successfully("up", file, "--background")
    cluster = Cluster(spec.read(file))
    leader = cluster.node("leader")
    with Client(cluster.spec.addresses) as client:
        run_successfully("faults", file, "stop", leader.name)
        assert client.submit("echo", b"x").outcome == "created"
    log = leader.log.read_text()
    transfer = re.search(r"transferring leadership .*to=(n\d)", log)
    assert transfer, log
    # The chosen node must win the very next term. Unrelated elections before or after the transfer do not matter.
    term = int(re.findall(r"became leader .*term=(\d+)", log)[-1])
    successor_log = cluster.node(transfer.group(1)).log.read_text()
    assert re.search(rf"became leader .*term={term + 1}\b", successor_log), successor_log
    assert "stopped" in log[transfer.end() :]


def test_invalid_fault_commands_are_reported(file: Path) -> None:
    run_successfully("up", file, "--background")
    assert "make cluster LINKS=1" in run("faults", file, "cut", "n1").stderr
    assert "n9. The nodes are n1, n2, n3" in run("faults", file, "kill", "n9").stderr
    assert "already running" in run("faults", file, "start", "n1").stderr
    run_successfully("faults", file, "stop", "n1")
    assert "is not running" in run("faults", file, "pause", "n1").stderr


def test_reused_pid_is_not_signalled(file: Path) -> None:
    cluster = Cluster(spec.read(file))
    cluster.spec.folder.mkdir()
    (cluster.spec.folder / "n1.pid").write_text(f"{os.getpid()}\n")
    assert cluster.nodes[0].pid is None
    assert not cluster.nodes[0].signal(0)


def test_any_node_reports_the_status_with_one_node_down(file: Path) -> None:
    run_successfully("up", file, "--background")
    cluster = spec.read(file)
    run_successfully("faults", file, "kill", "n3")
    for node in cluster.nodes[:2]:
        result = tq("cluster-status", "--output", "json", brokers=node.listen)
        assert result.returncode == 0, result.stderr
        status = json.loads(result.stdout)
        assert [row["reachable"] for row in status["nodes"]] == [True, True, False]
        assert status["may_lose"] == 0


# ---- the cluster file ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("folder = 'data'", "nodes must have"),
        ("folder = 'data'\nnode = 1", "unknown key node"),
        ("nodes = [{}]", "folder must be"),
        ("folder = 'data'\nnodes = [{id = 'n1'}]", "exactly the keys id, listen"),
        ("folder = [", "cannot read"),
    ],
)
def test_invalid_cluster_file_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "x.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=message):
        spec.read(path)


def test_two_node_cluster_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "two.toml"
    path.write_text(cluster_toml(find_free_ports(6)))
    with pytest.raises(ConfigError, match="a cluster must have 1, 3, 5 or 7"):
        spec.write(spec.read(path))


def test_writing_again_keeps_the_secret(file: Path) -> None:
    cluster = spec.read(file)
    spec.write(cluster)
    secret = (cluster.folder / spec.SECRET).read_text()
    assert (cluster.folder / spec.SECRET).stat().st_mode & 0o077 == 0
    spec.write(cluster)
    assert (cluster.folder / spec.SECRET).read_text() == secret


def test_three_toml_has_the_documented_ports() -> None:
    nodes = spec.read(spec.DEFAULT_FILE).nodes
    assert [node.listen for node in nodes] == ["127.0.0.1:7379", "127.0.0.1:7389", "127.0.0.1:7399"]
    assert [node.peer_listen for node in nodes] == ["127.0.0.1:7380", "127.0.0.1:7390", "127.0.0.1:7400"]
    assert [node.metrics_listen for node in nodes] == ["127.0.0.1:9091", "127.0.0.1:9092", "127.0.0.1:9093"]


def test_cluster_ignores_the_identity_of_a_real_broker(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = file.parent / "real"
    monkeypatch.setenv("TQ_NODE__ID", "tq-0")
    monkeypatch.setenv("TQ_NODE__DATA_DIR", str(real))
    monkeypatch.setenv("TQ_CLUSTER__BOOTSTRAP", "false")
    run_successfully("up", file, "--background")
    assert not real.exists()


def test_slow_start_has_no_time_limit_and_a_failure_shows_every_log(file: Path, monkeypatch, capsys) -> None:
    cluster, pids, hours = Cluster(spec.read(file)), dict.fromkeys(["n1", "n2", "n3"], 1), [0]
    cluster.spec.folder.mkdir()
    for node in cluster.nodes:
        node.log.write_text(f"line of {node.name}")
    with monkeypatch.context() as patch:
        patch.setattr(up, "time", SimpleNamespace(perf_counter=lambda: 3_600 * len(hours)))
        patch.setattr(up, "pause", lambda: hours.append(0))
        patch.setattr(Node, "pid", property(lambda node: pids[node.name]))
        patch.setattr(Node, "role", lambda node: "leader" if len(hours) > 3 and node.name == "n2" else None)
        assert cluster.wait_for_leader().name == "n2"
        assert str(cluster.spec.folder) in capsys.readouterr().out
        pids["n1"] = None
        with pytest.raises(up.ClusterError) as caught:
            cluster.wait_for_leader()
    assert all(f"line of {name}" in str(caught.value) for name in pids)
