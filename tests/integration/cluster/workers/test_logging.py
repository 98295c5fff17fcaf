"""Log records of tasks in the worker's log, in the user's handlers, and in stored errors."""

import json

from tests.integration.cluster.processes import ROOT, Broker, Sandbox
from tq import Client, Retry
from tq.client.models import TaskInfo

WAIT_S = 60.0


def test_task_logs_reach_every_destination(sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str) -> None:
    """This holds in every executor."""
    environ = {"TQ_TEST_FOLDER": str(sandbox.folder)}
    options = ["--queues", queue, "--log-format", "json"]
    worker = sandbox.worker(
        shared_broker,
        "tests.integration.cluster.workers.logging_handlers",
        *options,
        name="worker",
        path=[ROOT],
        environ=environ,
    )
    worker.start()
    types = ["thread", "process", "trio", "asyncio"]
    sent = {client.submit(name, queue=queue, retry=Retry(max_attempts=1)).id: name for name in types}
    infos = [client.wait(id, WAIT_S) for id in sent]
    assert worker.stop() == 0

    lines = [json.loads(line) for line in worker.log.read_text().splitlines()]
    paid = {line["id"]: line for line in lines if line["event"] == "paid"}
    assert len([line for line in lines if line["event"] == "paid"]) == len(sent), "each record must be logged once"
    records = {(line["id"], line["type"], line["level"], line["logger"], line["order"]) for line in paid.values()}
    assert records == {(id, name, "info", "shop", 7) for id, name in sent.items()}

    user_log = (sandbox.folder / "own.log").read_text().splitlines()
    assert {line for line in user_log if line.endswith("paid")} == {f"{id} {name} paid" for id, name in sent.items()}
    for info in infos:
        assert_error_includes_log(info)


def test_timeouts_deadlines_and_crashes_keep_their_last_lines(
    sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str
) -> None:
    environ = {"TQ_TEST_FOLDER": str(sandbox.folder)}
    options = ["--queues", queue, "--concurrency", "8"]
    worker = sandbox.worker(
        shared_broker, "tests.integration.cluster.workers.logging_handlers", *options, path=[ROOT], environ=environ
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


def assert_error_includes_log(info: TaskInfo) -> None:
    assert info.error is not None
    head, line, blank, trace, *_ = info.error[2].splitlines()
    assert (head, blank, trace) == ("Last lines of its log:", "", "Traceback (most recent call last):")
    assert line.endswith("info shop: paid order=7")
