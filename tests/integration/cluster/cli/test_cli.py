"""The CLI against a real broker and worker: standard output, standard error and exit codes."""

import csv
import io
import json
import os
import re
import signal
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.cluster.processes import (
    SHORT_LEASES,
    Broker,
    Process,
    ProcessFailed,
    Sandbox,
    eventually,
    find_free_ports,
    tq,
    tq_within,
)
from tq import Client, TaskSpec
from tq.cli.base import CONNECT_TIMEOUT_S
from tq.client.specs import Retry
from tq.devserver.processes import TQ_COMMAND


@pytest.fixture(scope="module")
def worker(shared_sandbox: Sandbox, shared_broker: Broker) -> Iterator[Process]:
    """A worker that runs the sample tasks from the queues ``default`` and ``work``."""
    worker = shared_sandbox.worker(
        shared_broker, "tq.samples", "--queues", "default,work", "--concurrency", "2", "--name", "w1"
    )
    worker.start()
    with Client(shared_broker.address) as client:
        eventually("the worker registers", lambda: bool(client.workers()), worker)
    yield worker
    assert worker.stop() == 0, worker.tail()


@pytest.fixture
def run(shared_broker: Broker, worker: Process) -> Any:
    return partial(tq_within, brokers=shared_broker.address)


def parse_table(text: str) -> list[dict[str, str]]:
    """Parse a table as it is printed to a pipe: a header line and rows, separated by tabs."""
    return list(csv.DictReader(io.StringIO(text), dialect="excel-tab"))


# ---- submit, status, list --------------------------------------------------------------------------


def test_in_process_cli_matches_the_subprocess(run: Any, shared_broker: Broker) -> None:
    for code, text, *arguments in (
        (0, "from a pipe", "submit", "-t", "echo", "-p", "-", "--wait"),
        (1, "", "submit", "-t", "fail", "-p", "fatal: no luck", "--wait"),
        (2, "", "status", "nonsense"),
    ):
        in_process, in_subprocess = run(*arguments, text=text), tq(*arguments, brokers=shared_broker.address, text=text)
        assert (in_process.returncode, in_process.stdout) == (in_subprocess.returncode, in_subprocess.stdout)
        assert in_process.returncode == code


def test_submit_and_wait_prints_only_the_result(run: Any) -> None:
    completed = run("submit", "--type", "echo", "--payload", "hello", "--wait")
    assert (completed.returncode, completed.stdout, completed.stderr) == (0, "hello", "")
    completed = run("submit", "--type", "compute", "--payload", "100", "--wait", "--output", "json")
    info = json.loads(completed.stdout)
    assert (info["state"], info["result"]) == ("completed", {"text": "25"})
    assert info["fence"].isdigit()


def test_submit_reads_files_and_pipes(run: Any, tmp_path: Path) -> None:
    file = tmp_path / "payload"
    file.write_text("from a file")
    assert run("submit", "-t", "echo", "-p", f"@{file}", "--wait").stdout == "from a file"
    assert run("submit", "-t", "echo", "-p", "-", "--wait", text="from a pipe").stdout == "from a pipe"


def test_submit_reports_a_failure_in_its_exit_code(run: Any) -> None:
    completed = run("submit", "-t", "fail", "-p", "fatal: no luck", "--wait")
    assert (completed.returncode, completed.stdout) == (1, "")
    assert "is dead (permanent)" in completed.stderr
    assert "no luck" in completed.stderr
    completed = run("submit", "-t", "sleep", "-p", "5", "--wait-timeout", "0.1")
    assert completed.returncode == 1
    assert "timed out" in completed.stderr


def test_submit_with_a_repeated_id(run: Any) -> None:
    key = str(uuid.uuid4())
    first = run("submit", "-t", "nobody", "--id", key)
    assert (first.returncode, first.stdout) == (0, f"{key}\n")
    assert "no connected worker takes nobody from queue default" in first.stderr
    again = run("submit", "-t", "nobody", "--id", key, "-o", "json")
    assert (again.returncode, json.loads(again.stdout)["outcome"]) == (0, "duplicate")
    other = run("submit", "-t", "nobody", "--id", key, "-p", "other")
    assert (other.returncode, other.stdout) == (1, "")
    assert "different type, arguments or options" in other.stderr


