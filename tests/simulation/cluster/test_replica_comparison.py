"""Nodes compare the outcomes of their log entries, and only a node that a majority contradicts stops."""

from collections.abc import Iterator

import pytest

from tests.simulation.cluster.three_brokers import NAMES, Brokers
from tq.broker.replica.entry_failure import EntryFailed
from tq.diagnosis.nodes import find_node_problems
from tq.errors import DataDamaged
from tq.model.enums import STATE_NAMES, State
from tq.statemachine.apply import StateMachine
from tq.store import keys
from tq.store.tables import Table


@pytest.fixture
def brokers() -> Brokers:
    brokers = Brokers(1)
    for name in NAMES:
        brokers.start(name)
    brokers.submit(2)
    settle(brokers)
    return brokers


def settle(brokers: Brokers) -> None:
    for _ in range(100):
        brokers.step()


def leader_first(brokers: Brokers) -> list[str]:
    return sorted(NAMES, key=lambda name: name != brokers.elect())


def corrupt(brokers: Brokers, name: str, count: int = 1) -> None:
    """Give a node a wrong counter, as a stale page with valid checksums would."""
    member = brokers[name]
    member.store.txn.put(Table.COUNTS, keys.count_state(0, State.DEAD, 0), keys.pack_u64(count))
    member.broker.replica.applier.machine = StateMachine(member.store.txn)


def list_suspects(brokers: Brokers) -> dict[str, str]:
    """Return the command that the cluster status advises for each node that disagrees."""
    reports = {name: brokers[name].broker and brokers[name].broker.status.node_status() for name in NAMES}
    problems = find_node_problems(brokers[brokers.elect()].broker.status.cluster_status(reports))
    return {problem.about: problem.command for problem in problems if problem.code == "replicas_disagree"}


def test_intact_nodes_agree_through_restarts_and_snapshots(brokers: Brokers) -> None:
    for name in NAMES:
        brokers.lose_power(name)
        brokers.submit(30)
        brokers.start(name)
        settle(brokers)
    brokers.submit(1)
    settle(brokers)
    assert all(brokers[name].broker.status.node_stats()["replicas"]["compared"] for name in NAMES)
    assert not list_suspects(brokers)


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_outvoted_node_stops_and_is_reported_until_it_agrees_again(brokers: Brokers, position: int) -> None:
    damaged = leader_first(brokers)[position]
    corrupt(brokers, damaged)
    index = brokers.submit(1)
    with pytest.raises(DataDamaged, match=f"entry {index},.*tq cluster rebuild"):
        settle(brokers)
    assert brokers.lost == damaged
    brokers.lose_power(damaged)
    brokers.submit(1)
    settle(brokers)
    assert list_suspects(brokers) == {damaged: "tq cluster rebuild --config FILE"}
    brokers[damaged].store.txn.delete(Table.COUNTS, keys.count_state(0, State.DEAD, 0))
    brokers.start(damaged)
    brokers.submit(1)
    settle(brokers)
    assert not list_suspects(brokers)


def test_no_node_stops_if_all_differ(brokers: Brokers) -> None:
    corrupt(brokers, "n1", 1)
    corrupt(brokers, "n2", 2)
    brokers.submit(1)
    settle(brokers)
    assert list_suspects(brokers).keys() == set(NAMES)


def test_returning_voter_decides_a_tie(brokers: Brokers) -> None:
    leader, damaged, absent = leader_first(brokers)
    brokers.lose_power(absent)
    corrupt(brokers, damaged)
    brokers.submit(1)
    settle(brokers)
    assert list_suspects(brokers).keys() == {leader, damaged}
    brokers.start(absent)
    with pytest.raises(DataDamaged):
        settle(brokers)
    assert brokers.lost == damaged


def test_disputed_leader_cannot_win_a_majority_with_its_snapshot(brokers: Brokers) -> None:
    damaged, _intact, absent = leader_first(brokers)
    brokers.lose_power(absent)
    corrupt(brokers, damaged)
    brokers.submit(40)
    settle(brokers)
    brokers.start(absent)
    settle(brokers)
    assert brokers[damaged].node.wants_snapshot
    brokers.lose_power(damaged)
    brokers.submit(1)
    settle(brokers)
    assert brokers[absent].broker.replica.machine.task_counts == dict.fromkeys(STATE_NAMES, 0) | {"pending": 43}


def test_leader_with_a_finding_lets_an_intact_node_send_the_snapshot(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    damaged, intact, absent = leader_first(brokers)
    store = brokers[damaged].store
    open_copy = store.copy

    def verify() -> Iterator[int]:
        yield 1
        store.finding = "a bad row"
        raise DataDamaged(store.finding)

    def open_corrupt_copy() -> object:
        copy = open_copy()
        monkeypatch.setattr(copy, "verify", verify)
        return copy

    monkeypatch.setattr(store, "copy", open_corrupt_copy)
    brokers.lose_power(absent)
    brokers.submit(40)
    settle(brokers)
    brokers.start(absent)
    assert len(brokers.digests()) == 1
    assert brokers.elect() == intact


def test_partly_applied_entry_is_named_and_never_checkpointed(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = brokers[brokers.elect()].broker.replica
    index = brokers.submit(1) + 1
    monkeypatch.setattr(replica.machine, "apply", lambda _index, _data: {}[7])
    with pytest.raises(EntryFailed, match=rf"entry {index} \(Submit\).*--before-entry {index}"):
        brokers.submit(1)
    with pytest.raises(EntryFailed):
        replica.checkpoint()
