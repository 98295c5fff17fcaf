"""Puts durable tasks into the states that the web UI shows, without running their code."""

from typing import Any
from uuid import UUID

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Wire
from tq import Client
from tq.model import step_record
from tq.model.divergence import Cause, Divergence
from tq.model.enums import Feature, Outcome
from tq.protocol import messages as m


def start_durable_task(web: WebServer, queue: str, row: bytes, outcome: Outcome, body: Any) -> str:
    """Submit a task, act as a worker that records one row and ends the run with an outcome, and return the task ID."""
    id = web.submit("sell", queue)
    with Client(web.brokers) as client, Wire(web.brokers) as wire:
        session = client.register_worker(["sell", *Feature], [queue])
        (grant,) = session.claim(1, wait=5)
        raw = UUID(id).bytes
        items = [[raw, grant.fence, n, data, None, False] for n, data in enumerate((step_record.START_ROW, row))]
        wire.send(m.AppendSteps(1, UUID(session.id).bytes, items))
        assert wire.receive(1)[0].items == [0, 0]
        wire.send(m.TaskResult(2, UUID(session.id).bytes, [[raw, grant.fence, outcome, body]]))
        assert wire.receive(1)[0].items == [0]
        session.close()
    return id


def pause_task(web: WebServer, queue: str, recorded: str, *held: str) -> str:
    row = step_record.encode_result(b"a" * 16, recorded, 1, "application/json", b"1")
    return start_durable_task(web, queue, row, Outcome.PAUSE, Divergence(1, recorded, held, Cause.BLOCKED).to_body())
