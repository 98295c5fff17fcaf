"""Clients of earlier releases can read a paused task."""

import subprocess
import sys

from tests.integration.upgrade.versions import NO_WEB_UI, SETTINGS
from tq import Client
from tq.model.divergence import Cause, Divergence
from tq.model.enums import PAUSE
from tq.model.positions import GRANT_FENCE
from tq.model.step_record import START_ROW
from tq.net.dns import CachingResolver
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.worker.session.heartbeats import BlockingConnection

SESSION = b"s" * 16
READ_TASK = """
import sys, tq
with tq.Client(sys.argv[1]) as client:
    (listed,) = client.list().tasks
    task = client.get(listed.id)
    client.explain(task.id)
    print(task.state, task.reason, task.history[-1].outcome, client.queues()[0].waiting)
"""


def pause_task(address: str, id: bytes) -> None:
    """Act as a worker that claims the task, stores a record, and reports a divergence."""
    options = ConnectionOptions(address)
    connection = BlockingConnection(options.addresses[0], options, "test", 20, CachingResolver())
    try:
        connection.request(20, m.RegisterWorker(1, SESSION, "worker", ["bill"], ["default"], {}))
        (grant,) = connection.request(20, m.ClaimTask(2, SESSION, 1, [], 1, 10_000)).grants
        lease = [id, grant[GRANT_FENCE]]
        connection.request(20, m.AppendSteps(3, SESSION, [[*lease, 0, START_ROW, None, False]]))
        body = Divergence(0, "charge", ["pay"], Cause.BLOCKED).to_body()
        assert connection.request(20, m.TaskResult(4, SESSION, [[*lease, PAUSE, body]])).items == [0]
    finally:
        connection.close()


def test_old_client_reads_a_paused_task(sandbox, old):
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()
    with Client(broker.address) as client:
        pause_task(broker.address, client.submit("bill").raw_id)
    command = [sys.executable, "-c", READ_TASK, broker.address]
    output = subprocess.run(command, cwd=old.code, capture_output=True, text=True, timeout=60, check=False)
    # On a busy machine, the first automatic try may already be due.
    assert output.stdout in ("waiting diverged paused 1\n", "pending None paused 0\n"), output.stderr
