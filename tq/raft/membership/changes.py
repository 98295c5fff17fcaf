"""Who votes as a node sees it now, and which change of that may begin. ``raft/log/voter_lists.py`` has what the log
says.

Theory: a name comes back with another data directory.
- It is another member, and takes the place of the old one in **two** lists. The first takes the vote from the name and
  admits the new directory. When that is committed, a majority of those that are left holds all that was ever committed,
  and nobody can be elected without it: what the old directory promised, or its loss forgot, does not matter any more.
  Only then the second gives the name its vote again, which is now the new directory's.
- **The second follows from the first**: a name that is admitted and does not vote, in a committed list, is to vote.
  Whoever leads then sees to it, so a leader that dies in between leaves nothing half done.
- **An answer (an acknowledgement, a vote) counts only from the directory that the list in force admits.** A question
  may come from any: who asks is believed for what it says of its log and term, never for what it promised.
- **Refused is only what a committed list rules out.** Who is behind may not know that a directory was admitted, and who
  has a list that will be cut away again may believe that one counts no more; either may be the leader, and be right. So
  a directory is heard, though its answers may not count, if the list in force admits it, or the last that is committed
  does, or it names a later entry as its admission than is committed here.

**Members are added, and let go, by the same lists** (growing.py): a new one follows, and its acknowledgements count for
nothing, until a list has it vote.

Rejected: both steps in one list (a majority of the old list, with the old directory, and one of the new list, with the
new one, need have no node in common); to wait with the second until the new directory has caught up (the name would
have no vote meanwhile, and then one node less may fail: an empty voter promises nothing, and is worth as much as a dead
one).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

import attrs

from tq import limits
from tq.errors import Backpressure, InvalidRequest, Unsupported
from tq.model.enums import MemberState as NodeStanding
from tq.model.enums import join_names
from tq.raft.log import voter_lists
from tq.raft.log.damage_messages import describe_replaced_directory
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import MemberRecord, MemberState
from tq.raft.membership.reconciler import (
    MembershipChange,
    compute_statuses,
    find_missing_successors,
    plan_next_change,
    plan_voter_sets,
)

MemberRecords = dict[str, MemberRecord]
_NO_INDEX = 1 << 63  # an index


def _do_nothing() -> None:
    """Until somebody wants to know."""


class Membership:
    """
    Args:
        configured: the voters until the log has a list; empty for a joiner.
        founders: their data directories; empty: nobody knows, and all answers count.

    Attributes:
        admitted: the data directory that counts under each name now.
        joining: whose directory was replaced, and who votes again when the list that admits it is committed.
        voters: in force now, committed or not.
        peers: of them, the others.
        followers: the other members, which do not vote.
        alone: this node is the only voter.
        is_whole: all members vote, and none is to go: growing.py has nothing to do.
        removed: this node was told that it votes no more, by a leader whose entry it may never get.
        on_removed: called when ``removed`` has changed.
        on_change: called when other data directories may count than before: in
            force, or committed. It must only take note.

    Raises:
        Unsupported: too many voters.
    """

    def __init__(
        self, node_id: str, configured: tuple[str, ...], journal: Journal, founders: Mapping[str, bytes] | None = None
    ) -> None:
        if len(configured) > limits.RAFT_VOTERS_MAX:
            raise Unsupported(
                f"the cluster has {len(configured)} voters, but at most {limits.RAFT_VOTERS_MAX} are supported"
            )
        self._node_id = node_id
        self._configured = configured
        self._journal = journal
        self._founders = {id: MemberRecord(incarnation, 0) for id, incarnation in (founders or {}).items()}
        self._current_list = journal.membership.current
        self.is_removed = False
        self.on_removed: Callable[[], None] = _do_nothing
        self.on_change: Callable[[], None] = _do_nothing
        self._derive_state()
        self._uncommitted_index = self.list_index  # of a list that is not committed, as far as was noticed

    def reload(self) -> bool:
        """Read the log again. Returns whether it has another list."""
        if self._journal.membership.current == self._current_list:
            return False
        self._current_list = self._journal.membership.current
        self._derive_state()
        self._uncommitted_index = self.list_index
        self.on_change()
        return True

    def on_committed(self, index: int) -> bool:
        """All up to ``index`` is committed. Returns whether the list is, which was not before."""
        if self._uncommitted_index > index:
            return False
        self._uncommitted_index = _NO_INDEX
        self.on_change()
        return True

    def _derive_state(self) -> None:
        listed = self._current_list
        self.voters = self._configured if listed is None else listed.voters
        self.records = self._founders if listed is None or not listed.records else listed.records
        self.rejoining = [] if listed is None else listed.rejoining
        self.non_voters = [] if listed is None else [id for id in listed.non_voters if id != self._node_id]
        self.peers = [voter for voter in self.voters if voter != self._node_id]
        self.is_only_voter = self.voters == (self._node_id,)
        self.is_stable = all(id in self.voters and seat.state is MemberState.VOTER for id, seat in self.records.items())
        if self._node_id in self.voters:
            self.set_removed(is_removed=False)

    @property
    def list_index(self) -> int:
        """Of the entry that has the list; 0: none does."""
        return 0 if self._current_list is None else self._current_list.index

    @property
    def members(self) -> list[str]:
        """All that belong to the group, this node too if it does."""
        return sorted({*self.voters, *self.records})

    @property
    def former_members(self) -> set[str]:
        """The removed nodes that this node still has a record of. A restart forgets those in compacted entries only."""
        return {*self._founders, *self._journal.membership.known_ids} - set(self.members)

    def get_statuses(self) -> dict[str, NodeStanding]:
        """What each member is, for people; empty: the log has not come yet."""
        found = compute_statuses(self.voters, self.records) if self.voters else {}
        return found | ({self._node_id: NodeStanding.REMOVED} if self.is_removed else {})

    def is_counted(self, peer: str, incarnation: bytes | None, *, must_be_voter: bool = True) -> bool:
        """Whether what ``peer`` answers from that data directory is an answer of the voter. votes: if not, of the
        member, whether it votes or not."""
        known = self.records.get(peer)
        is_one = peer in self.peers or (not must_be_voter and peer in self.non_voters)
        return is_one and (known is None or known.incarnation == incarnation)

    def check_incarnation(self, peer: str, incarnation: bytes, index: int, committed_index: int) -> str | None:
        """Why ``peer`` is not heard at all, or None. index: of the entry that admitted it, as it says."""
        committed = self._get_committed_records(committed_index)
        known = committed.get(peer)
        if known is None or known.incarnation == incarnation or index > committed_index:
            return None
        in_force = self.records.get(peer)
        if in_force is not None and in_force.incarnation == incarnation:
            return None
        if known.index > min(seat.index for seat in committed.values()):  # above 0 for all where it was restored
            return (
                f"{peer} was rebuilt on another data directory (log entry {known.index}), so its previous directory "
                f"cannot rejoin the cluster. Start {peer} with the rebuilt directory"
            )
        return describe_replaced_directory(peer)

    def _get_committed_records(self, committed_index: int) -> Mapping[str, MemberRecord]:
        listed = self._journal.membership.at(committed_index)
        return self._founders if listed is None or not listed.records else listed.records

    def is_peer_removed(self, peer: str, index: int, committed_index: int) -> bool:
        """Whether ``peer``, which entry ``index`` admitted, was removed, and nothing can take that back."""
        committed = self._get_committed_records(committed_index)
        return bool(committed) and peer not in committed and index <= committed_index

    @property
    def can_campaign(self) -> bool:
        return self._node_id in self.voters and not self.is_removed

    def handle_removed(self, index: int) -> None:
        """A leader says that entry ``index`` takes this node's vote. What the log has of later entries counts more."""
        self.set_removed(is_removed=self._node_id not in self.voters or index > self._journal.last_index)

    def set_removed(self, *, is_removed: bool) -> None:
        if is_removed != self.is_removed:
            self.is_removed = is_removed
            self.on_removed()

    def encode_voter_change(
        self, voters: list[str], committed_index: int, *, has_queued_change: bool, incarnation: bytes | None = None
    ) -> bytes:
        """The entry that makes ``voters`` vote.

        Args:
            waits: a change is proposed and not appended.
            incarnation: the data directory of the one that is added.

        Raises InvalidRequest, Backpressure.
        """
        wanted = tuple(sorted(set(voters)))
        if len(set(wanted) ^ set(self.voters)) != 1 or not all(wanted):
            raise InvalidRequest.of(
                "voters", wanted, f"it must differ by exactly one voter from {', '.join(self.voters)}"
            )
        if len(wanted) > limits.RAFT_VOTERS_MAX:
            raise InvalidRequest.of("voters", wanted, f"at most {limits.RAFT_VOTERS_MAX} voters are supported")
        if self._node_id not in wanted:
            raise InvalidRequest.of(
                "voters", wanted, f"{self._node_id} is the leader. Transfer leadership before removing it"
            )
        self._check_no_pending_change(committed_index, has_queued_change)
        admitted = {id: seat for id, seat in self.records.items() if id in wanted}
        new = min(set(wanted) - set(self.voters), default=None)
        if new is not None and self.records:
            if incarnation is None:
                raise InvalidRequest.of("voters", wanted, f"the incarnation of the data directory of {new} is required")
            admitted[new] = MemberRecord(incarnation, 0)
        return voter_lists.encode(wanted, admitted, new)

    def encode_replacement(
        self, name: str, incarnation: bytes, committed_index: int, *, has_queued_change: bool
    ) -> bytes:
        """The entry that takes the vote of ``name`` from the data directory it had, and admits another.

        Raises InvalidRequest, Backpressure.
        """
        if name not in self.records:
            raise InvalidRequest.of("node", name, f"it must be one of the members {', '.join(self.members)}")
        if name == self._node_id:
            raise InvalidRequest.of("node", name, "it is the running leader, and only a stopped node can be replaced")
        self._check_no_pending_change(committed_index, has_queued_change)
        if name in self.voters and len(self.voters) < limits.RAFT_VOTERS_SAFE_MIN:
            raise InvalidRequest.of(
                "node",
                name,
                f"a voter can be replaced only in a cluster of at least {limits.RAFT_VOTERS_SAFE_MIN} voters, and "
                f"this one has {len(self.voters)}",
            )
        left = [voter for voter in self.voters if voter != name]
        seat = attrs.evolve(self.records[name], incarnation=incarnation)
        return voter_lists.encode(left, {**self.records, name: seat}, name)

    def encode_addition(
        self, name: str, incarnation: bytes, addresses: tuple[str, ...], others: Mapping[str, tuple[str, ...]],
        committed_index: int, *, has_queued_change: bool,
    ) -> bytes:  # fmt: skip
        """The entry that has ``name`` follow, until growing.py gives it a vote.

        others: where the other members listen. From the first such list on the log has it, for those that come.

        Raises InvalidRequest, Backpressure.
        """
        seats = self._with_added(self._copy_records(), name, incarnation, addresses)
        self._check_no_pending_change(committed_index, has_queued_change)
        for id, seat in seats.items():
            seats[id] = attrs.evolve(seat, addresses=seat.addresses or others.get(id, ()))
        return voter_lists.encode(self.voters, seats, name)

    def encode_removal(self, name: str, committed_index: int, *, has_queued_change: bool) -> bytes:
        """The entry that says that ``name`` is to go. Raises InvalidRequest, Backpressure."""
        seats = self._with_leaving(self._copy_records(), name)
        self._check_no_pending_change(committed_index, has_queued_change)
        return voter_lists.encode(self.voters, seats)

    def encode_address_change(
        self, addresses: Mapping[str, tuple[str, ...]], committed_index: int, *, has_queued_change: bool
    ) -> bytes:
        """The entry that says where the members listen. Raises Backpressure, Unsupported."""
        self._check_no_pending_change(committed_index, has_queued_change)
        seats = {
            id: attrs.evolve(seat, addresses=addresses.get(id, seat.addresses))
            for id, seat in self._copy_records().items()
        }
        return voter_lists.encode(self.voters, seats)

    def encode_removal_cancellation(self, name: str, committed_index: int, *, has_queued_change: bool) -> bytes:
        """The entry that takes that back. Raises Backpressure."""
        self._check_no_pending_change(committed_index, has_queued_change)
        return voter_lists.encode(self.voters, self._with_removal_cancelled(self._copy_records(), name))

    def plan(
        self, add: Iterable[str], remove: Iterable[str], is_unavailable: Callable[[str], bool]
    ) -> list[tuple[str, ...]]:
        """Who votes after each step, if these are added and removed and all goes well. Raises InvalidRequest: it cannot
        be done."""
        seats = self._copy_records()
        for name in add:
            seats = (
                self._with_removal_cancelled(seats, name) if name in seats else self._with_added(seats, name, bytes(16))
            )
        for name in (gone := list(remove)):
            seats = self._with_leaving(seats, name)
        if gone and (away := find_missing_successors(self.voters, seats, is_unavailable=is_unavailable)):
            raise InvalidRequest(
                f"cannot remove {join_names(gone)} now: {join_names(away)} would have to vote instead, but cannot be reached. "
                f"Start {join_names(away)}, or add another node first"
            )
        return plan_voter_sets(self._node_id, self.voters, seats, is_unavailable=is_unavailable)

    def _with_added(
        self, seats: MemberRecords, name: str, incarnation: bytes, addresses: tuple[str, ...] = ()
    ) -> MemberRecords:
        if name in self.members:
            raise InvalidRequest.of("node", name, "it is already a member of the cluster")
        if len(seats) >= limits.RAFT_MEMBERS_MAX:
            raise InvalidRequest(
                f"cannot add {name}: the cluster already has the maximum of {len(seats)} members. Remove one first "
                "with `tq cluster remove NODE`"
            )
        return {**seats, name: MemberRecord(incarnation, 0, MemberState.NON_VOTER, addresses)}

    def _with_removal_cancelled(self, seats: MemberRecords, name: str) -> MemberRecords:
        if seats[name].state is not MemberState.LEAVING:
            return seats
        standing = MemberState.VOTER if name in self.voters else MemberState.NON_VOTER
        return {**seats, name: attrs.evolve(seats[name], state=standing)}

    def _with_leaving(self, seats: MemberRecords, name: str) -> MemberRecords:
        if name not in seats:
            raise InvalidRequest(
                f"cannot remove {name}: it is not a member. The members are {join_names(self.members)}"
            )
        staying = [id for id, seat in seats.items() if id != name and seat.state is not MemberState.LEAVING]
        if len(staying) < (1 if len(self.voters) == 1 else limits.RAFT_VOTERS_SAFE_MIN):
            why = (
                f"the cluster needs at least {limits.RAFT_VOTERS_SAFE_MIN} voters" if staying else "it is the only node"
            )
            raise InvalidRequest(f"cannot remove {name}: {why}. Add a replacement first with `tq cluster add NODE`")
        return {**seats, name: attrs.evolve(seats[name], state=MemberState.LEAVING)}

    def _copy_records(self) -> MemberRecords:
        if set(self.voters) - set(self.records):
            raise Unsupported(
                "cannot change the membership: the cluster was formed by an older version that did not record its "
                "members' data directories"
            )
        return dict(self.records)

    def plan_next_change(
        self,
        committed_index: int,
        *,
        has_queued_change: bool,
        is_ready: Callable[[str], bool],
        is_unavailable: Callable[[str], bool],
    ) -> MembershipChange | None:
        """What is to be done next, if that may begin; see growing.py."""
        if has_queued_change or self.list_index > committed_index or not self.records:
            return None
        return plan_next_change(
            self._node_id, self.voters, self.records, is_ready=is_ready, is_unavailable=is_unavailable
        )

    def diff_voters(self, payload: bytes, before: Collection[str]) -> tuple[str | None, str | None]:
        """Whom a list that is about to be appended adds to ``before``, and whom it takes away: one at a time."""
        wanted, now = set(voter_lists.decode(payload, self._journal.last_index + 1).voters), set(before)
        return min(wanted - now, default=None), min(now - wanted, default=None)

    def _check_no_pending_change(self, committed_index: int, waits: bool) -> None:
        if waits or self.list_index > committed_index or self.rejoining:
            raise Backpressure(
                "the previous membership change is not committed yet. The request had no effect. Retry shortly",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )
