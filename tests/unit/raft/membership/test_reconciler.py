"""Tests for computing the next membership list from the target states and the members' progress."""

import itertools

import pytest

from tq.raft.log.voter_lists import MemberRecord, MemberState
from tq.raft.membership import reconciler
from tq.raft.membership.reconciler import MembershipChange, plan_next_change

VOTES, FOLLOWS, LEAVES = MemberState


def make_records(**states: MemberState) -> dict[str, MemberRecord]:
    return {id: MemberRecord(id.encode() * 8, 0, state) for id, state in states.items()}


def steps(me: str, voters: str, admitted: dict[str, MemberRecord], ready: str = "", away: str = "") -> list[str]:
    """Return the successive lists until the target is reached. ``me`` transfers leadership to the first remaining
    member.
    """
    now, changes = tuple(voters.split()), []
    while True:
        step = plan_next_change(
            me, now, admitted, is_ready=lambda id: id in ready.split(), is_unavailable=lambda id: id in away.split()
        )
        if step is None:
            return changes
        if step.needs_transfer:
            me = next(id for id in now if admitted[id].state is not LEAVES)
            changes.append(f"{me} leads")
            continue
        now, admitted = step.voters, dict(step.records)
        changes.append(" ".join(now) + (f" x{len(step.new_voters)}" if len(step.new_voters) > 1 else ""))
        assert len(changes) < 20


@pytest.mark.parametrize(
    ("voters", "others", "ready", "away", "expected"),
    [
        ("a", {"b": FOLLOWS}, "b", "", []),
        ("a", {"b": FOLLOWS, "c": FOLLOWS}, "b", "", []),
        ("a", {"b": FOLLOWS, "c": FOLLOWS}, "b c", "", ["a b c x2"]),
        ("a b c", {"d": FOLLOWS}, "d", "", []),  # a spare
        ("a b c", {"d": FOLLOWS, "e": FOLLOWS}, "d e", "", ["a b c d", "a b c d e"]),
        ("a b c", {"d": FOLLOWS, "e": FOLLOWS}, "d e", "c", []),  # unreachable members are removed first
        ("a b c", {"c": LEAVES, "d": FOLLOWS}, "d", "c", ["a b", "a b d"]),
        ("a b c", {"c": LEAVES, "d": FOLLOWS}, "", "", []),
        ("a b c", {"c": LEAVES, "d": FOLLOWS}, "", "d", []),  # it may just be slow
        ("a b c", {"c": LEAVES, "d": FOLLOWS}, "d", "", ["a b c d", "a b d"]),
        ("a b c", {"a": LEAVES, "d": FOLLOWS}, "d", "", ["a b c d", "b leads", "b c d"]),
        # Otherwise "a" would be the only voter
        ("a b c", {"b": LEAVES, "c": LEAVES, "d": FOLLOWS, "e": FOLLOWS}, "", "", []),
        ("a b c", {"b": LEAVES, "c": LEAVES, "d": FOLLOWS, "e": FOLLOWS}, "", "d e", []),
        ("a b c", dict.fromkeys("abc", LEAVES) | dict.fromkeys("def", FOLLOWS), "", "d e f", []),
        ("a b c d e", dict.fromkeys("bcde", LEAVES) | dict.fromkeys("fg", FOLLOWS), "", "", []),
        ("a b c d e", {"d": LEAVES, "e": LEAVES}, "", "", ["a b c e", "a b c"]),
        ("a b c d e", {"d": LEAVES, "e": LEAVES}, "", "e", ["a b c d", "a b c"]),
        ("a b c", {"d": LEAVES}, "", "", ["a b c"]),  # a learner is removed
        ("a b", {"b": LEAVES, "c": FOLLOWS, "d": FOLLOWS}, "", "", []),
        ("a b", {"b": LEAVES, "c": FOLLOWS, "d": FOLLOWS}, "c d", "", ["a b c", "a b c d", "a c d"]),
        ("a b", {"c": VOTES}, "", "", ["a b c"]),  # its directory was replaced
    ],
)
def test_steps_lead_to_target_membership(voters, others, ready, away, expected):
    admitted = make_records(**dict.fromkeys(voters.split(), VOTES) | others)
    assert steps("a", voters, admitted, ready, away) == expected


def test_any_target_ends_with_odd_voter_count():
    """Covers all combinations of states for up to seven members that are reachable and caught up."""
    for size in range(1, 7):
        for states in itertools.product(MemberState, repeat=size):
            ids = "abcdefg"[: size + 1]
            admitted = make_records(a=VOTES, **dict(zip(ids[1:], states, strict=True)))
            voters = [id for id in ids if admitted[id].state is not FOLLOWS]
            if len(voters) % 2 == 0:
                continue
            staying = [id for id in ids if admitted[id].state is not LEAVES]
            lists = steps("a", " ".join(voters), admitted, " ".join(ids))
            if len(voters) > 1:
                assert "a" not in lists, "it would decide alone"
                if len(staying) < 3:
                    continue  # this cannot be requested
            last = [] if not lists else lists[-1].replace(" x2", "").split()
            assert not set(last) - set(staying)
            if lists and len(staying) % 2:
                assert last == staying


def test_voters_are_limited_to_seven():
    admitted = make_records(**dict.fromkeys("abcdefg", VOTES), h=FOLLOWS, i=FOLLOWS)
    assert plan_next_change("a", tuple("abcdefg"), admitted, is_ready=bool, is_unavailable=lambda _: False) is None
    assert MembershipChange() == MembershipChange((), {})


@pytest.mark.parametrize(
    ("voters", "others", "expected"),
    [
        ("a b c", {}, "votes votes votes"),
        ("a", {"b": FOLLOWS}, "votes spare"),
        ("a b c", {"d": FOLLOWS}, "votes votes votes spare"),
        ("a b c", {"d": FOLLOWS, "e": FOLLOWS}, "votes votes votes joins joins"),
        ("a b c", {"b": LEAVES, "d": FOLLOWS}, "votes leaves votes joins"),
        ("a b", {"c": VOTES}, "votes votes joins"),  # its directory was replaced
        ("a b c d e f g", {"h": FOLLOWS}, "votes votes votes votes votes votes votes spare"),
    ],
)
def test_member_states_are_reported(voters, others, expected):
    admitted = make_records(**dict.fromkeys(voters.split(), VOTES) | others)
    assert " ".join(reconciler.compute_statuses(tuple(voters.split()), admitted).values()) == expected
