"""Tests for the findings and exit code of ``tq doctor``."""

import json
import time
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.support.certificates import Signer
from tests.unit.cli.fake import FakeClient, run
from tq import App
from tq.errors import BrokerUnavailable, Unauthenticated
from tq.testing import memory_broker

pytestmark = pytest.mark.usefixtures("substitute_free_ports")

NODE = {"id": "n1", "role": "leader", "reachable": True, "lag": 0, "version": "2.0"}


def status(*nodes: dict[str, Any], may_lose: int = 1, leader: str | None = "n1") -> dict[str, Any]:
    cluster = {"id": "c1", "name": "tq", "leader": leader, "term": 3, "answered_by": "n1"}
    return {"cluster": cluster, "may_lose": may_lose, "nodes": list(nodes)}


def make_idle_client(**answers: Any) -> FakeClient:
    """Return a client with no pending or failed tasks."""
    return FakeClient(**{"queues": [], "failures": [], "crons": [], **answers})


MACHINE = status({**NODE, "id": "broker1"})
HEALTHY = status(NODE, {**NODE, "id": "n2", "role": "follower"}, {**NODE, "id": "n3", "role": "follower"})


def test_healthy_cluster_passes() -> None:
    result = run(make_idle_client(cluster_status=HEALTHY), "doctor")
    assert result.exit_code == 0, result.stdout
    assert "FAIL" not in result.stdout


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (status({**NODE, "clock": "far"}, NODE, NODE), "clock"),
        (status(NODE, {**NODE, "version": "1.9"}, NODE), "1.9 and 2.0"),
        (
            status({**NODE, "revision": "3a867e22"}, {**NODE, "revision": "25ce1269"}, NODE),
            "2.0 (25ce1269) and 2.0 (3a867e22)",
        ),
        (
            status(
                {**NODE, "tzdata": "2026a"},
                {**NODE, "id": "n2", "tzdata": "2025b"},
                {**NODE, "id": "n3", "tzdata": "2026a"},
            ),
            "2025b on n2; 2026a on n1, n3",
        ),
        (
            status(NODE, NODE, {"id": "n3", "reachable": False, "reason": "silence"}, may_lose=0),
            "cannot be reached: silence",
        ),
        (status(NODE, NODE, NODE, leader=None), "no leader"),
        (BrokerUnavailable("cannot reach it"), "tq broker --config FILE"),
        (Unauthenticated("this cluster requires an API key"), "requires an API key"),
    ],
)
def test_cluster_problems_are_reported(answer: Any, expected: str) -> None:
    result = run(make_idle_client(cluster_status=answer), "doctor", "--output", "json")
    assert result.exit_code == 1
    document = json.loads(result.stdout)
    texts = [row["text"] for row in document["findings"] if row["state"] == "wrong"]
    assert len(texts) == document["wrong"]
    assert any(expected in text for text in texts)


def test_config_option_checks_the_node_and_its_cluster(tmp_path: Path) -> None:
    file = tmp_path / "n1.toml"
    file.write_text(
        '[node]\nid = "n1"\ndata_dir = "data"\nlisten = "127.0.0.1:7999"\nmetrics_listen = "127.0.0.1:7998"\n'
    )
    client = make_idle_client(cluster_status=HEALTHY)
    result = run(client, "doctor", "--config", str(file))
    assert result.exit_code == 0, result.stdout
    assert "n1: disk: " in result.stdout
    assert client.connection is not None
    assert client.connection[0] == "127.0.0.1:7999"
    file.write_text('[node]\nid = "n1"\nlisten = "nowhere"\n')
    result = run(client, "doctor", "--config", str(file))
    assert (result.exit_code, result.stdout.count("FAIL")) == (1, 1)
    assert "cluster" not in result.stdout, "the cluster's address is unknown"


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """Return a node directory written by ``tq config init``."""
    hosts = ("--host=broker1", "--host=broker2", "--host=broker3")
    created = run(FakeClient(), "config", "init", str(tmp_path / "c"), *hosts, now=time.time)
    assert created.exit_code == 0, created.output
    return tmp_path / "c" / "broker1"


def test_doctor_uses_the_nodes_own_credentials(machine: Path) -> None:
    client = make_idle_client(cluster_status=MACHINE)
    result = run(client, "doctor", "--config", str(machine / "broker.toml"))
    assert result.exit_code == 0, result.output
    assert client.access == {"ca_file": str(machine / "ca.pem"), "api_key": machine / "admin.key"}


def test_non_member_is_advised_to_join(machine: Path) -> None:
    new = {"id": "broker1", "reachable": True, "address": "broker1:7379", "peer": "broker1:7380"}
    for waiting, code in (([], 1), ([new], 0)):
        result = run(
            make_idle_client(cluster_status=status({**NODE, "newcomers": waiting})),
            "doctor",
            "--config",
            str(machine / "broker.toml"),
        )
        assert result.exit_code == code, result.output
        assert ("Start its broker and run `tq cluster add broker1`" in result.stdout) == (not waiting)


def test_rejected_node_is_shown_the_reason(machine: Path) -> None:
    rejecting = status({**NODE, "peers": {"broker1": {"refused": "it has foreign data"}}})
    result = run(make_idle_client(cluster_status=rejecting), "doctor", "--config", str(machine / "broker.toml"))
    assert "broker1: status: it has foreign data" in result.stdout


