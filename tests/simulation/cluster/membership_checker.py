"""Checks that each node uses the last membership list in its log, and that every membership change is safe."""

from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import MembershipList, MemberState
from tq.sim.checkers.raft import CommitChecker, LogMatchingChecker
from tq.sim.checkers.violation import InvariantViolation


class MembershipChecker:
    """A checker for membership changes. Run it after ``LogMatchingChecker``, which finds the membership entries.

    A node can learn a committed membership list from a snapshot before it has the log entry.
    """

    def __init__(self, logs: LogMatchingChecker, committed: CommitChecker) -> None:
        """Create the checker. ``logs`` lists the membership entries, and ``committed`` the committed entries."""
        self._logs = logs
        self._committed = committed
        # Each node's log state at its last check, to skip unchanged logs.
        self._seen: dict[str, tuple[int, ...]] = {}
        # The (index, term) of each change that has been checked.
        self._checked: set[tuple[int, int]] = set()

    def check_log(self, node_id: str, journal: Journal, *, leads_term: int, committed_index: int) -> None:
        """Check that a node uses the latest cluster membership in its Raft log, and that each membership change is
        safe.

        ``leads_term`` is the term in which the node is the leader, or 0 if it is not the leader.
        """
        current = journal.membership.current
        index = 0 if current is None else current.index
        log_state = (index, journal.base_index, journal.last_index, journal.last_term)
        # Nothing has changed since this node was last checked.
        if self._seen.get(node_id) == log_state:
            return
        self._seen[node_id] = log_state
        in_log = [position for position in self._logs.membership_entries if self._is_in_log(journal, *position)]
        last_index = max(in_log, default=(0, 0))[0]
        # The node may also use a newer committed membership that is not in its log, because a snapshot can contain one.
        if index != last_index and not (index > last_index and self._is_committed(index)):
            raise InvariantViolation(
                f"{node_id} uses the membership from entry {index}, but the last one in its log is entry {last_index}"
            )
        for position in in_log:
            # Check each change once. Positions are (index, term). The commit index is relevant only on the leader that
            # wrote the entry.
            if position not in self._checked and position[0] > journal.base_index:
                self._checked.add(position)
                self._check_change(journal, position[0], committed_index if position[1] == leads_term else None)

    def _is_in_log(self, journal: Journal, index: int, term: int) -> bool:
        """Return whether the node's log has this membership entry. A compacted entry counts if it is the committed
        one.
        """
        if index <= journal.base_index:
            return self._is_committed(index) and self._committed.entries[index].term == term
        return index <= journal.last_index and journal.term_at(index) == term

    def _is_committed(self, index: int) -> bool:
        """Return whether the entry at ``index`` is committed and is a membership entry."""
        entry = self._committed.entries.get(index)
        return entry is not None and (index, entry.term) in self._logs.membership_entries

    def _check_change(self, journal: Journal, index: int, committed_index: int | None) -> None:
        """Raise ``InvariantViolation`` if the log entry at ``index`` changes the cluster membership in an unsafe way.

        ``committed_index`` is the commit index of the leader that wrote the entry. It is None if ``journal`` belongs to
        another node.
        """
        before, after = journal.membership.at(index - 1), journal.membership.at(index)
        if before is None or after is None or (before.voters, before.records) == (after.voters, after.records):
            return
        # A leader must commit one change before it starts the next.
        if committed_index is not None and before.index > committed_index:
            raise InvariantViolation(
                f"entry {index} changes the membership before the change in entry {before.index} is committed"
            )
        grows_from_one_to_three = (
            len(before.voters) == 1 and len(after.voters) == 3 and before.voters[0] in after.voters
        )
        # Only one voter may change at a time. The exception is a single-node cluster, which grows straight to three
        # voters, because with two the failure of either would stop it.
        if len(set(before.voters) ^ set(after.voters)) > 1 and not grows_from_one_to_three:
            raise InvariantViolation(
                f"entry {index} changes more than one voter, from {before.voters} to {after.voters}"
            )
        removed = [before.records.get(id) for id in before.voters if id not in after.voters]
        # Removing a node must not leave the cluster with a single voter.
        if len(after.voters) == 1 and any(
            record is not None and record.state is MemberState.LEAVING for record in removed
        ):
            raise InvariantViolation(
                f"entry {index} shrinks the voters {before.voters} to the single voter {after.voters[0]}"
            )
        moved = _find_moved_members(before, after)
        # One entry may change the members' addresses or their roles, but not both.
        if moved and _roles(before) != _roles(after):
            raise InvariantViolation(f"entry {index} changes both the members' roles and the addresses of {moved}")


def _find_moved_members(before: MembershipList, after: MembershipList) -> list[str]:
    """Return the members that had addresses before, and have different addresses or none afterwards."""
    common = [(id, record, after.records[id]) for id, record in before.records.items() if id in after.records]
    return [id for id, old, new in common if old.addresses and old.addresses != new.addresses]


def _roles(membership: MembershipList) -> list[tuple[str, bytes, MemberState, bool]]:
    """Return everything about each member except its addresses: its ID, the ID of its data directory (``incarnation``),
    its state, and whether it votes.
    """
    return sorted(
        (id, record.incarnation, record.state, id in membership.voters) for id, record in membership.records.items()
    )
