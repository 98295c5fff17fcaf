"""What a leader does next for the list of members to become what the log says is wanted.

Theory. The log says of each member whether it votes, is to follow until it may vote, or is to go (``Standing``). From
that, and from who is up to date and who is away, the next list follows; whoever leads writes it when the last one is
committed. So a leader that dies in between leaves nothing half done.

Rules
- One, three, five or seven vote. A new member follows first; votes are added in pairs, when both are up to date. Of an
  even number of members one follows as a spare, and gets the vote of one that goes.
- While a voter is away none is added.
- A voter that goes and is there leaves when its successor votes, however long that one is silent; one that is away
  leaves before. So never may fewer members fail than before the change or after it.
- Several voters never become one, which would accept what is on its own disk alone: of two none goes.
- From one voter to three in one step, with two entries of the same list: with two voters the death of either would end
  the group (node.py says what else that takes).
- A vote is given or taken only while most of those that vote then answer (node.py). Else too few have that list, and
  nobody can be elected to take it back.
- Nobody loses its vote by itself: nobody can tell dead from slow.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import attrs

from tq import limits
from tq.model.enums import MemberState as NodeStanding
from tq.raft.log.voter_lists import MemberRecord, MemberState


@attrs.frozen
class MembershipChange:
    """The next list. votes_added: who votes in it and did not before; each has an entry of the same list.
    hands_over: nothing can be done while this node leads."""

    voters: tuple[str, ...] = ()
    records: Mapping[str, MemberRecord] = attrs.field(factory=dict)
    new_voters: tuple[str, ...] = ()
    needs_transfer: bool = False


def plan_next_change(
    me: str,
    voters: tuple[str, ...],
    admitted: Mapping[str, MemberRecord],
    *,
    is_ready: Callable[[str], bool],
    is_unavailable: Callable[[str], bool],
) -> MembershipChange | None:
    """
    Args:
        me: the leader.
        is_ready: whether a follower has been up to date for long enough.
        is_away: whether a member has not been heard for a while.
    """
    goes = {id for id, seat in admitted.items() if seat.state is MemberState.LEAVING}
    waits = [id for id in sorted(admitted) if id not in voters and id not in goes]
    back = [id for id in waits if admitted[id].state is MemberState.VOTER]
    if back:  # its directory was replaced: the name votes again at once
        return MembershipChange(_sorted(*voters, back[0]), admitted, (back[0],))
    gone = [id for id in sorted(goes) if id not in voters]
    if gone:
        return MembershipChange(voters, _without(admitted, gone[0]))
    leaving = [id for id in voters if id in goes] if len(voters) != 2 else []
    staying = [id for id in voters if id not in goes]
    for id in leaving:
        if id != me and is_unavailable(id):
            return MembershipChange(_sorted(*(voter for voter in voters if voter != id)), _without(admitted, id))
    if not any(is_unavailable(id) for id in staying if id != me):
        ready = _select_promotions(staying, [id for id in waits if is_ready(id)])
        if ready:
            added = ready[:2] if len(voters) == 1 else ready[:1]
            promoted = {id: attrs.evolve(admitted[id], state=MemberState.VOTER) for id in added}
            return MembershipChange(_sorted(*voters, *added), {**admitted, **promoted}, tuple(added))
    if leaving and _can_remove_voter(voters, staying, waits):
        others = [id for id in leaving if id != me]
        if not others:
            return MembershipChange(needs_transfer=True) if staying else None
        return MembershipChange(
            _sorted(*(voter for voter in voters if voter != others[0])), _without(admitted, others[0])
        )
    return None


def _can_remove_voter(voters: tuple[str, ...], staying: list[str], waits: list[str]) -> bool:
    """Whether a voter that is to go, and is there, need not wait for a successor."""
    if len(voters) % 2 == 0:
        return True  # no fewer may fail without it
    are_left = len(staying) > 1 or len(waits) < 2  # else one alone would decide before its successors vote
    return are_left and len(voters) > len(staying) + len(_select_promotions(staying, waits))


def find_missing_successors(
    voters: tuple[str, ...], admitted: Mapping[str, MemberRecord], *, is_unavailable: Callable[[str], bool]
) -> list[str]:
    """Who is away, and would have to vote before a voter may go that is there."""
    goes = {id for id, seat in admitted.items() if seat.state is MemberState.LEAVING}
    staying = [id for id in voters if id not in goes]
    waits = [id for id in sorted(admitted) if id not in voters and id not in goes]
    here = [id for id in waits if not is_unavailable(id)]
    is_kept = any(id in goes and not is_unavailable(id) for id in voters)
    is_short = len(_select_promotions(staying, here)) < len(_select_promotions(staying, waits))
    return [id for id in waits if id not in here] if is_kept and is_short else []


def compute_statuses(voters: tuple[str, ...], admitted: Mapping[str, MemberRecord]) -> dict[str, NodeStanding]:
    """What each member is, and is about to be when all that follow are up to date."""
    goes = {id for id, seat in admitted.items() if seat.state is MemberState.LEAVING}
    back = {id for id, seat in admitted.items() if id not in voters and seat.state is MemberState.VOTER}
    staying = [id for id in {*voters, *back} if id not in goes]
    waits = [id for id in sorted(admitted) if id not in staying and id not in goes]
    joins = back.union(_select_promotions(staying, waits))
    found = {}
    for id in sorted({*voters, *admitted}):
        follows = NodeStanding.JOINS if id in joins else NodeStanding.SPARE
        found[id] = NodeStanding.LEAVES if id in goes else NodeStanding.VOTES if id in voters else follows
    return found


def _select_promotions(staying: list[str], ready: list[str]) -> list[str]:
    """Of those that are ready, as many as leave an odd number of votes."""
    ready = ready[: limits.RAFT_VOTERS_MAX - len(staying)]
    return ready[:-1] if (len(staying) + len(ready)) % 2 == 0 else ready


def plan_voter_sets(
    me: str, voters: tuple[str, ...], admitted: Mapping[str, MemberRecord], *, is_unavailable: Callable[[str], bool]
) -> list[tuple[str, ...]]:
    """Who votes after each step that is left, if all that follow keep up."""
    found = []
    while step := plan_next_change(me, voters, admitted, is_ready=lambda _id: True, is_unavailable=is_unavailable):
        if step.needs_transfer:
            me = min(id for id in voters if admitted[id].state is not MemberState.LEAVING)
            continue
        if step.voters != voters:
            found.append(step.voters)
        voters, admitted = step.voters, step.records
    return found


def _sorted(*ids: str) -> tuple[str, ...]:
    return tuple(sorted(ids))


def _without(admitted: Mapping[str, MemberRecord], id: str) -> dict[str, MemberRecord]:
    return {name: seat for name, seat in admitted.items() if name != id}
