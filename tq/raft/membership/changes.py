"""A node's current view of the membership, and the validation and encoding of membership changes.

``log/voter_lists.py`` defines the lists themselves. A node that returns with another data directory is handled as
follows:

- It is a different member, and replaces the old one in **two** lists. The first list removes the name's vote and admits
  the new directory. Once that list is committed, a majority of the remaining voters has every committed entry, so the
  old directory's promises no longer matter. Only then does the second list restore the vote, which now belongs to the
  new directory.
- **The second list follows from the first.** If a committed list has a member in the state VOTER that is not among the
  voters, any leader promotes it. A leader's crash between the two lists therefore leaves nothing half finished.
- **A response, such as an acknowledgement or a vote, counts only from the directory that the current list admits.** A
  request may come from any directory, because it relies only on the sender's log and term, and not on earlier promises.
- **A connection is rejected only if a committed list rules it out.** A node that is behind may not have the admission
  yet, and an uncommitted list may still be truncated. The peer may even be the rightful leader. A directory may
  therefore connect if the current list or the last committed list admits it, or if its admission index is above this
  node's commit index. Its responses may still be ignored.

Members are added and removed through the same lists (``reconciler.py``). A new member's acknowledgements do not count
until a list makes it a voter.

Rejected alternatives:

- Both steps in one list. A majority of the old list with the old directory and a majority of the new list with the new
  directory need not overlap.
- Delaying the second list until the new directory has caught up. The cluster would tolerate one failure fewer in the
  meantime, whereas an empty voter has promised nothing and is no worse than a failed one.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

import attrs

from tq import limits
from tq.errors import Backpressure, InvalidRequest, Unsupported
from tq.model.enums import MembershipStatus, join_names
from tq.raft.log import voter_lists
from tq.raft.log.damage_messages import describe_replaced_directory
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import Incarnation, MemberRecord, MemberState
from tq.raft.membership.reconciler import (
    MembershipChange,
    compute_statuses,
    find_missing_successors,
    plan_next_change,
    plan_voter_sets,
)

MemberRecords = dict[str, MemberRecord]
_PLACEHOLDER_INCARNATION = bytes(limits.ID_BYTES)  # A simulated addition needs no real data directory.
_NO_INDEX = 1 << 63  # higher than any log index


def _do_nothing() -> None:
    """Serve as the default for a callback that is not set."""


class Membership:
    """The membership list in effect on this node, and the facts derived from it.

    The ``encode_*`` methods validate a change and return its entry. They raise InvalidRequest for an invalid change,
    and Backpressure while an earlier change is unfinished. ``has_queued_change`` means that a change is proposed but
    not appended yet.

    Args:
        configured: the voters until the log has a list. It is empty for a joining node.
        initial_members: the incarnations (data directory ids) of those voters. If they are unknown, responses from any
            directory count.

    Attributes:
        voters: the current voters, even if their list is uncommitted.
        peers: the voters other than this node.
        non_voters: the non-voting members other than this node.
        records: the record of each member.
        rejoining: the members with a replaced directory, which regain their vote once the current list is committed.
        is_only_voter: this node is the only voter.
        is_stable: all members are voters and none is leaving, so the reconciler has no work.
        is_removed: this node was notified of its removal. It may never receive the entry that removed it.
        on_removed: called when ``is_removed`` changes.
        on_change: called when the current or the committed list changes. It must only record that fact.

    Raises:
        Unsupported: there are too many voters.
    """

    def __init__(
        self,
        node_id: str,
        configured: tuple[str, ...],
        journal: Journal,
        initial_members: Mapping[str, bytes] | None = None,
    ) -> None:
        if len(configured) > limits.RAFT_VOTERS_MAX:
            raise Unsupported(
                f"the cluster has {len(configured)} voters, but at most {limits.RAFT_VOTERS_MAX} are supported"
            )
        self._node_id = node_id
        self._configured_voters = configured  # The voters until the log has a membership list.
        self._journal = journal
        # The incarnations of the nodes that formed the cluster. No log entry admitted them, so their index is 0.
        self._initial_records = {
            id: MemberRecord(incarnation, index=0) for id, incarnation in (initial_members or {}).items()
        }
        self._current_list = journal.membership.current  # The latest list in the log, even if it is uncommitted.
        self.is_removed = False
        self.on_removed: Callable[[], None] = _do_nothing
        self.on_change: Callable[[], None] = _do_nothing
        self._derive_state()
        # The log index of the current list, until it is reported as committed.
        self._uncommitted_index = self.list_index

    @property
    def is_current(self) -> bool:
        """Whether this object reflects the latest membership list in the Raft log."""
        return self._journal.membership.current == self._current_list

    def reload(self) -> None:
        """Adopt the latest membership list in the Raft log, if it differs from the previous one.

        A list takes effect even while it is uncommitted. Its index is kept in ``_uncommitted_index``, so that
        ``on_committed`` can report when the list becomes committed.
        """
        if self.is_current:
            return
        self._current_list = self._journal.membership.current
        self._derive_state()
        self._uncommitted_index = self.list_index
        self.on_change()

    def on_committed(self, index: int) -> bool:
        """Record a new commit index. Return True if the latest membership list has just become committed.

        In that case, ``on_change`` is called too. Later calls return False until there is a new list.
        """
        if self._uncommitted_index > index:
            return False
        # This is higher than any log index, so the test above makes later calls return False.
        self._uncommitted_index = _NO_INDEX
        self.on_change()
        return True

    def _derive_state(self) -> None:
        current_list = self._current_list
        self.voters = self._configured_voters if current_list is None else current_list.voters
        self.records = (
            self._initial_records if current_list is None or not current_list.records else current_list.records
        )
        self.rejoining = [] if current_list is None else current_list.rejoining
        self.non_voters = [] if current_list is None else [id for id in current_list.non_voters if id != self._node_id]
        self.peers = [voter for voter in self.voters if voter != self._node_id]
        self.is_only_voter = self.voters == (self._node_id,)
        self.is_stable = all(
            id in self.voters and record.state is MemberState.VOTER for id, record in self.records.items()
        )
        if self._node_id in self.voters:
            self.set_removed(is_removed=False)  # An earlier notice of this node's removal is outdated.

    @property
    def list_index(self) -> int:
        """The index of the entry that holds the current list, or 0 if there is none."""
        return 0 if self._current_list is None else self._current_list.index

    @property
    def members(self) -> list[str]:
        """The sorted ids of all voters and non-voters."""
        return sorted({*self.voters, *self.records})

    @property
    def former_members(self) -> set[str]:
        """The IDs of the nodes that were once members and have been removed.

        After a restart, a node is missing from the result if only compacted log entries mentioned it.
        """
        return {*self._initial_records, *self._journal.membership.known_ids} - set(self.members)

    def get_statuses(self) -> dict[str, MembershipStatus]:
        """Return each member's status for display, such as voter or leaving.

        A node that is joining the cluster has no voters until it receives its first membership list, so its result is
        empty until then. A node that was notified of its removal lists itself as removed.
        """
        statuses = compute_statuses(self.voters, self.records) if self.voters else {}
        return statuses | ({self._node_id: MembershipStatus.REMOVED} if self.is_removed else {})

    def is_counted(self, peer: str, incarnation: Incarnation | None, *, must_be_voter: bool = True) -> bool:
        """Return whether a vote or acknowledgement from ``peer`` may be counted.

        The peer must be a voter. If ``must_be_voter`` is false, it may also be a non-voting member. ``incarnation``
        must match the one in the membership list, if the list has one.
        """
        record = self.records.get(peer)
        is_eligible = peer in self.peers or (not must_be_voter and peer in self.non_voters)
        return is_eligible and (record is None or record.incarnation == incarnation)

    def check_incarnation(self, peer: str, incarnation: Incarnation, index: int, committed_index: int) -> str | None:
        """Return why ``peer`` may not connect with the data directory ``incarnation``, or None if it may.

        ``index`` is the log entry that the peer claims admitted its directory. The peer is rejected only if the
        committed membership list names another directory for it. It is accepted if an uncommitted list names its
        directory, or if ``index`` is not committed here yet, because this node may be behind.
        """
        committed = self._get_committed_records(committed_index)
        committed_record = committed.get(peer)
        if committed_record is None or committed_record.incarnation == incarnation or index > committed_index:
            return None
        current_record = self.records.get(peer)
        if current_record is not None and current_record.incarnation == incarnation:
            return None
        # The cluster's initial directories share the lowest admission index: 0, or a higher one after a restore from a
        # backup. A directory that was admitted later than those gets a more specific message.
        initial_index = min(record.index for record in committed.values())
        if committed_record.index > initial_index:
            return (
                f"{peer} was rebuilt on another data directory (log entry {committed_record.index}), "
                f"so its previous directory cannot rejoin the cluster. Start {peer} with the rebuilt directory"
            )
        return describe_replaced_directory(peer)

    def _get_committed_records(self, committed_index: int) -> Mapping[str, MemberRecord]:
        """Return the member records of the last committed list, or else those of the nodes that formed the cluster."""
        current_list = self._journal.membership.at(committed_index)
        return self._initial_records if current_list is None or not current_list.records else current_list.records

    def is_peer_removed(self, peer: str, index: int, committed_index: int) -> bool:
        """Return whether a committed membership list has removed ``peer`` from the cluster.

        ``index`` is the log entry that added the peer. If that entry is not committed on this node yet, the peer is
        missing from the committed list only because this node is behind, so it does not count as removed.
        """
        committed = self._get_committed_records(committed_index)
        # A cluster that an older version formed has no member records, so a missing record proves nothing there.
        return bool(committed) and peer not in committed and index <= committed_index

    @property
    def can_campaign(self) -> bool:
        """Whether this node may start an election: it is a voter, and has not been notified of its removal."""
        return self._node_id in self.voters and not self.is_removed

    def handle_removed(self, index: int) -> None:
        """Handle the leader's notice that log entry ``index`` removed this node from the cluster.

        The notice is outdated if this node's log already reaches that entry and still lists the node as a voter.
        """
        self.set_removed(is_removed=self._node_id not in self.voters or index > self._journal.last_index)

    def set_removed(self, *, is_removed: bool) -> None:
        """Record whether this node has been removed from the cluster, and call ``on_removed`` if that has changed."""
        if is_removed != self.is_removed:
            self.is_removed = is_removed
            self.on_removed()

    def encode_voter_change(
        self,
        voters: list[str],
        committed_index: int,
        *,
        has_queued_change: bool,
        incarnation: Incarnation | None = None,
    ) -> bytes:
        """Return the entry that sets ``voters``, which must differ from the current voters by exactly one node.

        ``incarnation`` identifies the data directory of an added voter.
        """
        new_voters = tuple(sorted(set(voters)))
        # `all` rejects an empty node ID.
        if len(set(new_voters) ^ set(self.voters)) != 1 or not all(new_voters):
            raise InvalidRequest.of(
                "voters", new_voters, f"it must differ by exactly one voter from {', '.join(self.voters)}"
            )
        if len(new_voters) > limits.RAFT_VOTERS_MAX:
            raise InvalidRequest.of("voters", new_voters, f"at most {limits.RAFT_VOTERS_MAX} voters are supported")
        if self._node_id not in new_voters:
            raise InvalidRequest.of(
                "voters", new_voters, f"{self._node_id} is the leader. Transfer leadership before removing it"
            )
        self._check_no_pending_change(committed_index, has_queued_change)
        records = {id: record for id, record in self.records.items() if id in new_voters}
        added = min(set(new_voters) - set(self.voters), default=None)
        # If the cluster records its members' data directories, the new voter needs a record too.
        if added is not None and self.records:
            if incarnation is None:
                raise InvalidRequest.of(
                    "voters", new_voters, f"the incarnation of the data directory of {added} is required"
                )
            records[added] = MemberRecord(incarnation, index=0)  # The index becomes that of the new log entry.
        return voter_lists.encode(new_voters, records, added)

    def encode_replacement(
        self, name: str, incarnation: Incarnation, committed_index: int, *, has_queued_change: bool
    ) -> bytes:
        """Return the log entry that admits a new data directory for the member ``name``, whose old directory was lost.

        The entry also removes the member from the voters, because the new directory has none of the old log. A later
        entry restores the vote. Raises InvalidRequest if the member cannot be replaced.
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
        remaining_voters = [voter for voter in self.voters if voter != name]
        record = attrs.evolve(self.records[name], incarnation=incarnation)
        return voter_lists.encode(remaining_voters, {**self.records, name: record}, name)

    def encode_addition(
        self,
        name: str,
        incarnation: Incarnation,
        addresses: tuple[str, ...],
        other_addresses: Mapping[str, tuple[str, ...]],
        committed_index: int,
        *,
        has_queued_change: bool,
    ) -> bytes:
        """Return the log entry that adds the node ``name`` as a non-voter.

        ``other_addresses`` fills in the addresses of members that have none in the log, so that the new member can
        connect to those members.
        """
        records = self._with_added(self._copy_records(), name, incarnation, addresses)
        self._check_no_pending_change(committed_index, has_queued_change)
        for id, record in records.items():
            records[id] = attrs.evolve(record, addresses=record.addresses or other_addresses.get(id, ()))
        return voter_lists.encode(self.voters, records, name)

    def encode_removal(self, name: str, committed_index: int, *, has_queued_change: bool) -> bytes:
        """Return the entry that marks ``name`` as leaving."""
        records = self._with_leaving(self._copy_records(), name)
        self._check_no_pending_change(committed_index, has_queued_change)
        return voter_lists.encode(self.voters, records)

    def encode_address_change(
        self, addresses: Mapping[str, tuple[str, ...]], committed_index: int, *, has_queued_change: bool
    ) -> bytes:
        """Return the entry that updates the members' addresses."""
        self._check_no_pending_change(committed_index, has_queued_change)
        records = {
            id: attrs.evolve(record, addresses=addresses.get(id, record.addresses))
            for id, record in self._copy_records().items()
        }
        return voter_lists.encode(self.voters, records)

    def encode_removal_cancellation(self, name: str, committed_index: int, *, has_queued_change: bool) -> bytes:
        """Return the entry that cancels the removal of ``name``."""
        self._check_no_pending_change(committed_index, has_queued_change)
        return voter_lists.encode(self.voters, self._with_removal_cancelled(self._copy_records(), name))

    def plan(
        self, add: Iterable[str], remove: Iterable[str], is_unavailable: Callable[[str], bool]
    ) -> list[tuple[str, ...]]:
        """Simulate adding and removing members, and return the voters after each step. Raises InvalidRequest if that is
        impossible.
        """
        records = self._copy_records()
        for name in add:
            if name in records:  # Adding an existing member only cancels its pending removal, if any.
                records = self._with_removal_cancelled(records, name)
            else:
                records = self._with_added(records, name, _PLACEHOLDER_INCARNATION)
        removed = list(remove)
        for name in removed:
            records = self._with_leaving(records, name)
        # A working voter leaves only after a non-voter has taken its place, so that non-voter must be reachable.
        if removed and (unavailable := find_missing_successors(self.voters, records, is_unavailable=is_unavailable)):
            raise InvalidRequest(
                f"cannot remove {join_names(removed)} now: {join_names(unavailable)} would have to vote instead, "
                f"but cannot be reached. Start {join_names(unavailable)}, or add another node first"
            )
        return plan_voter_sets(self._node_id, self.voters, records, is_unavailable=is_unavailable)

    def _with_added(
        self, records: MemberRecords, name: str, incarnation: Incarnation, addresses: tuple[str, ...] = ()
    ) -> MemberRecords:
        """Return the records with ``name`` added as a non-voter. Raises InvalidRequest.

        The record's log index is 0 until the entry that adds the node has one.
        """
        if name in self.members:
            raise InvalidRequest.of("node", name, "it is already a member of the cluster")
        if len(records) >= limits.RAFT_MEMBERS_MAX:
            raise InvalidRequest(
                f"cannot add {name}: the cluster already has the maximum of {len(records)} members. Remove one first "
                "with `tq cluster remove NODE`"
            )
        return {**records, name: MemberRecord(incarnation, 0, MemberState.NON_VOTER, addresses)}

    def _with_removal_cancelled(self, records: MemberRecords, name: str) -> MemberRecords:
        if records[name].state is not MemberState.LEAVING:
            return records
        state = MemberState.VOTER if name in self.voters else MemberState.NON_VOTER
        return {**records, name: attrs.evolve(records[name], state=state)}

    def _with_leaving(self, records: MemberRecords, name: str) -> MemberRecords:
        """Return the records with ``name`` marked as leaving. Raises InvalidRequest if too few members would remain."""
        if name not in records:
            raise InvalidRequest(
                f"cannot remove {name}: it is not a member. The members are {join_names(self.members)}"
            )
        staying = [id for id, record in records.items() if id != name and record.state is not MemberState.LEAVING]
        # A cluster with a single voter only needs one member to remain. Larger clusters must stay fault-tolerant.
        if len(staying) < (1 if len(self.voters) == 1 else limits.RAFT_VOTERS_SAFE_MIN):
            reason = (
                f"the cluster needs at least {limits.RAFT_VOTERS_SAFE_MIN} voters" if staying else "it is the only node"
            )
            raise InvalidRequest(f"cannot remove {name}: {reason}. Add a replacement first with `tq cluster add NODE`")
        return {**records, name: attrs.evolve(records[name], state=MemberState.LEAVING)}

    def _copy_records(self) -> MemberRecords:
        """Return a mutable copy of the member records. Raises Unsupported if a voter has none."""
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
        """Return the next step of any unfinished addition or removal of members, or None if no step can be taken now.

        Raft allows one change at a time. The result is therefore None while another change is queued, or while the log
        entry with the current membership (``list_index``) is uncommitted.
        """
        # A cluster that an older version formed has no member records, and so no unfinished additions or removals.
        if has_queued_change or self.list_index > committed_index or not self.records:
            return None
        return plan_next_change(
            self._node_id, self.voters, self.records, is_ready=is_ready, is_unavailable=is_unavailable
        )

    def diff_voters(self, payload: bytes, before: Collection[str]) -> tuple[str | None, str | None]:
        """Return the voter that the membership entry ``payload`` adds to ``before``, and the voter that it removes.

        Each is None if there is no such voter. The Raft library, PySyncObj, changes one voter per entry, so if the
        lists differ by more, only the lowest id of each kind is returned.
        """
        # Decoding requires the entry's log index. The index does not affect the voters, so the next free one is used.
        new_voters, old_voters = set(voter_lists.decode(payload, self._journal.last_index + 1).voters), set(before)
        return min(new_voters - old_voters, default=None), min(old_voters - new_voters, default=None)

    def _check_no_pending_change(self, committed_index: int, has_queued_change: bool) -> None:
        """Raise Backpressure while an earlier membership change is unfinished, because Raft allows only one at a time.

        That includes a member that is still waiting to regain its vote after its data directory was replaced.
        """
        if has_queued_change or self.list_index > committed_index or self.rejoining:
            raise Backpressure(
                "the previous membership change is not committed yet. The request had no effect. Retry shortly",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )
