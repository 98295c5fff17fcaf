"""gRPC on a real broker, asked by a client that grpcio's own tools have made."""

from __future__ import annotations

import importlib
import json
import re
import socket
import ssl
import sys
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pb2
from google.protobuf.empty_pb2 import Empty
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually, find_free_ports, tq
from tests.support.certificates import Signer
from tests.tools.docs import protoset
from tq import Client
from tq.client.operations.streams import Part, encode_part
from tq.config import parse_address

Stub = Any


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """What a user makes of the file."""
    folder = tmp_path_factory.mktemp("stubs")
    protoset.compile_to(f"--python_out={folder}", f"--grpc_python_out={folder}")
    sys.path.insert(0, str(folder))
    pb, calls = importlib.import_module("tq_pb2"), importlib.import_module("tq_pb2_grpc")
    yield SimpleNamespace(**vars(pb), TqStub=calls.TqStub)
    sys.path.remove(str(folder))


@pytest.fixture(scope="module")
def broker(shared_ground: Sandbox) -> Broker:
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    broker = shared_ground.broker({"grpc": {"listen": address}, "leases": {"lease_ms": 2_000, "heartbeat_ms": 500}})
    broker.grpc = address
    broker.start_ready()
    return broker


@pytest.fixture(scope="module")
def channel(broker: Broker) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(broker.grpc) as channel:
        grpc.channel_ready_future(channel).result(30)
        yield channel


@pytest.fixture
def stub(made: Any, channel: grpc.Channel) -> Stub:
    return made.TqStub(channel)


def test_a_task_from_submit_to_result(made: Any, stub: Stub, queue: str) -> None:
    task = made.Task(
        type="h", payload=b'{"n": 1}', content_type="application/json", queue=queue, idempotency_key=queue, tags=["a"],
        headers={"x": "y"}, retry=made.Retry(max_attempts=2), priority=0,
    )  # fmt: skip
    first, again = stub.SubmitTask(task), stub.SubmitTask(task)
    assert (first.outcome, again.outcome, again.id) == ("created", "duplicate", first.id)
    session = stub.OpenSession(made.OpenSessionRequest(types=["h"], queues=[queue]))
    claim = made.ClaimTasksRequest(id=session.id, seq=1, max=5, wait=5)
    (granted,) = stub.ClaimTasks(claim).items
    assert (granted.payload, granted.priority, dict(granted.headers)) == (b'{"n": 1}', 0, {"x": "y"})
    held = made.Held(id=granted.id, fence=granted.fence)
    assert not stub.SendHeartbeat(made.SendHeartbeatRequest(id=session.id, tasks=[held])).lost
    at = {"id": session.id, "task": granted.id, "fence": granted.fence}
    stub.ReportProgress(made.ReportProgressRequest(**at, done=0, total=2))
    stub.KeepCheckpoint(made.KeepCheckpointRequest(**at, data=b"half"))
    running = stub.GetTask(made.GetTaskRequest(id=first.id))
    assert (running.state, running.progress.total, running.checkpoint_bytes) == ("running", 2, 4)
    stub.KeepCheckpoint(made.KeepCheckpointRequest(**at))
    outcome = made.Outcome(id=granted.id, fence=granted.fence, outcome="completed", result=b"\xff")
    report = made.ReportResultsRequest(id=session.id, results=[outcome])
    assert stub.ReportResults(report).items == ["applied"]
    stub.CloseSession(made.CloseSessionRequest(id=session.id))
    ended = stub.GetTask(made.GetTaskRequest(id=first.id, wait=20))
    assert (ended.state, ended.result, ended.tags, ended.attempts_max) == ("completed", b"\xff", ["a"], 2)
    assert not ended.HasField("reason")
    assert stub.GetResult(made.GetResultRequest(id=first.id)).data == b"\xff"
    assert "completed" in stub.ExplainTask(made.ExplainTaskRequest(id=first.id)).why
    assert [info.id for info in stub.ListTasks(made.ListTasksRequest(filter=made.Filter(queue=queue))).items] == [
        first.id
    ]
    new = stub.RunTaskAgain(made.RunTaskAgainRequest(id=first.id))
    assert (new.state, new.id != first.id) == ("pending", True)


