"""Plans the leader's next membership change, to move each member to the target state that the log records.

The log marks each member as a voter, a non-voter awaiting promotion, or leaving (``MemberState``). The next membership
list follows from those states and from which members are up to date or unavailable. Any leader can append it once the
previous list is committed, so a leader's crash never leaves a change half finished.

- A cluster has 1, 3, 5 or 7 voters. A new member starts as a non-voter, and non-voters are promoted in pairs once both
  are up to date. With an even number of members, one remains a standby and replaces the next voter that leaves.
- No voter is added while another voter is unavailable.
- An available voter leaves only after its successor is a voter, however long that takes. An unavailable voter leaves
  first. Fault tolerance therefore never drops below its level before or after the change.
- A cluster never shrinks to one voter, which would commit entries that exist on only one disk. Neither of two voters
  may leave.
- A single voter grows to three in one step, by appending the same list twice. With two voters, the failure of either
  would stop the cluster. ``node.py`` describes the additional sync that this needs.
- The leader changes the voters only while a majority of the new voters responds (``node.py``). Otherwise, the list
  could not be committed, and no leader could be elected to revert it.
- A voter is never removed automatically, because a failed node cannot be distinguished from a slow one.
"""

from collections.abc import Callable, Mapping

import attrs

from tq import limits
from tq.model.enums import MembershipStatus
from tq.raft.log.voter_lists import MemberRecord, MemberState


@attrs.frozen
class MembershipChange:
    """The next membership list.

    Attributes:
        new_voters: the members that this list promotes. The leader appends the list once for each of them.
        needs_transfer: there is no next list, because the leader itself must leave and has to transfer leadership
            first.
    """

    voters: tuple[str, ...] = ()
    records: Mapping[str, MemberRecord] = attrs.field(factory=dict)
    new_voters: tuple[str, ...] = ()
    needs_transfer: bool = False


def plan_next_change(
    leader_id: str,
    voters: tuple[str, ...],
    records: Mapping[str, MemberRecord],
    *,
    is_ready: Callable[[str], bool],
    is_unavailable: Callable[[str], bool],
) -> MembershipChange | None:
    """Return the next membership change, or None if nothing can be changed now.

    The first applicable step is chosen: restore the vote of a member whose data directory was replaced, remove a
    leaving non-voter, remove a leaving voter that is unavailable, promote caught-up non-voters, and finally remove a
    leaving voter that is available. Successors are thus promoted before a working voter leaves. A leader that is
    leaving must transfer leadership first.

    Args:
        is_ready: returns whether a non-voter has been up to date for long enough to be promoted.
        is_unavailable: returns whether a member has stopped responding.
    """
    members = _Members.group(voters, records)
    return (
        _restore_vote(members)
        or _remove_non_voter(members)
        or _remove_unavailable_voter(members, leader_id, is_unavailable)
        or _promote_candidates(members, leader_id, is_ready, is_unavailable)
        or _remove_available_voter(members, leader_id)
    )


@attrs.frozen
class _Members:
    """The current membership list, grouped by target state.

    Attributes:
        staying: the voters that are not leaving.
        candidates: the non-voters that are not leaving, and can therefore be promoted.
    """

    voters: tuple[str, ...]
    records: Mapping[str, MemberRecord]
    staying: list[str]
    candidates: list[str]
    leaving_voters: list[str]
    leaving_non_voters: list[str]

    @classmethod
    def group(cls, voters: tuple[str, ...], records: Mapping[str, MemberRecord]) -> _Members:
        leaving = {id for id, record in records.items() if record.state is MemberState.LEAVING}
        return cls(
            voters,
            records,
            staying=[id for id in voters if id not in leaving],
            candidates=sorted(set(records).difference(voters, leaving)),
            leaving_voters=[id for id in voters if id in leaving],
            leaving_non_voters=sorted(leaving.difference(voters)),
        )

    @property
    def removable_voters(self) -> list[str]:
        # Neither of two voters may leave, because a single voter would commit entries that exist on only one disk.
        return [] if len(self.voters) == 2 else self.leaving_voters

    def with_voters(self, *ids: str) -> MembershipChange:
        promoted = {id: attrs.evolve(self.records[id], state=MemberState.VOTER) for id in ids}
        return MembershipChange(tuple(sorted({*self.voters, *ids})), {**self.records, **promoted}, ids)

    def without_voter(self, id: str) -> MembershipChange:
        return MembershipChange(tuple(sorted(set(self.voters) - {id})), _without(self.records, id))


def _restore_vote(members: _Members) -> MembershipChange | None:
    for id in members.candidates:
        if members.records[id].state is MemberState.VOTER:
            return members.with_voters(id)
    return None


def _remove_non_voter(members: _Members) -> MembershipChange | None:
    if not members.leaving_non_voters:
        return None
    return MembershipChange(members.voters, _without(members.records, members.leaving_non_voters[0]))


def _remove_unavailable_voter(
    members: _Members, leader_id: str, is_unavailable: Callable[[str], bool]
) -> MembershipChange | None:
    for id in members.removable_voters:
        if id != leader_id and is_unavailable(id):
            return members.without_voter(id)
    return None