def test_unreachable_announced_address_is_reported(machine: Path) -> None:
    def answer() -> dict[str, Any]:
        if client.connection is not None and client.connection[0] == "broker1:1":
            raise BrokerUnavailable("Connection refused")
        return status({**NODE, "id": "broker1", "address": "broker1:1"}, NODE, {**NODE, "id": "n3"})

    client = make_idle_client(cluster_status=answer)
    result = run(client, "doctor", "--config", str(machine / "broker.toml"), "--output", "json")
    assert [row["about"] for row in json.loads(result.stdout)["findings"] if row["state"] == "wrong"] == ["address"]


def test_insecure_admin_key_file_is_reported(machine: Path) -> None:
    (machine / "admin.key").chmod(0o644)
    result = run(make_idle_client(cluster_status=HEALTHY), "doctor", "--config", str(machine / "broker.toml"))
    assert result.exit_code == 1
    assert "FAIL auth.admin_key_file" in result.stdout


def test_certificate_that_clients_reject_is_reported(machine: Path) -> None:
    (machine / "node.key").chmod(0o644)
    other = machine.with_name("broker2")
    (machine / "ca.pem").write_text(Signer(other).ca.cert_pem.bytes().decode())
    result = run(make_idle_client(cluster_status=HEALTHY), "doctor", "--config", str(machine / "broker.toml"))
    assert result.exit_code == 1
    assert result.stdout.count("chmod 600") == 1, "once"
    assert "FAIL broker1: configuration: clients may reject this node's certificate: " in result.stdout


def test_mismatched_certificate_and_key_are_reported(machine: Path) -> None:
    """A renewal tool leaves this state if it has written the new certificate but not yet its key."""
    (machine / "node.pem").write_bytes((machine.with_name("broker2") / "node.pem").read_bytes())
    result = run(make_idle_client(cluster_status=HEALTHY), "doctor", "--config", str(machine / "broker.toml"))
    assert result.exit_code == 1
    assert "key_file does not match the certificate in cert_file" in result.stdout


def test_command_line_credentials_take_precedence(machine: Path) -> None:
    client = make_idle_client(cluster_status=HEALTHY)
    run(client, "doctor", "--config", str(machine / "broker.toml"), "--api-key-file", "/mine.key")
    assert client.access == {"ca_file": str(machine / "ca.pem"), "api_key": Path("/mine.key")}


def test_admin_key_is_not_sent_to_other_addresses(machine: Path) -> None:
    client = make_idle_client(cluster_status=HEALTHY)
    run(client, "doctor", "--config", str(machine / "broker.toml"), "--brokers", "127.0.0.1:1")
    assert client.access == {}


def test_every_node_of_an_unformed_cluster_is_queried() -> None:
    """Only one of the nodes may know which peer is blocking the formation."""
    waits = status(NODE, leader=None)
    answers = iter(["n1 waits for n2", "n1 waits for n2", "n2 waits for n3 (its version of tq is too old)"])

    def answer() -> dict[str, Any]:
        return {**waits, "cluster": {**waits["cluster"], "waits": next(answers)}}

    result = run(make_idle_client(cluster_status=answer), "doctor", "--brokers", "127.0.0.1:1,127.0.0.1:2")
    assert result.exit_code == 1
    assert result.stdout.count("not formed") == 2
    assert "too old" in result.stdout


def test_queue_problems_are_reported() -> None:
    result = run(FakeClient(cluster_status=HEALTHY, crons=[]), "doctor")
    assert result.exit_code == 1
    assert "FAIL No worker takes tasks from queue mail, and 8 tasks" in result.stdout
    assert "note 2 dead tasks" in result.stdout, "dead tasks are not urgent"


def test_misleading_schedule_is_reported() -> None:
    with memory_broker() as broker:
        good = broker.client.set_cron("good", "@every 90m", "echo")
    old = attrs.evolve(good, name="old", expression="*/90 * * * *")
    result = run(make_idle_client(cluster_status=HEALTHY, crons=[good, old]), "doctor")
    assert result.exit_code == 0, result.stdout
    assert "old ('*/90 * * * *'): " in result.stdout
    assert '"@every 90m"' in result.stdout
    assert "good" not in result.stdout


def test_task_outside_its_declared_queue_is_reported() -> None:
    app = App()
    app.task(name="bill", queue="billing")(lambda: None)
    with memory_broker() as broker:
        broker.run(app)
        broker.client.submit("bill", queue="other")
        broker.advance(600)
        result = run(broker.client, "doctor")
    assert "billing" in result.stdout


@pytest.mark.parametrize(("level", "exit_code"), [("note", 0), ("warning", 1), ("urgent", 1)])
def test_only_a_nodes_note_passes(level: str, exit_code: int) -> None:
    node = {**NODE, "warnings": ["xyzzy"], "warning_levels": [level]}
    result = run(make_idle_client(cluster_status=status(node, *HEALTHY["nodes"][1:])), "doctor")
    assert (result.exit_code, "xyzzy" in result.stdout) == (exit_code, True)