def test_many_at_once(made: Any, stub: Stub, queue: str) -> None:
    tasks = [made.Task(type="t", queue=queue), made.Task(type="t", queue=queue, depends_on=[made.After(task="0" * 32)])]
    good, bad = stub.SubmitTasks(made.SubmitTasksRequest(tasks=tasks)).items
    assert (good.outcome, bad.error.code) == ("created", "INVALID")
    some = made.Filter(queue=queue, state=["live"])
    dry = stub.CancelTasks(made.CancelTasksRequest(filter=some, dry_run=True))
    assert (dry.count, [info.id for info in dry.first]) == (1, [good.id])
    assert stub.CancelTasks(made.CancelTasksRequest(filter=some)).done == 1
    refused(lambda: stub.CancelTasks(made.CancelTasksRequest()), "INVALID_ARGUMENT", "INVALID", "at least one")


def test_a_promise_is_answered_by_its_id_or_key(made: Any, stub: Stub, queue: str) -> None:
    first, second = (stub.SubmitTask(made.Task(type="allowed", queue=queue, promise=True)).id for _ in range(2))
    answer = made.CompleteTaskRequest(id=first, result=b'{"by": "ana"}')
    assert [stub.CompleteTask(answer).state for _ in range(2)] == ["completed"] * 2
    found = stub.GetResult(made.GetResultRequest(id=first))
    assert (json.loads(found.data), found.content_type) == ({"by": "ana"}, "application/json")
    refused(
        lambda: stub.CompleteTask(made.CompleteTaskRequest(id=first, result=b"1")),
        "FAILED_PRECONDITION", "CONFLICT", "",
    )  # fmt: skip
    assert stub.CompleteTask(made.CompleteTaskRequest(id=second, error="nobody is here")).state == "dead"
    assert stub.GetTask(made.GetTaskRequest(id=second)).error.message == "nobody is here"
    photo = {"result": b"\xff", "content_type": "image/png"}
    early = stub.CompletePromise(made.CompletePromiseRequest(name="delivered", key="2026/17", queue=queue, **photo))
    assert stub.GetResult(made.GetResultRequest(id=early.id)).data == b"\xff"
    both = made.CompletePromiseRequest(name="delivered", key="18", result=b"1", error="lost")
    refused(lambda: stub.CompletePromise(both), "INVALID_ARGUMENT", "INVALID", "both a result and an error")


def test_queues_and_schedules(made: Any, stub: Stub, queue: str) -> None:
    assert stub.SetQueue(made.SetQueueRequest(name=queue, max_length=0, rate="5/s")).max_length == 0
    settings = stub.SetQueue(made.SetQueueRequest(name=queue, reset=["max_length"]))
    assert (settings.HasField("max_length"), settings.rate) == (False, "5/s")
    assert stub.PauseQueue(made.PauseRequest(name=queue, reason="r")).paused.reason == "r"
    assert queue in {info.name for info in stub.ListQueues(Empty()).items}
    assert not stub.ResumeQueue(made.NameRequest(name=queue)).HasField("paused")
    assert stub.GetScale(made.GetScaleRequest(queue=[queue])).backlog == 0
    asked = made.SetCronRequest(name=queue, expression="0 3 * * *", task=made.Task(type="t", queue=queue))
    cron = stub.SetCron(asked)
    assert (cron.type, len(cron.next), cron.HasField("last_at")) == ("t", 3, False)
    id = stub.RunCron(made.NameRequest(name=queue)).id
    assert stub.GetTask(made.GetTaskRequest(id=id)).queue == queue
    assert stub.RemoveCron(made.NameRequest(name=queue)) == Empty()


