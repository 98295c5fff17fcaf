"""Runs the single-node setup from docs/operations/deployment.md under a real systemd."""

import json
import time
from collections.abc import Iterator

import pytest

from tests.system.deploy.containers import skip_reason
from tests.system.deploy.machines import Machines, machines

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]

WATCHDOG_OVERRIDE = "/run/systemd/system/tq-broker.service.d/short.conf"


@pytest.fixture(scope="module")
def machine() -> Iterator[Machines]:
    with machines("alone") as machine:
        machine.follow("Single node")
        yield machine


def test_tasks_complete(machine: Machines) -> None:
    assert machine.run("tq submit --type=echo --payload=hello --wait") == "hello"
    assert machine.run("tq submit --type=compute --payload=100 --wait") == "25"  # in a child process


def test_repeated_installation_creates_no_second_cluster_on_an_empty_disk(machine: Machines) -> None:
    machine.run("systemctl stop tq-broker; mv /var/lib/tq /var/lib/unmounted")
    machine.fail("deploy/install.sh single")
    machine.run("systemctl stop tq-broker; test ! -e /var/lib/tq/identity")
    machine.run("rm -r /var/lib/tq; mv /var/lib/unmounted /var/lib/tq; deploy/install.sh single; tq cluster wait-ready")


def test_http_api_is_served(machine: Machines) -> None:
    """The web process also runs under the unit's restrictions."""
    program = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:8080/api/v1/queues').read().decode())"
    assert "items" in json.loads(machine.run(f'python3 -c "{program}"'))


def test_broker_is_sandboxed(machine: Machines) -> None:
    status = machine.run(f"cat /proc/{machine.show('MainPID')}/status").replace("\t", " ")
    assert "CapBnd: 0000000000000000" in status
    assert "NoNewPrivs: 1" in status
    assert "Seccomp: 2" in status


def test_units_stop_gracefully(machine: Machines) -> None:
    machine.run("systemctl restart tq-broker tq-worker@tq.samples")
    assert [machine.show(name) for name in ("Result", "NRestarts")] == ["success", "0"]
    assert "Deactivated successfully" in machine.run("journalctl --no-pager --unit=tq-broker")


def test_watchdog_restarts_frozen_broker(machine: Machines) -> None:
    machine.run(
        f"mkdir -p $(dirname {WATCHDOG_OVERRIDE}) && printf '[Service]\nWatchdogSec=4\n"
        f"' > {WATCHDOG_OVERRIDE} && systemctl daemon-reload"
    )
    machine.run("systemctl restart tq-broker")
    pid = machine.show("MainPID")
    time.sleep(8)  # A healthy broker must survive two watchdog periods.
    assert machine.show("MainPID") == pid
    machine.run(f"kill -STOP {pid}")
    machine.eventually("the broker was restarted", lambda: machine.show("MainPID") not in (pid, "0"))
    machine.eventually("the broker is ready", lambda: machine.show("SubState") == "running")
    assert machine.show("NRestarts") == "1"
