"""A real client resends a submission that was applied, and the simulated cluster rejects that copy."""

import pytest

from tq import App, BatchRefused, DiskFull, group
from tq.broker.core.connection import Connection
from tq.broker.leader.leadership import Leadership
from tq.client import core
from tq.protocol import messages as m
from tq.protocol.addresses import parse_one
from tq.testing import Cluster, cluster


def lose_next_response(nodes: Cluster, patch: pytest.MonkeyPatch, *, is_forwarded: bool) -> None:
    """Close the leader's end of the connection instead of responding, and fill its disk at that moment."""
    send, leader = Connection.send, nodes.elect()
    entry = next(node for node in nodes.nodes if (node != leader) == is_forwarded)
    runtime = nodes._runtime
    connect, address = runtime.connect, parse_one(runtime.addresses[nodes.nodes.index(entry)])
    patch.setattr(runtime, "connect", lambda endpoint, _address: connect(endpoint, address))

    def lose_response(connection: Connection, message: m.Message) -> None:
        if isinstance(message, m.SubmitReply):
            assert connection.is_relayed == is_forwarded
            patch.setattr(Leadership, "is_disk_full", lambda _self: True)
            connection.close()
        else:
            send(connection, message)

    patch.setattr(Connection, "send", lose_response)


def submit_and_lose_response(nodes: Cluster, patch: pytest.MonkeyPatch, *, is_forwarded: bool) -> DiskFull:
    lose_next_response(nodes, patch, is_forwarded=is_forwarded)
    with pytest.raises(DiskFull) as caught:
        nodes.new_client().submit("charge")
    return caught.value


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_error_names_the_task_that_exists(monkeypatch: pytest.MonkeyPatch, is_forwarded: bool) -> None:
    with cluster(3) as nodes:
        error = submit_and_lose_response(nodes, monkeypatch, is_forwarded=is_forwarded)
        (task,) = nodes.client.list(linearizable=True).tasks
    assert error.detail == {"sent": True, "ids": [task.id]}
    assert task.id in str(error)


def test_checker_detects_a_plain_rejection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "mark_error", lambda _request, error: error)
    with pytest.raises(AssertionError, match="invented"), cluster(3) as nodes:
        submit_and_lose_response(nodes, monkeypatch, is_forwarded=False)


def test_split_batch_does_not_report_its_tasks_as_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App()
    charge = app.task(name="charge")(lambda: None)
    with cluster(1) as nodes:
        nodes.use(app)
        lose_next_response(nodes, monkeypatch, is_forwarded=False)
        with pytest.raises(BatchRefused) as caught:
            charge.submit_many([()] * 1_001)
        ids = {task.id for task in nodes.client.list_all()}
    assert caught.value.items[0].outcome == "unknown"
    assert ids <= set(caught.value.detail["ids"])


def test_large_workflow_creates_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App()
    charge = app.task(name="charge")(lambda: None)
    with cluster(1) as nodes:
        nodes.use(app)
        lose_next_response(nodes, monkeypatch, is_forwarded=False)
        with pytest.raises(DiskFull):
            group([charge.task() for _ in range(1_001)]).submit()
        nodes.advance(5)
        assert not list(nodes.client.list_all())
