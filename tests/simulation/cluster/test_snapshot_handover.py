"""Complete brokers keep a snapshot's transfer and the log after it across leader changes."""

import pytest

from tests.simulation.cluster.lagging_member import check, installed, with_one_behind
from tests.simulation.cluster.three_brokers import STEP_MS, Brokers
from tq.broker.cluster.clock_skew import POLL_INTERVAL_MS
from tq.broker.replica.snapshot_create import OfferedSnapshot


def run(brokers: Brokers, duration_ms: int) -> None:
    for _ in range(duration_ms // STEP_MS):
        brokers.step()


def test_follower_keeps_the_log_for_a_transfer_that_it_inherits(monkeypatch: pytest.MonkeyPatch) -> None:
    brokers, behind = with_one_behind(1)
    sender = brokers[brokers.elect()]
    [successor] = [member for member in brokers.members.values() if member.name not in (behind, sender.name)]
    assert sender.node is not None
    assert sender.broker is not None
    assert successor.node is not None
    assert successor.broker is not None
    with monkeypatch.context() as stalled:
        stalled.setattr(OfferedSnapshot, "read", lambda *_arguments: None)
        brokers.start(behind)
        run(brokers, POLL_INTERVAL_MS + 500)
        brokers.submit(25)
        run(brokers, 500)
        sender.node.transfer_leadership(successor.name)
        brokers.run_until(lambda: brokers.leader() == successor.name, "the successor is the leader")
        index = brokers.submit(25)
        run(brokers, 3_000)
        assert installed(brokers, behind) == 0
    run(brokers, 1_000)
    check(brokers)
    made = [member.replica.snapshots.statistics()["made"] for member in (sender.broker, successor.broker)]
    assert (made, installed(brokers, behind)) == ([1, 0], 1)
    run(brokers, 2 * POLL_INTERVAL_MS)
    brokers.submit(10)
    run(brokers, 500)
    assert sender.store.statistics().readers == 0
    assert min(sender.node.journal.base_index, successor.node.journal.base_index) > index