def test_events(made: Any, stub: Stub, queue: str) -> None:
    id = stub.SubmitTask(made.Task(type="t", queue=queue)).id
    events = stub.FollowEvents(made.FollowEventsRequest(task=id))
    events.initial_metadata()
    stub.CancelTask(made.CancelTaskRequest(id=id))
    cancelled = next(events)
    assert (cancelled.kind, cancelled.id, cancelled.gap) == ("cancelled", id, False)
    stub.RetryTask(made.RetryTaskRequest(id=id))
    events.cancel()
    behind = stub.FollowEvents(made.FollowEventsRequest(task=id, after=cancelled.cursor), timeout=20)
    assert next(behind).kind == "retried"
    behind.cancel()


def test_parts(made: Any, stub: Stub, broker: Broker, queue: str) -> None:
    id = stub.SubmitTask(made.Task(type="t", queue=queue)).id
    parts = stub.StreamParts(made.StreamPartsRequest(id=id), timeout=60)
    parts.initial_metadata()
    with Client(broker.address) as client:
        client.tell([(queue, id, encode_part(Part(data, "text/plain"))) for data in (b"one", b"two")])
    stub.CancelTask(made.CancelTaskRequest(id=id))
    assert [(part.data, part.content_type) for part in parts] == [(b"one", "text/plain"), (b"two", "text/plain")]


def test_errors_say_what_to_do(made: Any, stub: Stub, queue: str) -> None:
    refused(lambda: stub.SubmitTask(made.Task()), "INVALID_ARGUMENT", "INVALID", "type is missing")
    refused(lambda: stub.SubmitTask(made.Task(type="t", priority=256)), "INVALID_ARGUMENT", "INVALID", "priority")
    refused(lambda: stub.GetTask(made.GetTaskRequest(id="1" * 32)), "NOT_FOUND", "NOT_FOUND", "")
    id = stub.SubmitTask(made.Task(type="h", queue=queue, retry=made.Retry(max_attempts=1))).id
    refused(lambda: stub.GetResult(made.GetResultRequest(id=id)), "FAILED_PRECONDITION", "WAIT_TIMEOUT", "")
    session = stub.OpenSession(made.OpenSessionRequest(types=["h"], queues=[queue]))
    (granted,) = stub.ClaimTasks(made.ClaimTasksRequest(id=session.id, seq=1, wait=5)).items
    outcome = made.Outcome(id=id, fence=granted.fence, outcome="failed", error="ü\n" * 5_000)
    stub.ReportResults(made.ReportResultsRequest(id=session.id, results=[outcome]))
    refused(lambda: stub.GetResult(made.GetResultRequest(id=id)), "FAILED_PRECONDITION", "TASK_FAILED", "ü\nü")


def refused(call: Any, status: str, code: str, said: str) -> None:
    with pytest.raises(grpc.RpcError) as told:
        call()
    assert (told.value.code().name, dict(told.value.trailing_metadata())["tq-code"]) == (status, code)
    assert said in told.value.details()


def test_who_leaves_takes_nothing(made: Any, stub: Stub, broker: Broker, queue: str) -> None:
    def parked() -> int:
        return int(json.loads(tq("stats", "--brokers", broker.address, "--output", "json").stdout)["claims_parked"])

    session = stub.OpenSession(made.OpenSessionRequest(types=["h"], queues=[queue]))
    claim = stub.ClaimTasks.future(made.ClaimTasksRequest(id=session.id, seq=1, wait=25))
    eventually("it waits", lambda: parked() == 1, broker)
    claim.cancel()
    eventually("it is given up", lambda: parked() == 0, broker)
    with pytest.raises(grpc.RpcError) as told:
        stub.ClaimTasks(made.ClaimTasksRequest(id=session.id, seq=2, wait=25), timeout=0.5)
    assert told.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    eventually("that one, too", lambda: parked() == 0, broker)
    id = stub.SubmitTask(made.Task(type="h", queue=queue)).id
    info = stub.GetTask(made.GetTaskRequest(id=id))
    assert (info.state, info.crashes) == ("pending", 0)


