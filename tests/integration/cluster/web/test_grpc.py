"""The gRPC API of a real broker, called through stubs that grpcio-tools generates."""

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
from uuid import UUID

import grpc
import pytest
from google.protobuf import descriptor_pb2
from google.protobuf.empty_pb2 import Empty
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, Wire, eventually, find_free_ports, tq
from tests.support.certificates import Signer
from tests.tools.docs import protoset
from tq import Client, TaskSpec
from tq.client.operations.streams import Part, encode_part
from tq.config import parse_address
from tq.protocol import messages as m

Stub = Any


@pytest.fixture(scope="module")
def proto(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The messages and the stub that are generated from tq.proto."""
    folder = tmp_path_factory.mktemp("stubs")
    protoset.compile_to(f"--python_out={folder}", f"--grpc_python_out={folder}")
    sys.path.insert(0, str(folder))
    pb, calls = importlib.import_module("tq_pb2"), importlib.import_module("tq_pb2_grpc")
    yield SimpleNamespace(**vars(pb), TqStub=calls.TqStub)
    sys.path.remove(str(folder))


@pytest.fixture(scope="module")
def broker(shared_sandbox: Sandbox) -> Broker:
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    broker = shared_sandbox.broker({"grpc": {"listen": address}, "leases": {"lease_ms": 2_000, "heartbeat_ms": 500}})
    broker.grpc = address
    broker.start_ready()
    return broker


@pytest.fixture(scope="module")
def channel(broker: Broker) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(broker.grpc) as channel:
        grpc.channel_ready_future(channel).result(30)
        yield channel


@pytest.fixture
def stub(proto: Any, channel: grpc.Channel) -> Stub:
    return proto.TqStub(channel)


def test_stored_values_are_followed(proto: Any, stub: Stub, broker: Broker, queue: str) -> None:
    id = stub.SubmitTask(proto.Task(type="h", queue=queue)).id
    session = stub.OpenSession(proto.OpenSessionRequest(types=["h"], queues=[queue]))
    waiting = stub.GetTaskValues.future(proto.GetTaskValuesRequest(id=id, after=0, wait=30))
    with Wire(broker.address) as wire:
        (granted,) = stub.ClaimTasks(proto.ClaimTasksRequest(id=session.id, seq=1, wait=5)).items
        write = [UUID(id).bytes, granted.fence, 1, "stage", "text/plain", b"paying"]
        wire.send(m.Checkpoint(1, UUID(session.id).bytes, [], [write]))
        assert wire.receive(1)[0].items == [0]
    seen = waiting.result()
    assert dict(seen.values) == {
        "stage": proto.StoredValue(data=b"paying", content_type="text/plain", version=seen.version)
    }
    stub.CancelTask(proto.CancelTaskRequest(id=id, grace=0))
    assert stub.GetTaskValues(proto.GetTaskValuesRequest(id=id, after=seen.version, wait=30)).state == "cancelled"


def test_default_client_lists_dead_tasks_with_long_errors(proto: Any, stub: Stub, queue: str) -> None:
    ids = [stub.SubmitTask(proto.Task(type="h", queue=queue)).id for _ in range(100)]
    session = stub.OpenSession(proto.OpenSessionRequest(types=["h"], queues=[queue]))
    for seq in range(1, len(ids) + 1):
        (task,) = stub.ClaimTasks(proto.ClaimTasksRequest(id=session.id, seq=seq, max=1, wait=30)).items
        outcome = proto.Outcome(id=task.id, fence=task.fence, outcome="failed", error="x" * 54_000, permanent=True)
        stub.ReportResults(proto.ReportResultsRequest(id=session.id, results=[outcome]))
    pages = [stub.ListTasks(proto.ListTasksRequest(filter=proto.Filter(queue=queue)))]
    while pages[-1].next:
        pages.append(stub.ListTasks(proto.ListTasksRequest(filter=proto.Filter(queue=queue), cursor=pages[-1].next)))
    listed = sorted((task.id, len(task.error.message)) for page in pages for task in page.items)
    assert listed == [(id, 54_000) for id in sorted(ids)]


def test_task_lifecycle_from_submission_to_result(proto: Any, stub: Stub, queue: str) -> None:
    task = proto.Task(
        type="h",
        payload=b'{"n": 1}',
        content_type="application/json",
        queue=queue,
        idempotency_key=queue,
        tags=["a"],
        headers={"x": "y"},
        retry=proto.Retry(max_attempts=2),
        priority=0,
    )
    first, again = stub.SubmitTask(task), stub.SubmitTask(task)
    assert (first.outcome, again.outcome, again.id) == ("created", "duplicate", first.id)
    session = stub.OpenSession(proto.OpenSessionRequest(types=["h"], queues=[queue]))
    claim = proto.ClaimTasksRequest(id=session.id, seq=1, max=5, wait=5)
    (granted,) = stub.ClaimTasks(claim).items
    assert (granted.payload, granted.priority, dict(granted.headers)) == (b'{"n": 1}', 0, {"x": "y"})
    held = proto.Held(id=granted.id, fence=granted.fence)
    assert not stub.SendHeartbeat(proto.SendHeartbeatRequest(id=session.id, tasks=[held])).lost
    attempt = {"id": session.id, "task": granted.id, "fence": granted.fence}
    stub.ReportProgress(proto.ReportProgressRequest(**attempt, done=0, total=2))
    stub.KeepCheckpoint(proto.KeepCheckpointRequest(**attempt, data=b"half"))
    running = stub.GetTask(proto.GetTaskRequest(id=first.id))
    assert (running.state, running.progress.total, running.checkpoint_bytes) == ("running", 2, 4)
    stub.KeepCheckpoint(proto.KeepCheckpointRequest(**attempt))
    outcome = proto.Outcome(id=granted.id, fence=granted.fence, outcome="completed", result=b"\xff")
    report = proto.ReportResultsRequest(id=session.id, results=[outcome])
    assert stub.ReportResults(report).items == ["applied"]
    stub.CloseSession(proto.CloseSessionRequest(id=session.id))
    finished = stub.GetTask(proto.GetTaskRequest(id=first.id, wait=20))
    assert (finished.state, finished.result, finished.tags, finished.attempts_max) == ("completed", b"\xff", ["a"], 2)
    assert not finished.HasField("reason")
    assert stub.GetResult(proto.GetResultRequest(id=first.id)).data == b"\xff"
    assert "completed" in stub.ExplainTask(proto.ExplainTaskRequest(id=first.id)).why
    assert [info.id for info in stub.ListTasks(proto.ListTasksRequest(filter=proto.Filter(queue=queue))).items] == [
        first.id
    ]
    new = stub.RunTaskAgain(proto.RunTaskAgainRequest(id=first.id))
    assert (new.state, new.id != first.id) == ("pending", True)


def test_batch_submission_and_bulk_cancellation(proto: Any, stub: Stub, queue: str) -> None:
    tasks = [
        proto.Task(type="t", queue=queue),
        proto.Task(type="t", queue=queue, depends_on=[proto.After(task="0" * 32)]),
    ]
    good, bad = stub.SubmitTasks(proto.SubmitTasksRequest(tasks=tasks)).items
    assert (good.outcome, bad.error.code) == ("created", "INVALID")
    task_filter = proto.Filter(queue=queue, state=["live"])
    dry = stub.CancelTasks(proto.CancelTasksRequest(filter=task_filter, dry_run=True))
    assert (dry.count, [info.id for info in dry.first]) == (1, [good.id])
    assert stub.CancelTasks(proto.CancelTasksRequest(filter=task_filter)).done == 1
    assert_rejected(lambda: stub.CancelTasks(proto.CancelTasksRequest()), "INVALID_ARGUMENT", "INVALID", "at least one")


def test_promise_is_completed_by_id_or_key(proto: Any, stub: Stub, queue: str) -> None:
    first, second = (stub.SubmitTask(proto.Task(type="allowed", queue=queue, promise=True)).id for _ in range(2))
    request = proto.CompleteTaskRequest(id=first, result=b'{"by": "ana"}')
    assert [stub.CompleteTask(request).state for _ in range(2)] == ["completed"] * 2
    result = stub.GetResult(proto.GetResultRequest(id=first))
    assert (json.loads(result.data), result.content_type) == ({"by": "ana"}, "application/json")
    assert_rejected(
        lambda: stub.CompleteTask(proto.CompleteTaskRequest(id=first, result=b"1")),
        "FAILED_PRECONDITION",
        "CONFLICT",
        "",
    )
    assert stub.CompleteTask(proto.CompleteTaskRequest(id=second, error="nobody is here")).state == "dead"
    assert stub.GetTask(proto.GetTaskRequest(id=second)).error.message == "nobody is here"
    photo = {"result": b"\xff", "content_type": "image/png"}
    early = stub.CompletePromise(proto.CompletePromiseRequest(name="delivered", key="2026/17", queue=queue, **photo))
    assert (early.HasField("was_awaited"), early.was_awaited) == (True, False)
    assert stub.GetResult(proto.GetResultRequest(id=early.id)).data == b"\xff"
    both = proto.CompletePromiseRequest(name="delivered", key="18", result=b"1", error="lost")
    assert_rejected(lambda: stub.CompletePromise(both), "INVALID_ARGUMENT", "INVALID", "both a result and an error")


def test_signal_is_sent_by_id_or_key_and_can_start_its_task(proto: Any, stub: Stub, queue: str) -> None:
    start = proto.SendSignalRequest(
        name="pay", value=b"1", start=proto.Task(type="t", queue=queue, unique={"key": queue})
    )
    started = stub.SendSignal(start)
    assert (started.has_started, stub.SendSignal(start).has_started) == (True, False)
    assert stub.SendSignal(proto.SendSignalRequest(name="pay", unique=queue)).id == started.id
    by_id = proto.SignalTaskRequest(id=started.id, name="pay", value=b"2", idempotency_key="k")
    assert [stub.SignalTask(by_id).is_new for _ in range(2)] == [True, False]
    assert_rejected(lambda: stub.SendSignal(proto.SendSignalRequest(name="pay")), "INVALID_ARGUMENT", "INVALID", "")


def test_queues_and_schedules(proto: Any, stub: Stub, queue: str) -> None:
    assert stub.SetQueue(proto.SetQueueRequest(name=queue, max_length=0, rate="5/s")).max_length == 0
    settings = stub.SetQueue(proto.SetQueueRequest(name=queue, reset=["max_length"]))
    assert (settings.HasField("max_length"), settings.rate) == (False, "5/s")
    assert stub.PauseQueue(proto.PauseRequest(name=queue, reason="r")).paused.reason == "r"
    assert queue in {info.name for info in stub.ListQueues(Empty()).items}
    assert not stub.ResumeQueue(proto.NameRequest(name=queue)).HasField("paused")
    assert stub.GetScale(proto.GetScaleRequest(queue=[queue])).backlog == 0
    request = proto.SetCronRequest(name=queue, expression="0 3 * * *", task=proto.Task(type="t", queue=queue))
    cron = stub.SetCron(request)
    assert (cron.type, len(cron.next), cron.HasField("last_at")) == ("t", 3, False)
    id = stub.RunCron(proto.NameRequest(name=queue)).id
    assert stub.GetTask(proto.GetTaskRequest(id=id)).queue == queue
    assert stub.RemoveCron(proto.NameRequest(name=queue)) == Empty()


def test_named_limit_is_set_used_paused_and_deleted(proto: Any, stub: Stub, queue: str) -> None:
    created = stub.SetLimit(proto.SetLimitRequest(name=queue, rate="1900000/m")).limit
    assert (created.kind, created.value, created.source) == ("rate", "1900000/m", "override")
    id = stub.SubmitTask(proto.Task(type="h", queue=queue, limits=[proto.LimitUse(name=queue, key="acme", cost=9)])).id
    stub.PauseLimit(proto.PauseLimitRequest(name=queue, key="acme", seconds=3600))
    (key,) = stub.GetLimit(proto.LimitRequest(name=queue)).keys
    assert (key.key, key.waiting, key.is_open, key.HasField("resumes_at")) == ("acme", 1, False, True)
    assert stub.ResumeLimit(proto.LimitRequest(name=queue, key="acme")).limit.keys[0].is_open
    assert [limit.waiting for limit in stub.ListLimits(Empty()).items if limit.name == queue] == [1]
    stub.CancelTask(proto.CancelTaskRequest(id=id))
    assert not stub.UnsetLimit(proto.LimitRequest(name=queue)).HasField("limit")
    assert_rejected(lambda: stub.GetLimit(proto.LimitRequest(name=queue)), "NOT_FOUND", "NOT_FOUND", queue)


def test_event_stream_resumes_from_a_cursor(proto: Any, stub: Stub, queue: str) -> None:
    id = stub.SubmitTask(proto.Task(type="t", queue=queue)).id
    events = stub.FollowEvents(proto.FollowEventsRequest(task=id))
    events.initial_metadata()
    stub.CancelTask(proto.CancelTaskRequest(id=id))
    cancelled = next(events)
    assert (cancelled.kind, cancelled.id, cancelled.gap) == ("cancelled", id, False)
    stub.RetryTask(proto.RetryTaskRequest(id=id))
    events.cancel()
    resumed = stub.FollowEvents(proto.FollowEventsRequest(task=id, after=cancelled.cursor), timeout=20)
    assert next(resumed).kind == "retried"
    resumed.cancel()


def test_partial_results_are_streamed(proto: Any, stub: Stub, broker: Broker, queue: str) -> None:
    id = stub.SubmitTask(proto.Task(type="t", queue=queue)).id
    parts = stub.StreamParts(proto.StreamPartsRequest(id=id), timeout=60)
    parts.initial_metadata()
    with Client(broker.address) as client:
        client.publish([(queue, id, encode_part(Part(data, "text/plain"))) for data in (b"one", b"two")])
    stub.CancelTask(proto.CancelTaskRequest(id=id))
    assert [(part.data, part.content_type) for part in parts] == [(b"one", "text/plain"), (b"two", "text/plain")]
    first, second = stub.StreamParts(proto.StreamPartsRequest(id=id, after=0), timeout=60)
    assert list(stub.StreamParts(proto.StreamPartsRequest(id=id, after=first.offset), timeout=60)) == [second]


def test_errors_have_a_status_code_and_message(proto: Any, stub: Stub, queue: str) -> None:
    assert_rejected(lambda: stub.SubmitTask(proto.Task()), "INVALID_ARGUMENT", "INVALID", "type is missing")
    assert_rejected(
        lambda: stub.SubmitTask(proto.Task(type="t", priority=256)), "INVALID_ARGUMENT", "INVALID", "priority"
    )
    assert_rejected(lambda: stub.GetTask(proto.GetTaskRequest(id="1" * 32)), "NOT_FOUND", "NOT_FOUND", "")
    id = stub.SubmitTask(proto.Task(type="h", queue=queue, retry=proto.Retry(max_attempts=1))).id
    assert_rejected(lambda: stub.GetResult(proto.GetResultRequest(id=id)), "FAILED_PRECONDITION", "WAIT_TIMEOUT", "")
    session = stub.OpenSession(proto.OpenSessionRequest(types=["h"], queues=[queue]))
    (granted,) = stub.ClaimTasks(proto.ClaimTasksRequest(id=session.id, seq=1, wait=5)).items
    outcome = proto.Outcome(id=id, fence=granted.fence, outcome="failed", error="ü\n" * 5_000)
    stub.ReportResults(proto.ReportResultsRequest(id=session.id, results=[outcome]))
    assert_rejected(lambda: stub.GetResult(proto.GetResultRequest(id=id)), "FAILED_PRECONDITION", "TASK_FAILED", "ü\nü")


def assert_rejected(call: Any, status: str, code: str, fragment: str) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    assert (caught.value.code().name, dict(caught.value.trailing_metadata())["tq-code"]) == (status, code)
    assert fragment in caught.value.details()


def test_abandoned_claim_leases_no_task(proto: Any, stub: Stub, broker: Broker, queue: str) -> None:
    def parked() -> int:
        return int(json.loads(tq("stats", "--brokers", broker.address, "--output", "json").stdout)["claims_parked"])

    session = stub.OpenSession(proto.OpenSessionRequest(types=["h"], queues=[queue]))
    claim = stub.ClaimTasks.future(proto.ClaimTasksRequest(id=session.id, seq=1, wait=25))
    eventually("the claim is waiting", lambda: parked() == 1, broker)
    claim.cancel()
    eventually("the cancelled claim is dropped", lambda: parked() == 0, broker)
    with pytest.raises(grpc.RpcError) as caught:
        stub.ClaimTasks(proto.ClaimTasksRequest(id=session.id, seq=2, wait=25), timeout=0.5)
    assert caught.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    eventually("the timed-out claim is dropped", lambda: parked() == 0, broker)
    id = stub.SubmitTask(proto.Task(type="h", queue=queue)).id
    info = stub.GetTask(proto.GetTaskRequest(id=id))
    assert (info.state, info.crashes) == ("pending", 0)


def test_health_and_reflection(channel: grpc.Channel) -> None:
    for service in ("", "tq.v1.Tq", "grpc.health.v1.Health"):
        check = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=service))
        assert check.status == health_pb2.HealthCheckResponse.SERVING
    database = ProtoReflectionDescriptorDatabase(channel)
    assert "tq.v1.Tq" in database.get_services()
    file: descriptor_pb2.FileDescriptorProto = database.FindFileContainingSymbol("tq.v1.Task")
    assert file.service[0].method[0].name == "SubmitTask"


def test_frequent_pings_do_not_close_the_connection(broker: Broker) -> None:
    """The test sends raw HTTP/2 frames, because grpcio's client pings at most every 10 seconds."""
    settings, ping, pong, count = 4, 6, (6, 1), 20

    def frame(kind: int, data: bytes = b"") -> bytes:
        return len(data).to_bytes(3) + bytes([kind, 0]) + bytes(4) + data

    with socket.create_connection(parse_address("grpc.listen", broker.grpc), timeout=20) as client:
        client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(settings) + count * frame(ping, b"8 bytes."))
        frames: list[tuple[int, int]] = []
        with client.makefile("rb") as stream:
            while frames.count(pong) < count:
                head = stream.read(9)
                assert head, f"the broker closed the connection after {frames}"
                frames.append((head[3], head[4]))
                stream.read(int.from_bytes(head[:3]))


