"""Requests leave no reference cycles behind, because the broker rarely collects them."""

import gc
import weakref

import pytest

from tests.unit.broker.rig import SESSION, BrokerRig, complete, fail, task, task_id
from tq.protocol import messages as m


@pytest.fixture
def rig():
    gc.disable()
    yield BrokerRig()
    gc.enable()


def test_connection_is_freed_without_a_garbage_collection(rig):
    """Each request's callbacks refer to the connection, so a cycle among them would keep it alive."""
    peer = rig.connect()
    peer.call(m.RegisterWorker, SESSION, "worker", ["work"], ["default"])
    peer.submit(task(1), task(2))
    first, second = peer.claim(SESSION, 1, n=2)
    peer.send_claim(SESSION, 2, wait_ms=100)
    peer.ask(m.WaitTask, task_id(1), 100)
    rig.advance_ms(200)
    peer.report(SESSION, complete(first), fail(second, permanent=True))
    peer.call(m.RetryTasks, b"o" * 16, [task_id(2)])
    peer.call(m.DrainWorker, "worker")
    peer.call(m.DeregisterWorker, SESSION)
    peer.connection.admit = peer.connection.flush  # Like the listener's callbacks, this refers to the connection.
    peer.connection.close()
    rig.connect().submit(task(3))
    rig.advance_ms(1_000)
    connection = weakref.ref(peer.connection)
    del peer.connection
    assert connection() is None
