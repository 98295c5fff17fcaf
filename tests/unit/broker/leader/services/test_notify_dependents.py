"""Tests that a task's many dependents are notified in slices, even across a leader change."""

from tests.unit.broker.rig import BrokerRig, complete, task, task_id
from tq.model import task_spec
from tq.protocol import messages as m
from tq.statemachine.views import queries

CHILDREN = 2_500


def child(number: int, parent: int) -> bytes:
    return task_spec.encode(
        task_spec.Spec(task_id(number), "work", b"", depends_on=((task_id(parent), task_spec.ON_SUCCESS),))
    )


def states(peer) -> tuple[int, int]:
    """Return the numbers of waiting and pending tasks."""
    (queue,) = peer.call(m.Queues).queues
    return queue["waiting"], sum(queue["pending"].values())


def test_dependents_are_released_in_slices_across_a_restart() -> None:
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(0))
    for start in range(1, CHILDREN, 500):
        peer.submit(*[child(number, 0) for number in range(start, start + 500)])
    session = peer.register()
    (grant,) = peer.claim(session, 1, 1)
    peer.report(session, complete(grant))
    rig.lose_power()
    rig.start()
    rig.advance_ms(1_000)
    peer = rig.connect()
    assert states(peer) == (0, CHILDREN)
    assert not queries.has_workflow_work(rig.broker.replica.applier.txn)