def test_public_listeners_require_tls_and_a_key_and_reload_certificates(
    proto: Any, sandbox: Sandbox, tmp_path: Path
) -> None:
    """This applies to both gRPC and HTTP. The new certificate takes effect without a restart."""
    old, new = Signer(tmp_path, "old"), Signer(tmp_path, "new")
    tls, (new_cert, new_key) = old.section(), new.pair("127.0.0.1")
    grpc_port, port = find_free_ports(2)
    broker = sandbox.broker(
        {
            "tls": tls,
            "auth": {"required": "true"},
            "grpc": {"listen": f"0.0.0.0:{grpc_port}"},
            "http": {"listen": f"0.0.0.0:{port}"},
        }
    )
    broker.start()
    assert_key_required(proto, grpc_port, old)
    assert serves_https(port, old)
    Path(new_key).replace(tls["key_file"])
    Path(new_cert).replace(tls["cert_file"])
    assert_key_required(proto, grpc_port, new)
    serves_https(port, old)
    assert serves_https(port, new)


def assert_key_required(proto: Any, port: int, signer: Signer) -> None:
    credentials = grpc.ssl_channel_credentials(Path(signer.ca_file).read_bytes())
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        grpc.channel_ready_future(channel).result(30)
        assert_rejected(lambda: proto.TqStub(channel).ListQueues(Empty()), "UNAUTHENTICATED", "UNAUTHENTICATED", "key")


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
    (ROOT / "docs" / "reference" / "http.md").read_text(encoding="utf-8").partition("\n## gRPC")[2],
    re.MULTILINE | re.DOTALL,
)


