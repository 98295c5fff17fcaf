"""What tasks log, in the log of a real worker, in users' own files, and with the errors that the cluster keeps."""

from __future__ import annotations

import json

from tests.integration.cluster.processes import ROOT, Broker, Sandbox
from tq import Client, Retry
from tq.client.models import TaskInfo

WAIT_S = 60.0


def test_what_a_task_logs_is_not_lost(ground: Sandbox, shared_broker: Broker, client: Client, queue: str) -> None:
    """Wherever it runs."""
    environ = {"TQ_TEST_FOLDER": str(ground.folder)}
    words = ["--queues", queue, "--log-format", "json"]
    worker = ground.worker(
        shared_broker, "tests.integration.cluster.logging_handlers", *words, name="worker", path=[ROOT], environ=environ
    )
    worker.start()
    types = ["thread", "process", "trio", "asyncio"]
    sent = {client.submit(name, queue=queue, retry=Retry(max_attempts=1)).id: name for name in types}
    ends = [client.wait(id, WAIT_S) for id in sent]
    assert worker.stop() == 0

    lines = [json.loads(line) for line in worker.log.read_text().splitlines()]
    paid = {line["id"]: line for line in lines if line["event"] == "paid"}
    assert len([line for line in lines if line["event"] == "paid"]) == len(sent), "once"
    told = {(line["id"], line["type"], line["level"], line["logger"], line["order"]) for line in paid.values()}
    assert told == {(id, name, "info", "shop", 7) for id, name in sent.items()}

    own = (ground.folder / "own.log").read_text().splitlines()
    assert {line for line in own if line.endswith("paid")} == {f"{id} {name} paid" for id, name in sent.items()}
    for end in ends:
        assert_kept(end)


def test_timeouts_deadlines_and_crashes_keep_their_last_lines(
    ground: Sandbox, shared_broker: Broker, client: Client, queue: str
) -> None:
    environ = {"TQ_TEST_FOLDER": str(ground.folder)}
    options = ["--queues", queue, "--concurrency", "8"]
    worker = ground.worker(
        shared_broker, "tests.integration.cluster.logging_handlers", *options, path=[ROOT], environ=environ
    )
    worker.start()
    outcomes = {client.submit("killed", queue=queue).id: "crashed"}
    client.wait(*outcomes, WAIT_S)  # The worker must be ready before a deadline starts to count.
    for name in ("slow thread", "slow process", "slow trio", "slow asyncio"):
        outcomes[client.submit(name, queue=queue, retry=Retry(max_attempts=1), timeout=2).id] = "timed_out"
    for name in ("slow thread", "slow asyncio"):
        outcomes[client.submit(name, queue=queue, deadline=2).id] = "deadline"
    for id in outcomes:
        client.wait(id, WAIT_S)
    assert worker.stop() == 0
    for id, outcome in outcomes.items():
        (attempt,) = [attempt for attempt in client.get(id).history if attempt.outcome == outcome]
        assert attempt.error is not None
        assert "info shop: waiting" in attempt.error[2]


def assert_kept(end: TaskInfo) -> None:
    assert end.error is not None
    head, line, blank, trace, *_ = end.error[2].splitlines()
    assert (head, blank, trace) == ("Last lines of its log:", "", "Traceback (most recent call last):")
    assert line.endswith("info shop: paid order=7")
