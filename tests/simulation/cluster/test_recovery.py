"""Members that recover from a snapshot while the leader changes. ``make sim KIND=recovery`` runs new seeds."""

from collections import Counter

import pytest

from tests.simulation.cluster import recovery_scenario
from tests.simulation.cluster.group import SimGroup

SEEDS = 6


def test_random_recoveries_meet_every_situation():
    situations = sum((recovery_scenario.play(seed).group.situations for seed in range(SEEDS)), Counter())
    assert set(situations) == {
        "backlog in turns",
        "elected beside an installation",
        "elected while installing",
        "snapshot finished by a former leader",
    }


def start_transfer(seed: int, *, has_trailer: bool = True) -> tuple[SimGroup, str, str, str]:
    """Return a group, its leader, a follower that is up to date, and one that has begun to receive a snapshot."""
    group = SimGroup(seed, 3, segment_bytes=600)
    group.part_bytes, group.network.delay_ms = 32, (2, 2)  # Messages stay in order, as with TCP.
    for member in group.members.values():
        member.apply_ms, member.sends_trailer = 1, has_trailer
    group.start_all()
    group.commit(b"first")
    leader = group.elect()
    lagging, other = [name for name in group.members if name != leader]  # An early failover prefers the first name.
    group.kill(lagging)
    write(group, 40)
    for name in (leader, other):
        group.checkpoint(name, compact=True)
    group.start(lagging)
    group.run_until(lambda: received_bytes(group, lagging) > 1_000, 5_000, "the transfer has begun")
    return group, leader, other, lagging


def write(group: SimGroup, count: int) -> None:
    for _ in range(count):
        group.commit(bytes(1_000))


def received_bytes(group: SimGroup, name: str) -> int:
    received, _size = group.node(name).incoming_snapshot.progress or (0, 0)
    return received


def transfer(group: SimGroup, target: str) -> None:
    leader = group.elect()
    group.node(leader).transfer_leadership(target)
    group.members[leader].wake_ms = group.now_ms
    group.run_until(lambda: group.leader() == target, 2_000, f"{target} is the leader")
    group.run(200)


def finish(group: SimGroup) -> None:
    group.run_until(lambda: group.installations > 0, 10_000, "the snapshot is installed")
    group.finish()


def start_installation(seed: int) -> tuple[SimGroup, str, str, str]:
    group, leader, other, lagging = start_transfer(seed)
    group.members[lagging].install_ms = 15_000
    group.run_until(lambda: group.members[lagging].install_due_ms is not None, 10_000, "the installation has begun")
    write(group, 2)
    group.run(100)
    return group, leader, other, lagging


@pytest.mark.parametrize("changes", [1, 2, 3])
def test_transfer_continues_across_leader_changes(changes):
    group, leader, other, lagging = start_transfer(changes)
    snapshot_id = group.node(lagging).incoming_snapshot.partial_id
    for target in (other, leader, other)[:changes]:
        before = received_bytes(group, lagging)
        transfer(group, target)
        write(group, 3)
        group.checkpoint(target, compact=True)
        assert group.node(lagging).incoming_snapshot.partial_id == snapshot_id
        assert received_bytes(group, lagging) > before
        assert group.node(target).missing_bytes()[lagging] is not None
    finish(group)
    assert (group.installations, group.situations["snapshot finished by a former leader"]) == (1, changes % 2)
    assert group.node(leader).list_snapshot_receivers() == []


def test_former_leader_continues_after_the_receiver_restarts():
    group, _leader, other, lagging = start_transfer(1)
    transfer(group, other)
    group.kill(lagging)
    group.run(500)
    group.start(lagging)
    finish(group)
    assert (group.installations, group.situations["snapshot finished by a former leader"]) == (1, 1)


def test_new_leader_replaces_a_silent_sender():
    group, leader, other, lagging = start_transfer(1)
    transfer(group, other)
    group.network.cut(leader, lagging)
    group.run_until(lambda: group.installations == 1, 10_000, "another snapshot is installed")
    group.network.heal()
    group.run(500)
    assert group.node(leader).list_snapshot_receivers() == [], "the receiver rejects the former leader's parts"
    group.finish()


@pytest.mark.parametrize("reason", ["compacted log", "digest first"])
def test_new_leader_starts_again_if_it_must(reason):
    group, leader, other, lagging = start_transfer(1, has_trailer=reason != "digest first")
    snapshot_id = group.node(lagging).incoming_snapshot.partial_id
    write(group, 5)
    group.checkpoint(other, compact=reason == "compacted log")
    transfer(group, other)
    assert group.node(lagging).incoming_snapshot.partial_id not in (None, snapshot_id)
    assert group.node(leader).list_snapshot_receivers() == []
    finish(group)
    assert group.installations == 1


@pytest.mark.parametrize("seed", range(2))
def test_installing_member_leaves_the_election_to_the_other(seed):
    group, leader, other, _lagging = start_installation(seed)
    group.kill(leader)
    group.run_until(lambda: group.members[other].is_serving, 1_000, "the other member serves")
    assert group.situations["elected while installing"] == 0


@pytest.mark.parametrize("seed", range(2))
def test_installing_member_with_the_newest_entries_passes_them_on(seed):
    group, leader, other, lagging = start_installation(seed)
    group.network.cut(leader, other)
    index = group.commit(b"only on two members")
    group.kill(leader)
    group.run_until(lambda: group.members[other].is_serving, 3_000, "the other member serves")
    assert group.members[other].applied[index - 1].data == b"only on two members"
    assert (group.situations["elected while installing"], group.members[lagging].is_serving) == (1, False)
    group.finish()
