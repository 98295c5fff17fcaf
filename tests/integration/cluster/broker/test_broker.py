"""The broker process: startup, startup errors, shutdown, durability and monitoring endpoints."""

import http.client
import json
import os
import socket
import threading
import uuid
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Sandbox, Wire, eventually, find_free_ports
from tq import Client, TaskSpec, limits
from tq.errors import BrokerUnavailable, DiskFull, NotFound
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m

JSON_LOGS = {**SHORT_LEASES, "log": {"format": "json", "level": "info"}}
METRICS = {
    "tq_tasks",
    "tq_tasks_pending",
    "tq_tasks_running",
    "tq_queue_oldest_ready_seconds",
    "tq_raft_term",
    "tq_raft_is_leader",
    "tq_raft_commit_index",
    "tq_raft_applied_index",
    "tq_raft_fsync_seconds",
    "tq_workers",
    "tq_leases_expired",
    "tq_stale_results",
    "tq_disk_free_bytes",
    "tq_connections",
}


def log_records(broker: Broker) -> list[dict[str, Any]]:
    """Parse the broker's log, in which every line must be JSON."""
    return [json.loads(line) for line in broker.log.read_text().splitlines()]


def last_event(broker: Broker, name: str) -> dict[str, Any]:
    """Return the last log record of the event ``name``."""
    return [row for row in log_records(broker) if row["event"] == name][-1]


# ---- stop and start --------------------------------------------------------------------------------


def test_sigterm_checkpoints_all_applied_entries(sandbox: Sandbox) -> None:
    broker = sandbox.broker({**JSON_LOGS, "storage": {"checkpoint_ms": 10_000}})
    broker.start_ready()
    with Client(broker.address) as client:
        ids = [item.id for item in client.submit_many([TaskSpec("t", queue="q") for _ in range(500)])]
        cluster = client.cluster_id
        assert broker.stop() == 0
        stopped = last_event(broker, "broker stopped")["applied"]
        broker.start_ready()
        assert last_event(broker, "broker started")["applied"] == stopped, (
            "the restart must not replay any journal entries"
        )
        assert [client.get(key).state for key in ids[::100]] == ["pending"] * 5
        assert client.cluster_id == cluster
        # The only entries applied since the restart are those that a new leader writes.
        assert client.stats()["applier"]["entries"] <= 3


def test_stopping_broker_sends_goaway_and_responds_to_pending_requests(sandbox: Sandbox) -> None:
    # The worker sends no heartbeats, so a short session would expire on a busy machine.
    broker = sandbox.broker({**SHORT_LEASES, "leases": {"session_ms": 120_000}})
    broker.start_ready()
    ids = {rid: uuid.uuid4().bytes for rid in range(10, 910)}
    session = uuid.uuid4().bytes
    with Wire(broker.address) as wire, Wire(broker.address) as worker:
        worker.send(m.RegisterWorker(1, session, "w", ["none"], ["q"], {}))
        worker.receive(1)
        worker.send(m.ClaimTask(2, session, 1, ["q"], 1, 20_000), m.Ping(3))
        assert [reply.rid for reply in worker.receive(1)] == [3], "the broker has received the claim before the ping"
        wire.send(*(m.SubmitTask(rid, [encode(Spec(id, "t", b"x"))]) for rid, id in ids.items()), m.Ping(4))
        replies = []
        # A stopping broker need not answer the requests that it has not read yet.
        while not any(reply.rid == 4 for reply in replies):
            replies.append(wire.receive(1)[0])
        broker.terminate()
        replies += wire.rest()
        parked = worker.rest()
    assert broker.wait(20) == 0
    assert any(isinstance(reply, m.GoAway) for reply in replies)
    responses = [reply for reply in replies if not isinstance(reply, m.GoAway) and reply.rid != 4]
    assert {reply.rid for reply in responses} == set(ids), "each request must get a response"
    assert len(responses) == len(ids)
    rejected = {reply.rid for reply in responses if isinstance(reply, m.ErrorReply)}
    assert all(reply.error[0] == BrokerUnavailable.code for reply in responses if reply.rid in rejected)
    assert [type(message) for message in parked] == [m.GoAway, m.ClaimReply]
    broker.start_ready()
    with Client(broker.address) as client:
        stored = {uuid.UUID(task.id).bytes for task in client.list_all()}
    assert stored == {id for rid, id in ids.items() if rid not in rejected}


