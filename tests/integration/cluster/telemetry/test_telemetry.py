"""What Sentry and OpenTelemetry receive from real workers that crash, restart and stop."""

import json
import os
import signal
import socket
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Broker, Sandbox, eventually
from tests.integration.cluster.telemetry.sentry_server import sentry_server
from tq import Client, Retry

WAIT_S = 60.0


def records(file: Path, kind: str) -> list[dict[str, Any]]:
    parsed = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    return [record for record in parsed if kind in record]


def events(file: Path) -> list[str]:
    return sorted(record["event"] for record in records(file, "event"))


def test_restart_a_recycled_child_and_a_crash_lose_nothing(
    sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str, tmp_path: Path
) -> None:
    file = tmp_path / "telemetry"
    options = ["--queues", queue, "--max-tasks", "1", "--concurrency", "1"]
    environ = {"TELEMETRY_FILE": str(file)}
    worker = sandbox.worker(
        shared_broker, "tests.integration.cluster.telemetry.telemetry_tasks", *options, path=[ROOT], environ=environ
    )
    worker.start()
    for name in ("killed", "thread", "process"):
        sent = client.submit(name, b"{}", queue=queue, content_type="application/json", retry=Retry(max_attempts=1))
        client.wait(sent.id, WAIT_S)
    assert worker.stop() == 0
    assert events(file) == ["KeyError", "ValueError", "WorkerCrashed"]
    errors = [span["attributes"].get("error.type", "") for span in records(file, "span")]
    assert sorted(errors) == ["", "KeyError", "ValueError", "WorkerCrashed"]


def test_celery_tasks_report_every_kind_of_failure(
    sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str, tmp_path: Path
) -> None:
    file, url = tmp_path / "telemetry", f"tq://{shared_broker.address}"
    options = ["--celery", "--queues", queue, "--concurrency", "1", "--name", "mail@%h"]
    environ = {"TELEMETRY_FILE": str(file), "BROKER_URL": url}
    worker = sandbox.worker(
        shared_broker, "tests.integration.cluster.telemetry.telemetry_celery", *options, path=[ROOT], environ=environ
    )
    worker.start()
    with Celery("caller", broker=url, set_as_current=False) as app:
        for name, args in (("killed", [str(tmp_path / "marker")]), ("hang", []), ("exit", []), ("fail", [])):
            client.wait(app.send_task(name, args, queue=queue).id, WAIT_S)
        app.conf.accept_content = ["pickle"]
        client.wait(app.send_task("fail", queue=queue, serializer="pickle").id, WAIT_S)
    assert worker.stop() == 0
    hard_limit = "celery.worker.request"  # Celery logs a hard time limit without an exception.
    assert events(file) == ["ContentDisallowed", "ValueError", "WorkerLostError", "WorkerLostError", hard_limit]
    assert [span["span"] for span in records(file, "span")] == [f"mail@{socket.gethostname()}"]


def test_celery_worker_responds_to_pings_while_it_can_run_tasks(
    sandbox: Sandbox, shared_broker: Broker, queue: str, tmp_path: Path
) -> None:
    url, node = f"tq://{shared_broker.address}", f"celery@{socket.gethostname()}"
    options = ["--celery", "--queues", queue, "--concurrency", "1", "--name", "mail"]
    environ = {"TELEMETRY_FILE": str(tmp_path / "telemetry"), "BROKER_URL": url}
    worker = sandbox.worker(
        shared_broker, "tests.integration.cluster.telemetry.telemetry_celery", *options, path=[ROOT], environ=environ
    )
    worker.start()
    with Celery("probe", broker=url, set_as_current=False) as app:
        app.conf.control_exchange = "telemetry"
        eventually("a response", lambda: app.control.ping([node], timeout=0.5) == [{node: {"ok": "pong"}}], worker)
        assert app.control.ping(timeout=WAIT_S, limit=1) == [{node: {"ok": "pong"}}]
        with app.producer_or_acquire() as producer:
            producer.publish({"method": "ping", "destination": 7}, exchange=app.control.mailbox.exchange)  # malformed
        command = [
            sys.executable,
            "-m",
            "celery",
            "-A",
            "tests.integration.cluster.telemetry.telemetry_celery",
            "inspect",
            "ping",
        ]
        command += ["--destination", node, "--timeout", str(WAIT_S), "--json"]
        probe = subprocess.run(command, cwd=ROOT, env=os.environ | environ, capture_output=True, check=True)
        assert json.loads(probe.stdout) == {node: {"ok": "pong"}}
        assert app.control.ping(["celery@elsewhere"], timeout=0.2) == []
        (main,) = psutil.Process(worker.pid).children()
        os.kill(main.pid, signal.SIGKILL)
        eventually("the main process has died", lambda: main.status() == psutil.STATUS_ZOMBIE, worker)
        assert app.control.ping([node], timeout=0.5) == []


@pytest.mark.parametrize("kind", ["celery", "tq"])
def test_each_scheduled_run_checks_in_and_has_its_own_trace(kind: str, sandbox: Sandbox, tmp_path: Path) -> None:
    if find_spec("opentelemetry.instrumentation") is None and not os.environ.get("CI"):
        pytest.skip("opentelemetry-instrumentation-celery is not installed: run `make install`")
    module, file = "tests.integration.cluster.telemetry.telemetry_beat", tmp_path / "telemetry"
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    url, celery = f"tq://{broker.address}", [sys.executable, "-m", "celery", "-A", module]
    with (
        sentry_server() as sentry,
        Client(broker.address) as client,
        Celery("caller", broker=url, backend=url, set_as_current=False) as app,
    ):
        environ = {"TELEMETRY_FILE": str(file), "BROKER_URL": url, "SENTRY_DSN": sentry.dsn}
        beat = sandbox.process("beat", [*celery, "beat", "-S", "tq"], [ROOT], environ)
        if kind == "celery":
            worker = sandbox.process("worker", [*celery, "worker", "-P", "solo"], [ROOT], environ)
        else:
            worker = sandbox.worker(broker, module, "--celery", "--concurrency", "1", path=[ROOT], environ=environ)
        beat.start()
        worker.start()
        eventually("the schedules are stored", lambda: len(client.crons()) == 4, beat)
        beat.kill()  # beat may still be starting, and SIGTERM does not reliably stop it then
        if kind == "tq":  # Run this first, because the kill discards the spans that the process has buffered.
            app.AsyncResult(client.run_cron("killed")).get(WAIT_S)
        runs = [client.run_cron(name) for name in ("unmonitored", "succeeds", "succeeds", "fails")]
        results = [app.AsyncResult(id).get(WAIT_S, propagate=False) for id in runs]
        assert worker.stop() == 0
        check_ins = [sentry.check_ins.get(timeout=WAIT_S) for _ in range(10 if kind == "tq" else 6)]
        assert sentry.check_ins.empty()

    by_run: dict[str, list[str]] = {}
    for check_in in check_ins:
        by_run.setdefault(check_in["check_in_id"], [check_in["monitor_slug"]]).append(check_in["status"])
        assert check_in["monitor_config"] == {"schedule": {"type": "crontab", "value": "0 0 1 1 *"}, "timezone": "UTC"}
    if kind == "tq":  # The crash is reported by one process while another one runs the task again.
        killed = by_run.pop(next(id for id, run in by_run.items() if run[0] == "killed"))
        assert sorted(killed[1:]) == ["error", "in_progress", "in_progress", "ok"]
    assert sorted(by_run.values()) == [["fails", "in_progress", "error"], *[["succeeds", "in_progress", "ok"]] * 2]
    assert [header for _trace, header in results[:3]] == [None, "kept", "kept"]
    assert len({trace for trace, _header in results[:3]}) == 3
    by_trace: dict[int, list[tuple[str, bool]]] = {}
    for span in records(file, "span"):
        if span["span"].endswith("/report"):
            by_trace.setdefault(span["trace"], []).append((span["span"], span["has_parent"]))
    assert list(by_trace.values()) == [[("apply_async/report", False), ("run/report", True)]] * 4
