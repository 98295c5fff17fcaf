"""A simulated cluster in which one member needs a snapshot."""

from tests.simulation.cluster.three_brokers import Brokers
from tq.raft.snapshots import DIRECTORY, find_pending_id
from tq.statemachine.views import queries


def with_one_behind(seed: int, *, late: bool = False) -> tuple[Brokers, str]:
    """Return a cluster and a stopped member that is behind the compacted log."""
    brokers = Brokers(seed, late=late)
    for name in brokers.members:
        brokers.start(name)
    brokers.submit(3)
    behind = next(name for name in brokers.members if name != brokers.elect())
    brokers.run_until(lambda: brokers[behind].store.checkpointed_index > 3, "a checkpoint")
    brokers.lose_power(behind)
    had = brokers[behind].store.checkpointed_index
    others = [member for name, member in brokers.members.items() if name != behind]
    brokers.submit(25)
    brokers.run_until(
        lambda: all(member.node is not None and member.node.journal.base_index > had + 5 for member in others),
        "cut logs",
    )
    return brokers, behind


def check(brokers: Brokers) -> None:
    """Check that all members are running and have the same, complete state."""
    index = brokers.submit(3)
    brokers.run_until(lambda: brokers.has_applied(index), "all have applied all")
    assert len(brokers.digests()) == 1
    store = brokers["n1"].store
    assert all(queries.get_task(store.txn, id, 0)["state"] == "pending" for id in brokers.ids)
    for member in brokers.members.values():
        assert find_pending_id(member.disk) is None
        assert [name for name in member.disk.list(DIRECTORY) if not name.endswith(".part")] == []


def installed(brokers: Brokers, name: str) -> int:
    broker = brokers[name].broker
    return 0 if broker is None else int(broker.replica.snapshots.statistics()["installed"] or 0)