def test_health_and_reflection(channel: grpc.Channel) -> None:
    for service in ("", "tq.v1.Tq", "grpc.health.v1.Health"):
        check = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=service))
        assert check.status == health_pb2.HealthCheckResponse.SERVING
    database = ProtoReflectionDescriptorDatabase(channel)
    assert "tq.v1.Tq" in database.get_services()
    file: descriptor_pb2.FileDescriptorProto = database.FindFileContainingSymbol("tq.v1.Task")
    assert file.service[0].method[0].name == "SubmitTask"


def test_who_asks_often_whether_it_is_alive_stays_connected(broker: Broker) -> None:
    """In bytes: grpcio's own client asks every 10 s at most."""
    settings, ping, pong, count = 4, 6, (6, 1), 20

    def frame(kind: int, data: bytes = b"") -> bytes:
        return len(data).to_bytes(3) + bytes([kind, 0]) + bytes(4) + data

    with socket.create_connection(parse_address("grpc.listen", broker.grpc), timeout=20) as client:
        client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(settings) + count * frame(ping, b"8 bytes."))
        heard: list[tuple[int, int]] = []
        with client.makefile("rb") as answers:
            while heard.count(pong) < count:
                head = answers.read(9)
                assert head, f"it has closed the connection after {heard}"
                heard.append((head[3], head[4]))
                answers.read(int.from_bytes(head[:3]))


def test_over_tls_with_a_key(made: Any, ground: Sandbox, tmp_path: Path) -> None:
    """Where others may come: as the page, it asks for both. New certificates are used without a restart."""
    old, new = Signer(tmp_path, "old"), Signer(tmp_path, "new")
    tls, (new_cert, new_key) = old.section(), new.pair("127.0.0.1")
    grpc_port, port = find_free_ports(2)
    broker = ground.broker({
        "tls": tls, "auth": {"required": "true"},
        "grpc": {"listen": f"0.0.0.0:{grpc_port}"}, "http": {"listen": f"0.0.0.0:{port}"},
    })  # fmt: skip
    broker.start()
    refuses_without_a_key(made, grpc_port, old)
    assert serves_https(port, old)
    Path(new_key).replace(tls["key_file"])
    Path(new_cert).replace(tls["cert_file"])
    refuses_without_a_key(made, grpc_port, new)
    serves_https(port, old)
    assert serves_https(port, new)


def refuses_without_a_key(made: Any, port: int, signer: Signer) -> None:
    credentials = grpc.ssl_channel_credentials(Path(signer.ca_file).read_bytes())
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        grpc.channel_ready_future(channel).result(30)
        refused(lambda: made.TqStub(channel).ListQueues(Empty()), "UNAUTHENTICATED", "UNAUTHENTICATED", "key")


def serves_https(port: int, signer: Signer) -> bool:
    connection = HTTPSConnection("127.0.0.1", port, timeout=30, context=signer.client())
    try:
        connection.request("GET", "/api/v1/openapi.json")
        return connection.getresponse().status == 200
    except ssl.SSLCertVerificationError:
        return False
    finally:
        connection.close()


(EXAMPLE,) = re.findall(
    r"^```python\n(.*?)^```$",
    (ROOT / "docs" / "http.md").read_text(encoding="utf-8").partition("\n## gRPC")[2],
    re.MULTILINE | re.DOTALL,
)


@pytest.mark.usefixtures("made", "channel")  # The channel fixture waits for the gRPC listener.
def test_the_example_works(shared_ground: Sandbox, broker: Broker, capsys: pytest.CaptureFixture[str]) -> None:
    shared_ground.worker(broker, "tq.samples").start()
    exec(EXAMPLE.replace("127.0.0.1:8081", broker.grpc), {})
    assert capsys.readouterr().out == "completed\n"


def test_a_taken_port_is_said(ground: Sandbox, broker: Broker) -> None:
    other = ground.broker({"grpc": {"listen": broker.grpc}}, "other")
    other.start()
    assert other.wait(20) == 1
    assert "grpc.listen" in other.tail()
