"""tq doctor: findings of a node and its cluster, what they say, and the exit code."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.support.certificates import Signer
from tests.unit.cli.fake import FakeClient, run
from tq.errors import BrokerUnavailable, Unauthenticated
from tq.testing import memory_broker

NODE = {"id": "n1", "role": "leader", "reachable": True, "lag": 0, "version": "2.0"}


def status(*nodes: dict[str, Any], may_lose: int = 1, leader: str | None = "n1") -> dict[str, Any]:
    cluster = {"id": "c1", "name": "tq", "leader": leader, "term": 3, "answered_by": "n1"}
    return {"cluster": cluster, "may_lose": may_lose, "nodes": list(nodes)}


def calm(**answers: Any) -> FakeClient:
    """Nothing waits or has failed."""
    return FakeClient(**{"queues": [], "failures": [], "crons": [], **answers})


MACHINE = status({**NODE, "id": "broker1"})
HEALTHY = status(NODE, {**NODE, "id": "n2", "role": "follower"}, {**NODE, "id": "n3", "role": "follower"})


def test_a_healthy_cluster() -> None:
    found = run(calm(cluster_status=HEALTHY), "doctor")
    assert found.exit_code == 0, found.stdout
    assert "FAIL" not in found.stdout


@pytest.mark.parametrize(
    ("answer", "words"),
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
def test_what_is_wrong_with_a_cluster(answer: Any, words: str) -> None:
    found = run(calm(cluster_status=answer), "doctor", "--output", "json")
    assert found.exit_code == 1
    told = json.loads(found.stdout)
    texts = [row["text"] for row in told["findings"] if row["state"] == "wrong"]
    assert len(texts) == told["wrong"]
    assert any(words in text for text in texts)


def test_a_node_is_examined_and_its_cluster_asked(tmp_path: Path) -> None:
    file = tmp_path / "n1.toml"
    file.write_text(
        '[node]\nid = "n1"\ndata_dir = "data"\nlisten = "127.0.0.1:7999"\nmetrics_listen = "127.0.0.1:7998"\n'
    )
    client = calm(cluster_status=HEALTHY)
    found = run(client, "doctor", "--config", str(file))
    assert found.exit_code == 0, found.stdout
    assert "n1: disk: " in found.stdout
    assert client.connection is not None
    assert client.connection[0] == "127.0.0.1:7999"
    file.write_text('[node]\nid = "n1"\nlisten = "nowhere"\n')
    found = run(client, "doctor", "--config", str(file))
    assert (found.exit_code, found.stdout.count("FAIL")) == (1, 1)
    assert "cluster" not in found.stdout, "nobody knows where it is"


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """What ``tq config init`` writes for a machine."""
    hosts = ("--host=broker1", "--host=broker2", "--host=broker3")
    made = run(FakeClient(), "config", "init", str(tmp_path / "c"), *hosts, now=time.time)
    assert made.exit_code == 0, made.output
    return tmp_path / "c" / "broker1"


def test_a_node_lets_its_doctor_in_by_its_own_files(machine: Path) -> None:
    client = calm(cluster_status=MACHINE)
    found = run(client, "doctor", "--config", str(machine / "broker.toml"))
    assert found.exit_code == 0, found.output
    assert client.access == {"ca_file": str(machine / "ca.pem"), "api_key": machine / "admin.key"}


def test_a_node_outside_of_the_cluster_is_told_how_it_comes_in(machine: Path) -> None:
    new = {"id": "broker1", "reachable": True, "address": "broker1:7379", "peer": "broker1:7380"}
    for waiting, code in (([], 1), ([new], 0)):
        found = run(
            calm(cluster_status=status({**NODE, "newcomers": waiting})),
            "doctor",
            "--config",
            str(machine / "broker.toml"),
        )
        assert found.exit_code == code, found.output
        assert ("Start its broker and run `tq cluster add broker1`" in found.stdout) == (not waiting)


def test_a_rejected_node_is_told_the_reason(machine: Path) -> None:
    rejecting = status({**NODE, "peers": {"broker1": {"refused": "it has foreign data"}}})
    found = run(calm(cluster_status=rejecting), "doctor", "--config", str(machine / "broker.toml"))
    assert "broker1: status: it has foreign data" in found.stdout


def test_an_announced_address_that_does_not_work_is_a_finding(machine: Path) -> None:
    def answer() -> dict[str, Any]:
        if client.connection is not None and client.connection[0] == "broker1:1":
            raise BrokerUnavailable("Connection refused")
        return status({**NODE, "id": "broker1", "address": "broker1:1"}, NODE, {**NODE, "id": "n3"})

    client = calm(cluster_status=answer)
    found = run(client, "doctor", "--config", str(machine / "broker.toml"), "--output", "json")
    assert [row["about"] for row in json.loads(found.stdout)["findings"] if row["state"] == "wrong"] == ["address"]


def test_a_key_with_which_no_broker_starts_is_named(machine: Path) -> None:
    (machine / "admin.key").chmod(0o644)
    found = run(calm(cluster_status=HEALTHY), "doctor", "--config", str(machine / "broker.toml"))
    assert found.exit_code == 1
    assert "FAIL auth.admin_key_file" in found.stdout


def test_what_clients_will_refuse_is_a_finding(machine: Path) -> None:
    (machine / "node.key").chmod(0o644)
    other = machine.with_name("broker2")
    (machine / "ca.pem").write_text(Signer(other).ca.cert_pem.bytes().decode())
    found = run(calm(cluster_status=HEALTHY), "doctor", "--config", str(machine / "broker.toml"))
    assert found.exit_code == 1
    assert found.stdout.count("chmod 600") == 1, "once"
    assert "FAIL broker1: configuration: clients may reject this node's certificate: " in found.stdout


def test_half_a_pair_is_named(machine: Path) -> None:
    """As a program leaves it that has written the new certificate, and not yet its key."""
    (machine / "node.pem").write_bytes((machine.with_name("broker2") / "node.pem").read_bytes())
    found = run(calm(cluster_status=HEALTHY), "doctor", "--config", str(machine / "broker.toml"))
    assert found.exit_code == 1
    assert "key_file does not match the certificate in cert_file" in found.stdout


def test_what_was_typed_comes_before_the_files_of_the_node(machine: Path) -> None:
    client = calm(cluster_status=HEALTHY)
    run(client, "doctor", "--config", str(machine / "broker.toml"), "--api-key-file", "/mine.key")
    assert client.access == {"ca_file": str(machine / "ca.pem"), "api_key": Path("/mine.key")}


def test_the_key_of_a_node_goes_to_no_address_that_its_configuration_does_not_name(machine: Path) -> None:
    client = calm(cluster_status=HEALTHY)
    run(client, "doctor", "--config", str(machine / "broker.toml"), "--brokers", "127.0.0.1:1")
    assert client.access == {}


def test_of_a_cluster_that_does_not_form_each_node_is_asked() -> None:
    """The one that stands in the way may be known to one of them only."""
    waits = status(NODE, leader=None)
    answers = iter(["n1 waits for n2", "n1 waits for n2", "n2 waits for n3 (its version of tq is too old)"])

    def answer() -> dict[str, Any]:
        return {**waits, "cluster": {**waits["cluster"], "waits": next(answers)}}

    found = run(calm(cluster_status=answer), "doctor", "--brokers", "127.0.0.1:1,127.0.0.1:2")
    assert found.exit_code == 1
    assert found.stdout.count("not formed") == 2
    assert "too old" in found.stdout


def test_what_waits_for_somebody_is_told_too() -> None:
    found = run(FakeClient(cluster_status=HEALTHY, crons=[]), "doctor")
    assert found.exit_code == 1
    assert "FAIL No worker takes tasks from queue mail, and 8 tasks" in found.stdout
    assert "note 2 dead tasks" in found.stdout, "that can wait until morning"


def test_a_schedule_that_does_not_do_what_it_says_is_named() -> None:
    with memory_broker() as broker:
        good = broker.client.set_cron("good", "@every 90m", "echo")
    old = attrs.evolve(good, name="old", expression="*/90 * * * *")
    found = run(calm(cluster_status=HEALTHY, crons=[good, old]), "doctor")
    assert found.exit_code == 0, found.stdout
    assert "old ('*/90 * * * *'): " in found.stdout
    assert '"@every 90m"' in found.stdout
    assert "good" not in found.stdout