def test_status_in_each_output_format(run: Any, client: Client) -> None:
    task = client.submit("fail", b"fatal: told", queue="work", tags=["blue"], headers={"from": "test"})
    client.wait(task.id, 20)
    plain = run("status", task.id)
    rows = dict(line.split("\t", 1) for line in plain.stdout.splitlines() if not line.startswith((" ", "past")))
    assert (rows["state"], rows["reason"], rows["tags"], rows["queue"]) == ("dead", "permanent", "blue", "work")
    assert "told" in rows["error"]
    as_json = json.loads(run("status", task.id, "-o", "json").stdout)
    as_yaml = yaml.safe_load(run("status", task.id, "-o", "yaml").stdout)
    assert as_json == as_yaml
    assert as_json["history"][0]["outcome"] == "failed"
    assert as_json["history"][0]["worker"] == "w1"
    assert as_json["headers"] == {"from": "test"}
    missing = run("status", str(uuid.uuid4()))
    assert (missing.returncode, missing.stdout) == (1, "")
    assert "there is no task" in missing.stderr
    assert run("status", "nonsense").returncode == 2


def test_status_watch_ends_at_the_final_state(run: Any) -> None:
    key = run("submit", "-t", "sleep", "-p", "1", "-q", "work").stdout.strip()
    watched = run("status", key, "--watch", "-o", "json")
    states = [json.loads(line)["state"] for line in watched.stdout.splitlines()]
    assert states[-1] == "completed"
    assert set(states) <= {"pending", "running", "completed"}


def test_list_filters(run: Any, client: Client, queue: str) -> None:
    items = client.submit_many([TaskSpec("nobody", queue=queue, tags=[f"tag{n}"]) for n in range(5)])
    ids = [item.id for item in reversed(items)]  # Tasks are listed newest first.
    listed = run("list", "--queue", queue)
    assert [row["id"] for row in parse_table(listed.stdout)] == ids
    assert [row["id"] for row in json.loads(run("list", "-q", queue, "--tag", "tag4", "-o", "json").stdout)] == [ids[0]]
    limited = run("list", "-q", queue, "--limit", "2", "-o", "yaml")
    assert [row["id"] for row in yaml.safe_load(limited.stdout)] == ids[:2]
    assert "the first 2" in limited.stderr
    assert json.loads(run("list", "-q", queue, "--state", "dead", "-o", "json").stdout) == []
    assert run("list", "--state", "limbo").returncode == 2


# ---- cancel, retry, purge --------------------------------------------------------------------------


def test_cancel_waiting_and_running(run: Any, client: Client, queue: str) -> None:
    waiting = client.submit("nobody", queue=queue).id
    running = client.submit("sleep", b"30", queue="work", priority=255).id
    with client.events(running, timeout=20) as events:
        while client.get(running).state != "running":
            next(events)
    completed = run("cancel", waiting, running, "--wait", "10", "-o", "json")
    assert completed.returncode == 0, completed.stderr
    assert {row["id"]: row["state"] for row in json.loads(completed.stdout)} == {
        waiting: "cancelled",
        running: "cancelled",
    }
    unknown = str(uuid.uuid4())
    partly = run("cancel", waiting, unknown)
    assert partly.returncode == 1
    assert unknown in partly.stderr
    assert [row["id"] for row in parse_table(partly.stdout)] == [waiting]


def test_retry_by_id_and_by_filter(run: Any, client: Client, queue: str) -> None:
    ids = [client.submit("nobody", queue=queue).id for _ in range(3)]
    client.cancel_many(ids)
    assert run("retry", ids[0]).returncode == 0
    assert client.get(ids[0]).state == "pending"
    assert run("retry", ids[0]).returncode == 1
    dry_run = run("retry", "--state", "cancelled", "--queue", queue, "--dry-run")
    assert "would retry 2 tasks" in dry_run.stderr
    assert client.get(ids[1]).state == "cancelled"
    unconfirmed = run("retry", "--state", "cancelled", "--queue", queue)
    assert unconfirmed.returncode == 2
    assert "--yes" in unconfirmed.stderr
    completed = run("retry", "--state", "cancelled", "--queue", queue, "--yes", "--delay", "60", "-o", "json")
    assert (completed.returncode, json.loads(completed.stdout)["done"]) == (0, 2)
    assert [client.get(key).state for key in ids] == ["pending", "scheduled", "scheduled"]
    assert run("retry").returncode == 2
    assert run("retry", ids[0], "--state", "dead").returncode == 2