def _promote_candidates(
    members: _Members, leader_id: str, is_ready: Callable[[str], bool], is_unavailable: Callable[[str], bool]
) -> MembershipChange | None:
    if any(is_unavailable(id) for id in members.staying if id != leader_id):
        return None
    ready = _select_promotions(members.staying, [id for id in members.candidates if is_ready(id)])
    # Raft adds one voter at a time. The exception is a single voter, which grows to three in one step, because with two
    # voters the failure of either would stop the cluster.
    count = 2 if len(members.voters) == 1 else 1
    return members.with_voters(*ready[:count]) if ready else None


def _remove_available_voter(members: _Members, leader_id: str) -> MembershipChange | None:
    if not members.removable_voters or not _can_remove_voter(members):
        return None
    for id in members.removable_voters:
        if id != leader_id:
            return members.without_voter(id)
    return MembershipChange(needs_transfer=True) if members.staying else None


def _can_remove_voter(members: _Members) -> bool:
    """Return whether a working voter may leave now, without waiting for a non-voter to be promoted in its place.

    Removing one of an odd number of voters reduces fault tolerance. That is allowed only if the cluster would end up
    with fewer voters anyway, even after all possible promotions.
    """
    voters, staying, candidates = members.voters, members.staying, members.candidates
    if len(voters) % 2 == 0:
        return True  # removing one of an even number does not reduce fault tolerance
    # If at most one voter stays and two non-voters can be promoted, wait for the promotions. Shrinking first would
    # leave a single voter, which commits entries that exist on only one disk.
    is_safe_to_shrink = len(staying) > 1 or len(candidates) < 2
    return is_safe_to_shrink and len(voters) > len(staying) + len(_select_promotions(staying, candidates))


def find_missing_successors(
    voters: tuple[str, ...], records: Mapping[str, MemberRecord], *, is_unavailable: Callable[[str], bool]
) -> list[str]:
    """Return the unavailable non-voters that block the removal of a working voter.

    Before a working voter leaves, non-voters are promoted to take its place. The result is empty if no working voter is
    leaving, or if enough non-voters are available.
    """
    members = _Members.group(voters, records)
    staying, candidates = members.staying, members.candidates
    available = [id for id in candidates if not is_unavailable(id)]
    needs_successor = any(not is_unavailable(id) for id in members.leaving_voters)
    lacks_successors = len(_select_promotions(staying, available)) < len(_select_promotions(staying, candidates))
    return [id for id in candidates if id not in available] if needs_successor and lacks_successors else []


def compute_statuses(voters: tuple[str, ...], records: Mapping[str, MemberRecord]) -> dict[str, MembershipStatus]:
    """Return each member's status for display. A non-voter is joining if it will be promoted once it is up to date."""
    leaving_ids = {id for id, record in records.items() if record.state is MemberState.LEAVING}
    # A voter whose data directory was replaced loses its vote briefly, and regains it unconditionally.
    regaining_vote = {id for id, record in records.items() if id not in voters and record.state is MemberState.VOTER}
    remaining_voters = [id for id in {*voters, *regaining_vote} if id not in leaving_ids]
    non_voters = [id for id in sorted(records) if id not in remaining_voters and id not in leaving_ids]
    joining = regaining_vote.union(_select_promotions(remaining_voters, non_voters))
    statuses = {}
    for id in sorted({*voters, *records}):
        if id in leaving_ids:
            statuses[id] = MembershipStatus.LEAVES
        elif id in voters:
            statuses[id] = MembershipStatus.VOTES
        else:
            statuses[id] = MembershipStatus.JOINS if id in joining else MembershipStatus.SPARE
    return statuses


def _select_promotions(staying: list[str], ready: list[str]) -> list[str]:
    """Choose which of the non-voters in ``ready`` to promote, given the voters that are ``staying``.

    As many as possible are promoted, up to the maximum number of voters. If the total would be even, one fewer is
    promoted, because an even number of voters tolerates no more failures than the odd number below it.
    """
    ready = ready[: limits.RAFT_VOTERS_MAX - len(staying)]
    return ready[:-1] if (len(staying) + len(ready)) % 2 == 0 else ready


def plan_voter_sets(
    leader_id: str,
    voters: tuple[str, ...],
    records: Mapping[str, MemberRecord],
    *,
    is_unavailable: Callable[[str], bool],
) -> list[tuple[str, ...]]:
    """Return the voters after each remaining change, assuming that all non-voters stay up to date."""
    voter_sets = []
    while change := plan_next_change(
        leader_id, voters, records, is_ready=lambda _id: True, is_unavailable=is_unavailable
    ):
        if change.needs_transfer:
            # The leader is leaving and must transfer leadership. Any remaining voter will do for this simulation.
            leader_id = min(id for id in voters if records[id].state is not MemberState.LEAVING)
            continue
        if change.voters != voters:
            voter_sets.append(change.voters)
        voters, records = change.voters, change.records
    return voter_sets


def _without(records: Mapping[str, MemberRecord], id: str) -> dict[str, MemberRecord]:
    return {name: record for name, record in records.items() if name != id}