def test_stopping_broker_waits_for_a_slow_reader_and_is_not_ready(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    payload = b"p" * (8 * limits.MIB)
    with Client(broker.address) as client, Wire(broker.address, receive_bytes=64 * limits.KIB) as slow:
        key = uuid.UUID(client.submit("t", payload, queue="q").id).bytes
        slow.send(m.GetTask(1, key, 1, 0, False), m.GetTask(2, key, 1, 0, False))
        slow.socket.recv(1, socket.MSG_PEEK)  # Wait until the first response starts to arrive.
        broker.terminate()
        eventually("the readiness check fails", lambda: broker.http("/health/ready")[0] == 503, broker, timeout=8)
        assert broker.http("/health/live")[0] == 200
        replies = slow.rest()
    assert broker.wait(20) == 0
    assert [reply.task["payload"] for reply in replies if isinstance(reply, m.GetReply)] == [payload, payload]


def test_acknowledged_tasks_survive_kills(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    acknowledged: list[str] = []
    last_indexes = []
    for _ in range(3):
        enough = threading.Event()

        def submit(enough: threading.Event = enough) -> None:
            with Client(broker.address, unreachable_timeout=0.1, timeout=0.5) as client:
                for number in range(100_000):
                    try:
                        acknowledged.append(client.submit("t", b"%d" % number, queue="q").id)
                    except BrokerUnavailable:
                        return
                    if number == 300:
                        enough.set()

        thread = threading.Thread(target=submit)
        thread.start()
        assert enough.wait(30), broker.tail()
        broker.kill()
        thread.join()
        broker.start_ready()
        with Client(broker.address) as client:
            stored = {task.id for task in client.list_all(queue="q")}
            last_indexes.append(client.last_index)
        assert set(acknowledged) <= stored
        assert len(stored) - len(set(acknowledged)) <= 3, "each kill can leave one unacknowledged task"
    assert last_indexes == sorted(last_indexes)


# ---- startup errors --------------------------------------------------------------------------------


def start_failing_broker(
    sandbox: Sandbox, settings: dict[str, dict[str, Any]], name: str = "second"
) -> tuple[int, str]:
    """Start a broker that must fail, and return its exit code and log."""
    broker = sandbox.broker(settings, name)
    broker.start()
    return broker.wait(20), broker.log.read_text()


def test_second_broker_on_a_data_directory_is_rejected(sandbox: Sandbox, shared_broker: Broker) -> None:
    broker = shared_broker
    code, text = start_failing_broker(sandbox, {"node": {"data_dir": str(broker.data)}})
    assert code == 1
    assert "in use by another broker" in text
    assert str(broker.data) in text
    assert "Traceback" not in text
    with Client(broker.address) as client:
        assert client.submit("t").outcome == "created"


def test_public_address_requires_a_certificate(sandbox: Sandbox) -> None:
    code, text = start_failing_broker(sandbox, {"node": {"listen": f"0.0.0.0:{find_free_ports(1)[0]}"}})
    assert code == 2
    assert "`tq certs issue`" in text
    assert "Traceback" not in text


@pytest.mark.parametrize("field", ["listen", "metrics_listen"])
def test_port_in_use_is_reported(sandbox: Sandbox, field: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        code, text = start_failing_broker(sandbox, {"node": {field: address}})
    assert code == 1
    assert f"node.{field}" in text
    assert address in text
    assert "Address already in use" in text
    assert "Traceback" not in text


def test_unusable_data_directory_is_reported(sandbox: Sandbox, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    code, text = start_failing_broker(sandbox, {"node": {"data_dir": str(file)}})
    assert code == 1
    assert str(file) in text
    assert "Traceback" not in text


def test_data_directory_of_another_node_is_rejected(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    assert broker.stop() == 0
    code, text = start_failing_broker(sandbox, {"node": {"data_dir": str(broker.data)}})
    assert code == 1
    assert 'belongs to node "broker"' in text
    assert "Traceback" not in text


def test_corrupt_journal_prevents_startup(sandbox: Sandbox) -> None:
    broker = sandbox.broker({**SHORT_LEASES, "storage": {"checkpoint_ms": 10_000}})
    broker.start_ready()
    with Client(broker.address) as client:
        for _ in range(20):
            client.submit("t", b"some payload")
    broker.kill()
    (segment,) = [path for path in broker.data.rglob("*") if path.is_file() and b"some payload" in path.read_bytes()]
    data = bytearray(segment.read_bytes())
    data[data.index(b"some payload")] ^= 1
    segment.write_bytes(data)
    broker.start()
    assert broker.wait(20) == 1
    text = broker.log.read_text().split("leader is ready")[-1]
    assert segment.name in text
    assert "Traceback" not in text


# ---- malformed input -------------------------------------------------------------------------------


def test_malformed_input_closes_only_its_connection(shared_broker: Broker) -> None:
    broker = shared_broker
    host, _, port = broker.address.rpartition(":")
    with Client(broker.address) as client, Wire(broker.address) as wire:
        client.submit("t")
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 64, b"\x00\x00\x00\x00", os.urandom(4_096)):
            with socket.create_connection((host, int(port)), 15) as peer:
                peer.sendall(garbage)
                peer.shutdown(socket.SHUT_WR)
                while peer.recv(65_536):
                    pass
        wire.socket.sendall(b"\x00\x00\x00\x05\x7fhello")
        assert isinstance(wire.rest()[-1], m.ErrorReply)
        assert client.submit("t").outcome == "created"
        eventually("the malformed connections are closed", lambda: client.stats()["connections"] == 1, broker)


# ---- disk space ------------------------------------------------------------------------------------


def test_low_disk_space_rejects_only_submissions(sandbox: Sandbox) -> None:
    first = sandbox.broker(SHORT_LEASES)
    first.start_ready()
    with Client(first.address) as client:
        ids = [item.id for item in client.submit_many([TaskSpec("t", b"x", queue="q") for _ in range(4)])]
    assert first.stop() == 0
    node = {"id": first.name, "data_dir": str(first.data)}
    settings = {**SHORT_LEASES, "limits": {"disk_free_min_bytes": 1 << 59}, "node": node}
    low = sandbox.broker(settings, "low")
    low.start_ready()
    with Client(low.address) as client:
        with pytest.raises(DiskFull, match="disk_free_min_bytes") as caught:
            client.submit("t", queue="q")
        assert caught.value.retryable
        assert caught.value.retry_after
        with client.register_worker(["t"], ["q"]) as session:
            done, failed = session.claim(2)
            assert session.complete(done, b"1") == "applied"
            assert session.fail(failed, "no", permanent=True) == "applied"
        assert client.get(ids[0]).state == "completed"
        assert client.retry(ids[1]) == "pending"
        assert client.cancel(ids[2]) == "cancelled"
        assert client.purge_where(state="completed").done == 1
        with pytest.raises(NotFound):
            client.get(ids[0])
    samples = scrape_metrics(low)
    assert samples["tq_disk_is_low", ()] == 1
    assert low.is_ready(), "workers must be able to continue"


# ---- monitoring ------------------------------------------------------------------------------------


def scrape_metrics(broker: Broker) -> dict[tuple[str, tuple[str, ...]], float]:
    status, text = broker.http("/metrics")
    assert status == 200
    families = list(text_string_to_metric_families(text))
    assert {family.name for family in families} >= METRICS
    return {
        (sample.name, tuple(value for _name, value in sorted(sample.labels.items()))): sample.value
        for family in families
        for sample in family.samples
    }


def test_metrics_reflect_activity(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    with Client(broker.address) as client:
        client.submit_many([TaskSpec("t", queue="q", priority=priority) for priority in (10, 150, 150, 250)])
        session = client.register_worker(["t"], ["q"])
        first, second = session.claim(2)
        session.complete(first)
        samples = scrape_metrics(broker)
        assert samples["tq_tasks_total", ("created", "q")] == 4
        assert samples["tq_tasks_total", ("completed", "q")] == 1
        assert samples["tq_tasks_pending", ("low", "q")] == 1
        assert samples["tq_tasks_pending", ("normal", "q")] == 1
        assert samples["tq_tasks_pending", ("high", "q")] == 0
        assert samples["tq_tasks_running", ("q",)] == 1
        assert samples["tq_queue_oldest_ready_seconds", ("q",)] >= 0
        assert samples["tq_workers", ()] == 1
        assert samples["tq_raft_is_leader", ()] == 1
        assert samples["tq_raft_applied_index", ()] == samples["tq_raft_commit_index", ()] == client.last_index
        eventually("the lease expires", lambda: scrape_metrics(broker)["tq_leases_expired_total", ()] == 1, broker)
        assert isinstance(session.complete_many([(second, b"")])[0], Exception)
        assert scrape_metrics(broker)["tq_stale_results_total", ()] == 1


def test_health_endpoints(shared_broker: Broker) -> None:
    broker = shared_broker
    status, text = broker.http("/health/live")
    assert (status, json.loads(text)) == (200, {"live": True})
    status, text = broker.http("/health/ready")
    assert (status, json.loads(text)) == (200, {"ready": True, "role": "leader", "leader": "broker"})
    status, text = broker.http("/metrics/")
    assert status == 404
    assert "/health/ready" in text
    connection = http.client.HTTPConnection(broker.metrics_address, timeout=5)
    connection.request("POST", "/metrics")
    assert connection.getresponse().status == 405
    connection.close()
    host, _, port = broker.metrics_address.rpartition(":")
    with socket.create_connection((host, int(port)), 15) as peer:
        peer.sendall(b"\x16\x03\x01 not HTTP\r\n\r\n")
        peer.shutdown(socket.SHUT_WR)
        while peer.recv(4_096):
            pass
    assert broker.http("/health/live")[0] == 200


def test_json_logs_have_context_in_each_line(sandbox: Sandbox) -> None:
    broker = sandbox.broker(JSON_LOGS)
    broker.start_ready()
    assert broker.stop() == 0
    rows = log_records(broker)
    assert [row["event"] for row in rows] == [
        "broker started",
        "became leader",
        "leader is ready",
        "broker stopping",
        "broker stopped",
    ]
    assert all(row["node"] == "broker" and row["level"] == "info" and row["timestamp"].endswith("Z") for row in rows)
    assert rows[0]["listen"] == broker.address
