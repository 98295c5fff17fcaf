"""The replay checker accepts reads and digests that match the log, and reports those that do not."""

import pytest

from tests.unit.broker.rig import BrokerRig, complete, task, task_id
from tq.raft.commit_queue import Entry
from tq.sim.checkers.history_records import Read
from tq.sim.checkers.replay import check_replay
from tq.store.digest import state_digest


@pytest.fixture
def rig() -> BrokerRig:
    """A broker with one completed task and one pending task."""
    world = BrokerRig()
    peer = world.connect()
    session = peer.register()
    peer.submit(task(1))
    (grant,) = peer.claim(session, 1)
    peer.report(session, complete(grant))
    peer.submit(task(2))
    return world


def entries(world: BrokerRig) -> list[Entry]:
    return [
        Entry(entry.index, entry.term, entry.data)
        for entry in world.node.commit_queue.read(2, world.node.commit_queue.commit_index + 1)
    ]


def read(world: BrokerRig, number: int, state: str | None, fence: int, index: int | None = None) -> Read:
    at = world.broker.applied_index if index is None else index
    return Read("c1", 1, 2, 0, at, task_id(number).hex(), state, fence)


def violations(world: BrokerRig, *reads: Read, digests: dict[int, bytes] | None = None) -> list[str]:
    settings = world.broker.replica.applier.machine.settings
    return [str(violation) for violation in check_replay(entries(world), settings, reads, digests or {})]


def test_correct_reads_match_replay(rig):
    shown = rig.connect().get(task_id(1))
    digest = {rig.broker.applied_index: state_digest(rig.broker.txn)}
    right = read(rig, 1, "completed", shown["fence"]), read(rig, 2, "pending", 0), read(rig, 3, None, 0)
    assert violations(rig, *right, digests=digest) == []


@pytest.mark.parametrize(
    ("number", "state", "fence", "back"),
    [
        (1, "completed", 5, 0),
        (2, "running", 0, 0),
        (1, "completed", 0, 2),
        (3, "pending", 0, 0),
        (1, "completed", 0, -1),
    ],
)
def test_incorrect_read_is_reported(rig, number, state, fence, back):
    assert len(violations(rig, read(rig, number, state, fence, rig.broker.applied_index - back))) == 1


def test_different_digest_is_reported(rig):
    (violation,) = violations(rig, digests={rig.broker.applied_index: b"another"})
    assert "state after entry" in violation
