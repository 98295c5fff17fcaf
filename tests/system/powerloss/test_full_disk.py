"""A real node whose files cannot grow stops before it acknowledges anything that is not on disk.

``RLIMIT_FSIZE`` simulates the full disk. Depending on the limit, a write fails in the log or in a store checkpoint.
"""

import subprocess
import sys
from collections.abc import Iterator

import pytest
import structlog

from tests.system.powerloss import run
from tests.system.powerloss.restart import restart

RUN = """
import resource, sys
import attrs
import structlog
from tests.simulation.cluster import one_node
from tests.system.powerloss.recorded import RealHost
from tests.simulation.cluster.one_node import BrokerProcess
from tq.config import StorageSection
from tq.errors import StorageFailed

structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
root, seed, file_bytes_max, free_steps, checkpoint_ms = sys.argv[1], *map(int, sys.argv[2:])
one_node.CONFIG = attrs.evolve(one_node.CONFIG, storage=StorageSection(checkpoint_ms=checkpoint_ms))
host = RealHost(root, seed, 1)
broker_process = BrokerProcess(host)
try:
    for step in range(1_000):
        if step == free_steps:
            resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes_max, resource.RLIM_INFINITY))
        broker_process.step()
except StorageFailed as error:
    recorded_count = len(host.lines)
    for use in (broker_process.step, broker_process.node.turn, broker_process.broker.replica.checkpoint):
        try:
            use()
        except StorageFailed:
            pass
    assert not any('"index"' in line for line in host.lines[recorded_count:]), \
"something was acknowledged after the disk was full"
    print(error, file=sys.stderr)
    sys.exit(7)
"""


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    yield
    structlog.configure(**before)


@pytest.mark.parametrize(
    ("file_bytes_max", "free_steps", "checkpoint_ms", "what"),
    [
        (60_000, 0, 100, "checkpoint at index"),
        (140_000, 0, 100, "checkpoint at index"),
        (1_000, 30, 10_000, "raft/"),
        (3_000, 31, 10_000, "raft/"),
        (5_500, 60, 10_000, "raft/"),
        (100, 1, 10_000, "raft/"),
    ],
)
def test_full_disk_stops_node_before_it_acknowledges(
    file_bytes_max: int, free_steps: int, checkpoint_ms: int, what: str
) -> None:
    with run.scratch() as folder:
        root = folder / "data"
        argv = [sys.executable, "-c", RUN, str(root), "5", str(file_bytes_max), str(free_steps), str(checkpoint_ms)]
        process = subprocess.run(argv, capture_output=True, text=True, check=False)
        assert process.returncode == 7, process.stderr
        assert what in process.stderr
        ack_log = process.stdout.splitlines()
        restart(root, ack_log, 5)