@pytest.mark.usefixtures("proto", "channel")  # The channel fixture waits for the gRPC listener.
def test_example_works(shared_sandbox: Sandbox, broker: Broker, capsys: pytest.CaptureFixture[str]) -> None:
    shared_sandbox.worker(broker, "tq.samples").start()
    exec(EXAMPLE.replace("127.0.0.1:8081", broker.grpc), {})
    assert capsys.readouterr().out == "completed\n"


def test_port_in_use_is_reported(sandbox: Sandbox, broker: Broker) -> None:
    other = sandbox.broker({"grpc": {"listen": broker.grpc}}, "other")
    other.start()
    assert other.wait(20) == 1
    assert "grpc.listen" in other.tail()


def test_task_lists_the_tasks_that_await_it(proto: Any, stub: Stub, broker: Broker, queue: str) -> None:
    with Client(broker.address) as client:
        parent = client.submit("parent", queue=queue).id
        child = client.submit_spec(TaskSpec("child", b"", queue, kept_for=parent)).id
    assert stub.GetTask(proto.GetTaskRequest(id=child)).awaited_by == [parent]


def test_update_distinguishes_zero_from_an_omitted_field(proto: Any, stub: Stub, queue: str) -> None:
    id = stub.SubmitTask(proto.Task(type="t", queue=queue, unique={"key": queue}, delay=3_600)).id
    assert stub.UpdateUniqueTask(proto.UpdateUniqueTaskRequest(unique=queue, priority=0)).state == "scheduled"
    assert stub.UpdateTask(proto.UpdateTaskRequest(id=id, delay=0)).state == "pending"
