"""``make cluster`` and its related commands, on free ports and in a temporary directory."""

import http.client
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from threading import Event
from time import perf_counter

import psutil
import pytest

from cluster import spec, up
from tests.integration.cluster.processes import ROOT, find_free_ports, tq
from tq import Client
from tq.errors import ConfigError

SECONDS_MAX = 60.0


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    """The path of a three-node cluster file. The cluster is stopped after the test."""
    path = tmp_path / "three.toml"
    path.write_text(cluster_toml(find_free_ports(9)))
    yield path
    up.down(spec.read(path))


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


def find_nodes(file: Path) -> dict[str, psutil.Process]:
    """Return the processes of the running brokers by node id."""
    cluster = spec.read(file)
    ids = {str(cluster.config(node.id)): node.id for node in cluster.nodes}
    processes = psutil.process_iter(["cmdline"])
    return {ids[word]: process for process in processes for word in process.info["cmdline"] or () if word in ids}


def read_role(node: spec.NodeSpec) -> str | None:
    with closing(http.client.HTTPConnection(node.metrics_listen, timeout=SECONDS_MAX)) as connection:
        connection.request("GET", "/health/ready")
        response = connection.getresponse()
        return json.loads(response.read())["role"] if response.status == 200 else None


def test_background_cluster_starts_recovers_and_stops(file: Path) -> None:
    """``up`` returns once there is a leader, a second ``up`` restarts a killed node, and ``--down`` stops all nodes."""
    output, cluster = run_successfully("up", file, "--background"), spec.read(file)
    assert re.search(r"n\d is the leader", output)
    assert cluster.addresses in output
    with Client(cluster.addresses) as client:
        task = client.submit("echo", b"kept")
    assert "already running" in run_successfully("up", file, "--background")

    assert "SIGKILL" in run_successfully("faults", file, "kill", "leader")
    survivors = find_nodes(file)
    (killed,) = {"n1", "n2", "n3"} - survivors.keys()
    assert f"{killed} started" in run_successfully("up", file, "--background")
    assert find_nodes(file).items() > survivors.items()

    for action, is_stopped in (("pause", True), ("resume", False), ("pause", True)):
        assert f"{action}d" in run_successfully("faults", file, action, "n1")
        eventually(action, lambda wanted=is_stopped: (find_nodes(file)["n1"].status() == "stopped") == wanted)
    assert "stopped all nodes" in run_successfully("up", file, "--down")
    assert not find_nodes(file)
    assert "SIGKILL" not in cluster.log.read_text()  # The paused node has shut down gracefully too.
    assert "no nodes are running" in run_successfully("up", file, "--down")

    run_successfully("up", file, "--background")
    with Client(cluster.addresses) as client:
        assert client.get(task.id).state == "pending"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_foreground_follows_the_logs_and_its_nodes_end_with_it(file: Path, number: signal.Signals) -> None:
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
        assert "cluster | n2 was killed" in out.read_text()
        assert "n2 started" in run_successfully("up", file, "--background")
        assert read_role(spec.read(file).nodes[1]) is not None
        shell.send_signal(number)
        assert shell.wait(SECONDS_MAX) == (0 if number == signal.SIGINT else -number)
    finally:
        shell.kill()
    eventually("all nodes exit", lambda: not find_nodes(file))
    lines = out.read_text().splitlines()
    assert all(re.match(r"(n[123]|cluster) \| ", line) for line in lines)
    for node in ("n1", "n2", "n3") if number == signal.SIGINT else ():  # Each node's final log line must be shown.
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
    assert not find_nodes(file)


def test_node_that_exits_during_the_start_stops_the_others(file: Path) -> None:
    (file.parent / "data").mkdir()
    (file.parent / "data" / "n2").write_text("not a directory")
    result = run("up", file, "--background")
    assert result.returncode == 1
    assert "n2 exited during startup" in result.stderr
    assert "n2 | " in result.stderr
    assert not find_nodes(file)


def test_partitioned_leader_steps_down_and_rejoins(file: Path) -> None:
    run_successfully("up", file, "--background", "--links")
    output, nodes = run_successfully("faults", file, "cut", "leader"), spec.read(file).nodes
    (leader,) = [node for node in nodes if node.id in output]
    rest = [node for node in nodes if node is not leader]
    eventually("another node is the leader", lambda: "leader" in map(read_role, rest))
    eventually("the old leader steps down", lambda: read_role(leader) is None)
    with Client(",".join(node.listen for node in rest)) as client:
        assert client.submit("echo", b"x").outcome == "created"
    run_successfully("faults", file, "heal", leader.id)
    eventually("the old leader is a follower", lambda: read_role(leader) == "follower")


def test_stopped_leader_transfers_leadership_first(file: Path) -> None:
    # On a busy machine, the fast profile's election timeout can expire during the transfer.
    file.write_text(file.read_text().replace('profile = "fast"', 'profile = "default"'))
    run_successfully("up", file, "--background")
    cluster = spec.read(file)

    def read_log(id: str) -> str:
        return "\n".join(line for line in cluster.log.read_text().splitlines() if line.startswith(f"{id} | "))

    with Client(cluster.addresses) as client:
        leader = re.findall(r"n\d", run_successfully("faults", file, "stop", "leader"))[0]
        assert client.submit("echo", b"x").outcome == "created"
    log = read_log(leader)
    transfer = re.search(r"transferring leadership .*to=(n\d)", log)
    assert transfer, log
    # The chosen node must win the very next term. Unrelated elections before or after the transfer do not matter.
    term = int(re.findall(r"became leader .*term=(\d+)", log)[-1])
    successor_log = read_log(transfer.group(1))
    assert re.search(rf"became leader .*term={term + 1}\b", successor_log), successor_log
    assert "stopped" in log[transfer.end() :]


def test_invalid_fault_commands_are_reported(file: Path) -> None:
    assert "make cluster" in run("faults", file, "kill", "n1").stderr
    run_successfully("up", file, "--background")
    assert "make cluster LINKS=1" in run("faults", file, "cut", "n1").stderr
    assert "'n9'. The nodes are n1, n2, n3" in run("faults", file, "kill", "n9").stderr
    assert "already running" in run("faults", file, "start", "n1").stderr
    run_successfully("faults", file, "stop", "n1")
    assert "is not running" in run("faults", file, "pause", "n1").stderr


def test_reused_pid_is_not_signalled(file: Path) -> None:
    cluster = spec.read(file)
    cluster.folder.mkdir()
    cluster.lock.write_text(f"{os.getpid()}\n")
    assert "no nodes are running" in run_successfully("up", file, "--down")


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
        ("folder = 'data'\nnodes = [{id = 'n1'}, {id = 'n2'}]", "exactly the keys id, listen"),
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
