"""``tq doctor`` forecasts the store's size on real brokers, whose clocks are advanced to imitate an hour of load."""

import json
import subprocess

import pytest

from tests.integration.cluster.processes import eventually
from tests.support.fault_injection.machine import Machines, skip_reason
from tq import Client, TaskSpec
from tq.devserver.processes import TQ_COMMAND, Sandbox

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))


def find_retention_findings(broker):
    argv = [*TQ_COMMAND, "doctor", "--brokers", broker.address, "--output", "json"]
    findings = json.loads(subprocess.run(argv, capture_output=True, timeout=60).stdout)["findings"]
    return [finding for finding in findings if finding["about"] == "retention"]


def test_doctor_warns_if_the_disk_is_too_small():
    with Sandbox() as sandbox:
        broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}})
        machine = Machines(sandbox.folder).under(broker)
        broker.start_ready()
        with Client(broker.address) as client:
            for _minute in range(65):
                client.submit_many([TaskSpec("echo", b"x" * 1_000) for _ in range(60)])
                machine.wall_offset_ms += 60_000
            machine.is_low = True
            eventually("the disk is full", lambda: not client.stats()["disk_free_bytes"], broker)
        (finding,) = find_retention_findings(broker)
    assert finding["state"] == "wrong"
    assert "retention.finished_keep_tasks" in finding["text"]


def test_status_reports_the_settings_that_the_forecast_needs():
    retention = {"finished_keep_ms": 1, "finished_keep_tasks": 2, "finished_keep_bytes": 3_000_000, "dead_keep_ms": 4}
    with Sandbox() as sandbox:
        broker = sandbox.broker({"retention": retention, "limits": {"disk_free_min_bytes": 5}})
        broker.start_ready()
        with Client(broker.address) as client:
            eventually("the settings apply", lambda: client.cluster_status()["retention"] == retention, broker)
            assert client.cluster_status()["nodes"][0]["disk_free_min_bytes"] == 5