def test_purge_by_id_and_by_filter(run: Any, client: Client, queue: str) -> None:
    ids = [client.submit("nobody", queue=queue).id for _ in range(4)]
    client.cancel_many(ids[:3])
    assert run("purge", ids[0]).returncode == 2, "purging requires confirmation"
    assert run("purge", ids[0], "--yes").returncode == 0
    purged = run("status", ids[0])
    assert purged.returncode == 1
    assert "purged" in purged.stderr
    assert run("purge", ids[3], "--yes").returncode == 1, "a pending task cannot be purged"
    completed = run("purge", "--queue", queue, "--yes", "--limit", "1")
    assert (completed.returncode, completed.stdout) == (0, "purged 1 task\n")
    assert run("purge", "--queue", queue, "--yes").stdout == "purged 1 task\n"
    assert [info.id for info in client.list_all(queue=queue)] == [ids[3]]


# ---- inspection ------------------------------------------------------------------------------------


def test_explain_and_events(run: Any, client: Client, queue: str) -> None:
    task = client.submit("nobody", queue=queue)
    explanation = run("explain", task.id)
    assert explanation.returncode == 0
    assert "no connected worker" in explanation.stdout
    client.cancel(task.id)
    events = run("events", task.id, "--after", "0.0", "--limit", "2", "-o", "json")
    assert [json.loads(line)["kind"] for line in events.stdout.splitlines()] == ["created", "cancelled"]
    assert run("events", "--after", "x").returncode == 2


def explain(address: str, id: str) -> str:
    completed = tq_within("explain", id, "--brokers", address)
    assert completed.returncode == 0, completed.stderr
    return str(completed.stdout)


def test_explain_in_every_state(shared_broker: Broker, worker: Process, client: Client, queue: str) -> None:
    slow_retry, no_retry = Retry(backoff_base=600), Retry(max_attempts=1)
    client.pause(f"{queue}-paused", reason="the provider is down")
    running = client.submit("sleep", b"60", queue="work", priority=255).id
    cancelled = client.submit("nobody", queue=queue).id
    client.cancel(cancelled)
    expected = {
        running: ("running on w1", f"tq cancel {running}"),
        cancelled: ("cancelled", "tq retry"),
        client.submit("nobody", queue=queue).id: ("no connected worker", f"tq worker MODULE --queues {queue}"),
        client.submit("echo", delay=600).id: ("delayed", "starts automatically"),
        client.submit("send", queue=f"{queue}-paused").id: ("the provider is down", f"tq queues resume {queue}-paused"),
        client.submit("fail", b"no luck", retry=slow_retry).id: ("will be retried", "attempt 1 failed on w1"),
        client.submit("fail", b"no luck", retry=no_retry).id: ("its only attempt failed", "Failed: no luck"),
        client.submit("fail", b"fatal: never").id: ("will not be retried", "is permanent"),
        client.submit("echo").id: ("completed by w1", "`tq status "),
        client.submit("nobody", queue=queue, expires_in=0.2).id: ("expired", "`tq retry "),
        client.submit("nobody", queue=queue, deadline=0.2).id: ("dead: its deadline", "restarts the deadline"),
    }
    unfinished = {"pending", "running", "scheduled"}
    rest = [id for id in expected if id != running]
    eventually("the task is running", lambda: client.get(running).state == "running", worker)
    eventually(
        "the other tasks reach a stable state",
        lambda: sum(client.get(id).state in unfinished and not client.get(id).history for id in rest) == 3,
        worker,
    )
    try:
        for id, fragments in expected.items():
            output = explain(shared_broker.address, id)
            assert all(fragment in output for fragment in fragments), output
            assert "next: " in output
    finally:
        client.cancel(running, wait=20)


def test_explain_while_a_cancel_waits_for_its_handler(sandbox: Sandbox) -> None:
    """The handler ignores the cancellation, so only the grace period can end the task."""
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    with Client(broker.address) as client, client.register_worker(["deaf"]) as session:
        id = client.submit("deaf").id
        assert len(session.claim(1, 5)) == 1
        assert client.cancel(id, grace=30) == "cancelling"
        output = explain(broker.address, id)
    assert "cancellation was requested" in output
    assert "forcibly cancelled" in output


