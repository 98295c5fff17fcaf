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
from tq.model.enums import NodeStanding, listed
from tq.raft.log import voter_lists
from tq.raft.log.damage_messages import lost_text
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import Admission, Standing
from tq.raft.membership.reconciler import Step, missing, next_step, standings, to_come

Seats = dict[str, Admission]
_NEVER = 1 << 63  # an index


def _nothing() -> None:
    """Until somebody wants to know."""


class Voting:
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
        self._founders = {id: Admission(incarnation, 0) for id, incarnation in (founders or {}).items()}
        self._listed = journal.members.current
        self.removed = False
        self.on_removed: Callable[[], None] = _nothing
        self.on_change: Callable[[], None] = _nothing
        self._read()
        self._open_index = self.listed_index  # of a list that is not committed, as far as was noticed

    def take(self) -> bool:
        """Read the log again. Returns whether it has another list."""
        if self._journal.members.current == self._listed:
            return False
        self._listed = self._journal.members.current
        self._read()
        self._open_index = self.listed_index
        self.on_change()
        return True

    def commit(self, index: int) -> bool:
        """All up to ``index`` is committed. Returns whether the list is, which was not before."""
        if self._open_index > index:
            return False
        self._open_index = _NEVER
        self.on_change()
        return True

    def _read(self) -> None:
        listed = self._listed
        self.voters = self._configured if listed is None else listed.ids
        self.admitted = self._founders if listed is None or not listed.admitted else listed.admitted
        self.joining = [] if listed is None else listed.joining
        self.followers = [] if listed is None else [id for id in listed.followers if id != self._node_id]
        self.peers = [voter for voter in self.voters if voter != self._node_id]
        self.alone = self.voters == (self._node_id,)
        self.is_whole = all(id in self.voters and seat.standing is Standing.VOTES for id, seat in self.admitted.items())
        if self._node_id in self.voters:
            self.set_removed(is_removed=False)

    @property
    def listed_index(self) -> int:
        """Of the entry that has the list; 0: none does."""
        return 0 if self._listed is None else self._listed.index

    @property
    def members(self) -> list[str]:
        """All that belong to the group, this node too if it does."""
        return sorted({*self.voters, *self.admitted})

    @property
    def former_members(self) -> set[str]:
        """The removed nodes that this node still has a record of. A restart forgets those in compacted entries only."""
        return {*self._founders, *self._journal.members.names} - set(self.members)

    def standings(self) -> dict[str, NodeStanding]:
        """What each member is, for people; empty: the log has not come yet."""
        found = standings(self.voters, self.admitted) if self.voters else {}
        return found | ({self._node_id: NodeStanding.REMOVED} if self.removed else {})

    def counts(self, peer: str, incarnation: bytes | None, *, votes: bool = True) -> bool:
        """Whether what ``peer`` answers from that data directory is an answer of the voter. votes: if not, of the
        member, whether it votes or not."""
        known = self.admitted.get(peer)
        is_one = peer in self.peers or (not votes and peer in self.followers)
        return is_one and (known is None or known.incarnation == incarnation)

    def refusal(self, peer: str, incarnation: bytes, index: int, committed_index: int) -> str | None:
        """Why ``peer`` is not heard at all, or None. index: of the entry that admitted it, as it says."""
        committed = self._committed(committed_index)
        known = committed.get(peer)
        if known is None or known.incarnation == incarnation or index > committed_index:
            return None
        in_force = self.admitted.get(peer)
        if in_force is not None and in_force.incarnation == incarnation:
            return None
        if known.index > min(seat.index for seat in committed.values()):  # above 0 for all where it was restored
            return (
                f"{peer} was rebuilt on another data directory (log entry {known.index}), so its previous directory "
                f"cannot rejoin the cluster. Start {peer} with the rebuilt directory"
            )
        return lost_text(peer)

    def _committed(self, committed_index: int) -> Mapping[str, Admission]:
        listed = self._journal.members.at(committed_index)
        return self._founders if listed is None or not listed.admitted else listed.admitted

    def is_gone(self, peer: str, index: int, committed_index: int) -> bool:
        """Whether ``peer``, which entry ``index`` admitted, was removed, and nothing can take that back."""
        committed = self._committed(committed_index)
        return bool(committed) and peer not in committed and index <= committed_index

    @property
    def may_campaign(self) -> bool:
        return self._node_id in self.voters and not self.removed

    def was_removed(self, index: int) -> None:
        """A leader says that entry ``index`` takes this node's vote. What the log has of later entries counts more."""
        self.set_removed(is_removed=self._node_id not in self.voters or index > self._journal.last_index)

    def set_removed(self, *, is_removed: bool) -> None:
        if is_removed != self.removed:
            self.removed = is_removed
            self.on_removed()

    def change(
        self, voters: list[str], committed_index: int, *, waits: bool, incarnation: bytes | None = None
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
        self._check_settled(committed_index, waits)
        admitted = {id: seat for id, seat in self.admitted.items() if id in wanted}
        new = min(set(wanted) - set(self.voters), default=None)
        if new is not None and self.admitted:
            if incarnation is None:
                raise InvalidRequest.of("voters", wanted, f"the incarnation of the data directory of {new} is required")
            admitted[new] = Admission(incarnation, 0)
        return voter_lists.encode(wanted, admitted, new)

    def replace(self, name: str, incarnation: bytes, committed_index: int, *, waits: bool) -> bytes:
        """The entry that takes the vote of ``name`` from the data directory it had, and admits another.

        Raises InvalidRequest, Backpressure.
        """
        if name not in self.admitted:
            raise InvalidRequest.of("node", name, f"it must be one of the members {', '.join(self.members)}")
        if name == self._node_id:
            raise InvalidRequest.of("node", name, "it is the running leader, and only a stopped node can be replaced")
        self._check_settled(committed_index, waits)
        if name in self.voters and len(self.voters) < limits.RAFT_VOTERS_SAFE_MIN:
            raise InvalidRequest.of(
                "node",
                name,
                f"a voter can be replaced only in a cluster of at least {limits.RAFT_VOTERS_SAFE_MIN} voters, and "
                f"this one has {len(self.voters)}",
            )
        left = [voter for voter in self.voters if voter != name]
        seat = attrs.evolve(self.admitted[name], incarnation=incarnation)
        return voter_lists.encode(left, {**self.admitted, name: seat}, name)

    def add(
        self, name: str, incarnation: bytes, addresses: tuple[str, ...], others: Mapping[str, tuple[str, ...]],
        committed_index: int, *, waits: bool,
    ) -> bytes:  # fmt: skip
        """The entry that has ``name`` follow, until growing.py gives it a vote.

        others: where the other members listen. From the first such list on the log has it, for those that come.

        Raises InvalidRequest, Backpressure.
        """
        seats = self._with_new(self._seats(), name, incarnation, addresses)
        self._check_settled(committed_index, waits)
        for id, seat in seats.items():
            seats[id] = attrs.evolve(seat, addresses=seat.addresses or others.get(id, ()))
        return voter_lists.encode(self.voters, seats, name)

    def let_go(self, name: str, committed_index: int, *, waits: bool) -> bytes:
        """The entry that says that ``name`` is to go. Raises InvalidRequest, Backpressure."""
        seats = self._without(self._seats(), name)
        self._check_settled(committed_index, waits)
        return voter_lists.encode(self.voters, seats)

    def move(self, addresses: Mapping[str, tuple[str, ...]], committed_index: int, *, waits: bool) -> bytes:
        """The entry that says where the members listen. Raises Backpressure, Unsupported."""
        self._check_settled(committed_index, waits)
        seats = {
            id: attrs.evolve(seat, addresses=addresses.get(id, seat.addresses)) for id, seat in self._seats().items()
        }
        return voter_lists.encode(self.voters, seats)

    def keep(self, name: str, committed_index: int, *, waits: bool) -> bytes:
        """The entry that takes that back. Raises Backpressure."""
        self._check_settled(committed_index, waits)
        return voter_lists.encode(self.voters, self._with_kept(self._seats(), name))

    def plan(self, add: Iterable[str], remove: Iterable[str], is_away: Callable[[str], bool]) -> list[tuple[str, ...]]:
        """Who votes after each step, if these are added and removed and all goes well. Raises InvalidRequest: it cannot
        be done."""
        seats = self._seats()
        for name in add:
            seats = self._with_kept(seats, name) if name in seats else self._with_new(seats, name, bytes(16))
        for name in (gone := list(remove)):
            seats = self._without(seats, name)
        if gone and (away := missing(self.voters, seats, is_away=is_away)):
            raise InvalidRequest(
                f"cannot remove {listed(gone)} now: {listed(away)} would have to vote instead, but cannot be reached. "
                f"Start {listed(away)}, or add another node first"
            )
        return to_come(self._node_id, self.voters, seats, is_away=is_away)

    def _with_new(self, seats: Seats, name: str, incarnation: bytes, addresses: tuple[str, ...] = ()) -> Seats:
        if name in self.members:
            raise InvalidRequest.of("node", name, "it is already a member of the cluster")
        if len(seats) >= limits.RAFT_MEMBERS_MAX:
            raise InvalidRequest(
                f"cannot add {name}: the cluster already has the maximum of {len(seats)} members. Remove one first "
                "with `tq cluster remove NODE`"
            )
        return {**seats, name: Admission(incarnation, 0, Standing.FOLLOWS, addresses)}

    def _with_kept(self, seats: Seats, name: str) -> Seats:
        if seats[name].standing is not Standing.LEAVES:
            return seats
        standing = Standing.VOTES if name in self.voters else Standing.FOLLOWS
        return {**seats, name: attrs.evolve(seats[name], standing=standing)}

    def _without(self, seats: Seats, name: str) -> Seats:
        if name not in seats:
            raise InvalidRequest(f"cannot remove {name}: it is not a member. The members are {listed(self.members)}")
        staying = [id for id, seat in seats.items() if id != name and seat.standing is not Standing.LEAVES]
        if len(staying) < (1 if len(self.voters) == 1 else limits.RAFT_VOTERS_SAFE_MIN):
            why = (
                f"the cluster needs at least {limits.RAFT_VOTERS_SAFE_MIN} voters" if staying else "it is the only node"
            )
            raise InvalidRequest(f"cannot remove {name}: {why}. Add a replacement first with `tq cluster add NODE`")
        return {**seats, name: attrs.evolve(seats[name], standing=Standing.LEAVES)}

    def _seats(self) -> Seats:
        if set(self.voters) - set(self.admitted):
            raise Unsupported(
                "cannot change the membership: the cluster was formed by an older version that did not record its "
                "members' data directories"
            )
        return dict(self.admitted)

    def next_step(
        self, committed_index: int, *, waits: bool, is_ready: Callable[[str], bool], is_away: Callable[[str], bool]
    ) -> Step | None:
        """What is to be done next, if that may begin; see growing.py."""
        if waits or self.listed_index > committed_index or not self.admitted:
            return None
        return next_step(self._node_id, self.voters, self.admitted, is_ready=is_ready, is_away=is_away)

    def step_of(self, payload: bytes, before: Collection[str]) -> tuple[str | None, str | None]:
        """Whom a list that is about to be appended adds to ``before``, and whom it takes away: one at a time."""
        wanted, now = set(voter_lists.decode(payload, self._journal.last_index + 1).ids), set(before)
        return min(wanted - now, default=None), min(now - wanted, default=None)

    def _check_settled(self, committed_index: int, waits: bool) -> None:
        if waits or self.listed_index > committed_index or self.joining:
            raise Backpressure(
                "the previous membership change is not committed yet. The request had no effect. Retry shortly",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )
