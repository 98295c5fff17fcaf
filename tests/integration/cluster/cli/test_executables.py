"""The installed executables ``tq-broker``, ``tq-worker`` and ``tq-admin``."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, tq_within
from tq.cli.commands import tasks
from tq.devserver.processes import TQ_COMMAND


def executable(name):
    return str(Path(sys.executable).with_name(name))


def run(name, *arguments, text=""):
    return subprocess.run([executable(name), *arguments], input=text, capture_output=True, text=True, timeout=60)


def test_sample_tasks_run_through_the_three_executables_and_a_worker_restart(sandbox):
    broker = sandbox.broker(SHORT_LEASES)
    broker.argv[: len(TQ_COMMAND) + 1] = [executable("tq-broker")]
    broker.start_ready()
    address = ("--broker-addr", broker.address)
    worker = sandbox.process("worker", [executable("tq-worker"), *address, "--concurrency", "4", "--max-tasks", "1"])
    worker.start()
    for text in ("before", "after"):
        id = run("tq-admin", "submit", "--type", "echo", "--payload-file", "/dev/stdin", *address, text=text).stdout
        assert run("tq-admin", "status", id.strip(), "--watch", *address).returncode == 0
        task = json.loads(tq_within("status", id.strip(), "--output", "json", *address).stdout)
        assert task["result"] == {"text": text}
    assert "tq-worker MODULE" in worker.log.read_text()


def test_only_tq_worker_has_a_default_module(dead_address):
    assert tq_within("worker", brokers=dead_address).returncode == 2
    failed = run("tq-worker", "missing_module", "--broker-addr", dead_address)
    assert "missing_module" in failed.stderr
    assert "tq.samples" not in failed.stderr


def test_yaml_configuration_is_rejected_with_a_remedy(tmp_path):
    (tmp_path / "n1.yaml").write_text("node:\n  id: n1\n")
    failed = run("tq-broker", "--config", str(tmp_path / "n1.yaml"))
    assert failed.returncode == 2
    assert "TOML" in failed.stderr
    assert "tq config init" in failed.stderr


def test_two_payloads_are_rejected(dead_address):
    arguments = ("submit", "--type", "echo", "--payload", "a", "--payload-file", __file__)
    assert tq_within(*arguments, brokers=dead_address).returncode == 2


@pytest.mark.parametrize("offset", [0, 1, 3, 4, 6, 7, 20])
def test_offset_skips_tasks_across_pages(shared_broker, client, monkeypatch, offset):
    monkeypatch.setattr(tasks, "PAGE_MAX", 3)
    queue = f"offset-{offset}"
    newest_first = [client.submit("echo", b"", queue=queue).id for _ in range(7)][::-1]
    arguments = f"list --status pending --queue {queue} --limit 2 --offset {offset} --output json".split()
    rows = json.loads(tq_within(*arguments, brokers=shared_broker.address).stdout)
    assert [row["id"] for row in rows] == newest_first[offset : offset + 2]