def test_events_command_resumes_after_a_broker_outage(sandbox: Sandbox) -> None:
    """The only broker is killed, and stays down for longer than the command's connection timeout."""
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    argv = [*TQ_COMMAND, "events", "--kind", "created", "--output", "json", "--brokers", broker.address]
    events = sandbox.process("events", argv)
    events.start()

    def seen() -> int:
        return events.log.read_text().count('"kind": "created"')

    with Client(broker.address) as client:

        def more_than(count: int) -> bool:
            client.submit("nobody")  # Submit repeatedly, because the command does not signal when it has subscribed.
            return seen() > count

        eventually("an event is printed", lambda: more_than(0), events)
        broker.kill()
        with pytest.raises(ProcessFailed):
            events.wait(CONNECT_TIMEOUT_S + 1)  # The command must keep running.
        broker.start_ready()
        before = seen()
        eventually("an event is printed after the restart", lambda: more_than(before), events)
    os.kill(events.pid, signal.SIGINT)
    assert events.wait(10) == 130


def test_workers_stats_queue_depth_and_cluster_status(run: Any, client: Client, queue: str) -> None:
    client.submit_many([TaskSpec("nobody", queue=queue, priority=priority) for priority in (5, 150, 150, 250)])
    (worker,) = parse_table(run("workers").stdout)
    assert (worker["name"], worker["queues"], worker["types"]) == ("w1", "default,work", "compute,echo,fail,sleep")
    assert json.loads(run("workers", "-o", "json").stdout)[0]["name"] == "w1"
    stats = json.loads(run("stats", "-o", "json").stdout)
    assert stats["workers"] == 1
    assert "workers\t1" in run("stats").stdout
    depth = {row["name"]: row for row in parse_table(run("queue-depth").stdout)}[queue]
    assert (depth["high"], depth["normal"], depth["low"], depth["pending_total"]) == ("1", "2", "1", "4")
    depths = yaml.safe_load(run("queue-depth", "-o", "yaml").stdout)
    assert {row["name"]: row for row in depths}[queue]["pending_total"] == 4
    status = json.loads(run("cluster-status", "-o", "json").stdout)
    assert status["may_lose"] == 0
    assert status["nodes"][0]["role"] == "leader"
    assert status["nodes"][0]["applied"] <= status["nodes"][0]["commit"]


# ---- configuration, help, exit codes ---------------------------------------------------------------


def test_config_check_and_show(tmp_path: Path) -> None:
    file = tmp_path / "n1.toml"
    file.write_text('[node]\nid = "a"\nlisten = "127.0.0.1:7999"\nmetrics_listen = "127.0.0.1:7998"\n')
    assert tq_within("config", "check", "--config", str(file)).returncode == 0
    settings = json.loads(tq_within("config", "show", "--config", str(file), "-o", "json", TQ_NODE__ID="b").stdout)
    by_key = {row["key"]: (row["value"], row["origin"]) for row in settings}
    assert by_key["node.id"] == ("b", "TQ_NODE__ID")
    assert by_key["node.listen"] == ("127.0.0.1:7999", "file")
    assert by_key["leases.lease_ms"] == (30_000, "default")
    file.write_text("[leases]\nlease_msec = 5\n[limits]\nconnections_max = 0\n")
    invalid = tq_within("config", "check", "--config", str(file))
    assert (invalid.returncode, invalid.stdout) == (2, "")
    assert "lease_ms" in invalid.stderr
    assert "connections_max" in invalid.stderr, "all errors must be reported together"
    broker = tq("broker", "--config", str(file))
    assert broker.returncode == 2
    assert "lease_ms" in broker.stderr


def test_without_a_broker_the_exit_code_is_3() -> None:
    completed = tq("stats", brokers=f"127.0.0.1:{find_free_ports(1)[0]}")
    assert (completed.returncode, completed.stdout) == (3, "")
    assert "tq broker --config FILE" in completed.stderr
    assert "Traceback" not in completed.stderr


def test_usage_errors_exit_with_2_and_help_lists_the_commands() -> None:
    assert tq_within("submit").returncode == 2
    assert tq_within("dance").returncode == 2
    assert tq_within("--version").stdout.startswith("tq ")
    commands = re.findall(r"^  ([a-z-]+) ", tq_within("--help").stdout, re.MULTILINE)
    assert set(commands) >= {
        "broker",
        "worker",
        "submit",
        "status",
        "list",
        "cancel",
        "retry",
        "purge",
        "workers",
        "stats",
        "queue-depth",
        "bench",
        "config",
        "explain",
        "events",
        "cluster-status",
    }
    assert "Example: tq submit" in tq_within("submit", "--help").stdout
