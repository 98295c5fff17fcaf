"""A Raft group grows, shrinks and has its machines replaced, under load and with faults."""

import pytest

from tests.simulation.cluster.group import SimGroup, StateSource
from tests.simulation.cluster.membership_scenario import grow
from tq import limits
from tq.errors import InvalidRequest

READY_MS = limits.FOLLOWER_READY_MS


def started(size: int = 1, seed: int = 1, **options: object) -> SimGroup:
    group = SimGroup(seed, size, **options)  # type: ignore[arg-type]
    group.start_all()
    group.elect()
    return group


def voters(group: SimGroup) -> tuple[str, ...]:
    leader = group.leader()
    return () if leader is None else group.node(leader).membership.voters


def change_members_to(group: SimGroup, *target: str, within_ms: int = 60_000) -> None:
    """Add and remove members like an operator, retrying until the group has the requested members."""
    for name in target:
        if name not in group.members:
            group.provision(name)
            group.run_until(lambda name=name: group.admit(name), within_ms, f"{name} admitted")  # type: ignore[misc]
    for name in list(group.members):
        if name not in target:
            group.run_until(lambda name=name: group.remove(name), within_ms, f"{name} is gone")  # type: ignore[misc]
            group.retire(name)
    group.run_until(lambda: voters(group) == tuple(sorted(target)), within_ms, f"{target} vote")


def test_one_becomes_three_five_and_three_again_under_load():
    group = started(segment_bytes=600)
    for number, size in enumerate((1, 3, 5, 3)):
        change_members_to(group, *(f"n{member}" for member in range(1, size + 1)))
        for entry in range(20):
            group.commit(b"%d %d" % (number, entry))
    group.finish()
    assert len(group.members["n3"].applied) >= 80


def test_second_node_is_non_voter_with_full_log():
    group = started()
    group.provision("n2")
    group.run_until(lambda: group.admit("n2"), 5_000, "admitted")
    index = group.commit(b"x")
    group.run_until(lambda: len(group.members["n2"].applied) >= index, 5_000, "n2 has it")
    group.run(2 * READY_MS)
    assert voters(group) == ("n1",)
    group.kill("n2")
    group.commit(b"without it")
    group.finish()


def test_single_voter_is_reelected_when_added_node_is_silent():
    group = started()
    group.provision("n2")
    group.run_until(lambda: group.admit("n2"), 5_000, "admitted")
    for name in ("n2", "n1"):
        group.kill(name)
    group.start("n1")
    group.commit(b"alone")
    assert group.node("n1").membership.members == ["n1", "n2"]
    group.finish()


def test_new_members_vote_after_both_keep_up():
    group = started(3)
    for name in ("n4", "n5"):
        group.provision(name)
        group.run_until(lambda name=name: group.admit(name), 5_000, "admitted")  # type: ignore[misc]
    group.run(READY_MS - 1_000)
    group.kill("n5")
    group.run(READY_MS)
    assert voters(group) == ("n1", "n2", "n3")
    group.start("n5")
    group.run(READY_MS - 1_000)
    assert voters(group) == ("n1", "n2", "n3")
    group.run(3_000)
    assert len(voters(group)) == 5


def test_all_machines_are_replaced():
    group = started(3)
    for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
        group.commit(b"before " + new.encode())
        change_members_to(group, *sorted({*group.members, new} - {old}))
    group.commit(b"after")
    group.finish()
    assert sorted(group.members) == ["n4", "n5", "n6"]
    assert [entry.data for entry in group.members["n5"].applied if entry.data][:1] == [b"before n4"]


def test_leaving_members_vote_until_successors_do():
    group = started(3)
    stays = group.elect()
    gone = [name for name in group.members if name != stays]
    for name in ("n4", "n5"):
        group.provision(name)
        group.run_until(lambda name=name: group.admit(name), 5_000, "admitted")  # type: ignore[misc]
    for name in gone:
        group.remove(name)
        group.run(500)
    group.run(READY_MS - 2_000)
    assert voters(group) == ("n1", "n2", "n3")
    group.run_until(lambda: voters(group) == tuple(sorted([stays, "n4", "n5"])), 2 * READY_MS, "the new ones vote")
    group.commit(b"x")
    group.finish()


