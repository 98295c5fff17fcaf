"""``tq backup -`` when standard output cannot be written."""

import subprocess
from pathlib import Path

from tests.integration.cluster.processes import Broker
from tq.devserver.processes import TQ_COMMAND


def test_full_disk_is_reported_in_one_line(shared_broker: Broker) -> None:
    with Path("/dev/full").open("wb") as full:
        command = [*TQ_COMMAND, "backup", "-", "--brokers", shared_broker.address]
        completed = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=120, check=False)
    assert (completed.returncode, len(completed.stderr.splitlines())) == (1, 1), completed.stderr