@pytest.mark.parametrize("silent", ["n4", "the one that goes"])
def test_leaving_member_votes_until_slow_successor_does(silent):
    group = started(3)
    gone = next(name for name in group.members if name != group.leader())
    group.provision("n4")
    group.run_until(lambda: group.admit("n4"), 5_000, "admitted")
    group.run(1_000)
    group.network.isolate(gone if silent != "n4" else silent, group.members)
    group.run(3_000)
    group.remove(gone)
    group.run(3_000)
    assert voters(group) == ("n1", "n2", "n3")
    group.network.heal()
    group.run_until(lambda: "n4" in voters(group), 2 * READY_MS, "the spare votes")
    group.run_until(lambda: group.remove(gone), 1_000, "removed")
    assert len(voters(group)) == 3


def test_old_disks_do_not_count_after_ten_rebuilds():
    group = started(3)
    for number in range(10):
        group.provision("n4")
        group.run_until(lambda: group.admit("n4"), 5_000, "admitted")
        if group.old:
            group.start_old(group.old[-1])
        group.commit(b"%d" % number)
        if number % 3 == 0:
            group.kill("n4")
            group.start("n4")
        if number < 9:
            group.run_until(lambda: group.remove("n4"), 5_000, "removed")
            group.retire("n4")
    assert sum(old.node is not None for old in group.old) >= 8
    change_members_to(group, "n1", "n2", "n4")
    group.kill("n2")
    group.commit(b"by n1 and the last n4")
    group.finish()


def test_standby_replaces_removed_dead_voter():
    group = started(3)
    group.provision("n4")
    group.run_until(lambda: group.admit("n4"), 5_000, "admitted")
    group.run(2 * READY_MS)
    assert voters(group) == ("n1", "n2", "n3")
    dead = next(name for name in group.members if name not in (group.leader(), "n4"))
    group.kill(dead)
    group.run_until(lambda: group.remove(dead), 10_000, "removed")
    group.retire(dead)
    group.run_until(lambda: len(voters(group)) == 3, 2 * READY_MS, "the spare votes")
    group.commit(b"x")
    group.finish()


def test_neither_of_two_voters_leaves_before_three_vote():
    group = started(3)
    group.provision("n4")
    group.run_until(lambda: group.admit("n4"), 5_000, "admitted")
    dead, other = (name for name in ("n1", "n2", "n3") if name != group.leader())
    group.kill(dead)
    group.kill("n4")
    group.run(READY_MS + 500)
    group.run_until(lambda: group.remove(dead), 5_000, "removed")
    with pytest.raises(InvalidRequest, match="at least 3 voters"):
        group.node(group.elect()).remove_member(other)


def test_down_voter_is_not_removed_after_another_dies():
    """The new membership would lack a quorum, so the removal could never be reverted."""
    group = started(3)
    group.provision("n4")
    group.run_until(lambda: group.admit("n4"), 5_000, "admitted")
    leaving, dying = (name for name in group.members if name not in (group.leader(), "n4"))
    group.remove(leaving)
    group.run(100)
    group.kill("n4")
    group.kill(leaving)
    group.run(READY_MS - 250)
    group.kill(dying)
    group.run(1_000)
    group.start(leaving)
    group.commit(b"by two of three")


def test_dead_new_member_is_not_promoted_after_voter_dies():
    """The two survivors are a quorum of three voters, but not of four."""
    group = started(3)
    for name in ("n4", "n5"):
        group.provision(name)
        group.run_until(lambda name=name: group.admit(name), 5_000, "admitted")  # type: ignore[misc]
    group.run(READY_MS - 250)
    group.kill("n4")
    group.kill(next(name for name in ("n1", "n2", "n3") if name != group.leader()))
    group.run(1_000)
    group.commit(b"by two of three")


@pytest.mark.parametrize("gone", ["n2", "n3"])
def test_new_member_dies_right_after_growth_to_three(gone):
    """With an intermediate membership of two voters, neither could continue without the other."""
    group = started()
    for name in ("n2", "n3"):
        group.provision(name)
        group.run_until(lambda name=name: group.admit(name), 5_000, "admitted")  # type: ignore[misc]
    group.run_until(lambda: len(group.node("n1").membership.voters) == 3, 3 * READY_MS, "three vote")
    group.kill(gone)
    group.commit(b"without it")
    group.finish()


@pytest.mark.parametrize("steps", range(1, 14))
def test_power_loss_and_permanent_failure_during_growth(steps):
    group = started(seed=steps)
    for name in ("n2", "n3"):
        group.provision(name)
        group.run_until(lambda name=name: group.admit(name), 5_000, "admitted")  # type: ignore[misc]
    group.run(READY_MS - 1_500)
    disk = group.members["n1"].disk
    disk.stop_at(disk.steps + steps)
    group.run(4_000)
    disk.stop_at(None)
    if group.members["n1"].node is None:
        group.start("n1")
    group.run_until(lambda: len(voters(group)) == 3, 3 * READY_MS, "three vote")
    group.kill("n2" if steps % 2 else "n3")
    group.commit(b"x")
    group.finish()


def test_membership_converges_after_faults_end():
    for seed in range(20):
        grow(seed)


def test_membership_entry_is_truncated_during_sync():
    """The truncated entry has no effect, even when the sync later reports it as durable."""
    group = SimGroup(1, 3)
    for member in group.members.values():
        member.sync_ms = (1, 2)
    group.start_all()
    old = group.elect()
    group.commit(b"x")
    group.provision("n4")
    group.members[old].sync_ms = (2_500, 3_000)
    group.network.isolate(old, group.members)
    group.admit("n4")
    group.run(20)
    assert "n4" in group.node(old).membership.members
    group.run_until(lambda: group.leader() not in (None, old), 2_000, "another leads")
    group.network.heal()
    group.run_until(lambda: "n4" not in group.node(old).membership.members, 5_000, "the list is cut away")
    group.members[old].sync_ms = (1, 2)
    group.run(1_000)
    assert "n4" not in group.node(old).membership.members
    group.finish()


def test_standby_rejoins_ten_times_while_old_disks_return():
    group = started(3)
    for _ in range(10):
        group.provision("n4")
        group.run_until(lambda: group.admit("n4"), 5_000, "admitted")
        group.commit(b"x")
        group.run_until(lambda: group.remove("n4"), 10_000, "removed")
        group.retire("n4")
        group.start_old(group.old[0])
        group.run(300)
        group.commit(b"y")
        group.stop_old(group.old[0])
    assert voters(group) == ("n1", "n2", "n3")
    group.finish()


def test_snapshot_from_before_removal_restores_no_member():
    group = started(5, segment_bytes=600)
    leader = group.elect()
    late, gone, *_ = (name for name in group.members if name != leader)
    group.kill(late)
    for number in range(20):
        group.commit(b"%d" % number)
    for member in group.live():
        group.checkpoint(member.name, compact=True)
    group.node(leader).offer_snapshot(StateSource(list(group.members[leader].applied), tag=bytes(16)))
    group.run_until(lambda: group.remove(gone), 60_000, "removed")
    group.retire(gone)
    group.start(late)
    group.run_until(lambda: group.installations == 1, 5_000, "the snapshot is there")
    assert gone in group.node(late).membership.members
    group.kill(late)
    group.start_old(group.old[0])
    group.start(late)
    group.commit(b"x")
    group.run(1_000)
    assert gone not in group.node(late).membership.members
    group.finish()
