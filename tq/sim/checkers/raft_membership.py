"""The list of members that counts at a node is the last that its log has, and each follows from the one before."""

from __future__ import annotations

from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import MembershipList, MemberState
from tq.sim.checkers.raft_committed import CommitChecker
from tq.sim.checkers.raft_logs import LogMatchingChecker
from tq.sim.checkers.violation import InvariantViolation


class MembershipChecker:
    """Looks after ``logs`` did, which finds the lists. One may be known before the log is there, if it is committed:
    with a snapshot."""

    def __init__(self, logs: LogMatchingChecker, committed: CommitChecker) -> None:
        self._logs = logs
        self._committed = committed
        self._seen: dict[str, tuple[int, ...]] = {}  # by node
        self._checked: set[tuple[int, int]] = set()

    def check_log(self, node_id: str, journal: Journal, *, leads_term: int, committed_index: int) -> None:
        """leads_term: 0: it does not lead."""
        current = journal.membership.current
        index = 0 if current is None else current.index
        seen = (index, journal.base_index, journal.last_index, journal.last_term)
        if self._seen.get(node_id) == seen:
            return
        self._seen[node_id] = seen
        here = [at for at in self._logs.membership_entries if self._is_in_log(journal, *at)]
        last_index = max(here, default=(0, 0))[0]
        if index != last_index and not (index > last_index and self._is_committed(index)):
            raise InvariantViolation(
                f"{node_id} goes by the list of members of entry {index}, but its log has entry {last_index}"
            )
        for at in here:
            if at not in self._checked and at[0] > journal.base_index:
                self._checked.add(at)
                self._check_change(journal, at[0], committed_index if at[1] == leads_term else None)

    def _is_in_log(self, journal: Journal, index: int, term: int) -> bool:
        if index <= journal.base_index:
            return self._is_committed(index) and self._committed.entries[index].term == term
        return index <= journal.last_index and journal.term_at(index) == term

    def _is_committed(self, index: int) -> bool:
        entry = self._committed.entries.get(index)
        return entry is not None and (index, entry.term) in self._logs.membership_entries

    def _check_change(self, journal: Journal, index: int, committed_index: int | None) -> None:
        """committed_index: of the leader that wrote it, if it is that one's log."""
        before, now = journal.membership.at(index - 1), journal.membership.at(index)
        if before is None or now is None or (before.voters, before.records) == (now.voters, now.records):
            return
        if committed_index is not None and before.index > committed_index:
            raise InvariantViolation(
                f"entry {index} has a list of members, and that of entry {before.index} is not committed"
            )
        grows = len(before.voters) == 1 and len(now.voters) == 3 and before.voters[0] in now.voters
        if len(set(before.voters) ^ set(now.voters)) > 1 and not grows:
            raise InvariantViolation(f"entry {index} makes {now.voters} vote, and before it did {before.voters}")
        gone = [before.records.get(id) for id in before.voters if id not in now.voters]
        if len(now.voters) == 1 and any(seat is not None and seat.state is MemberState.LEAVING for seat in gone):
            raise InvariantViolation(f"entry {index} leaves {now.voters[0]} to vote alone, of {before.voters}")
        moved = _find_moved_members(before, now)
        if moved and _roles(before) != _roles(now):
            raise InvariantViolation(f"entry {index} says who votes, and that {moved} listen elsewhere than before")


def _find_moved_members(before: MembershipList, now: MembershipList) -> list[str]:
    """Who had addresses, and has others or none."""
    both = [(id, seat, now.records[id]) for id, seat in before.records.items() if id in now.records]
    return [id for id, old, new in both if old.addresses and old.addresses != new.addresses]


def _roles(voters: MembershipList) -> list[tuple[str, bytes, MemberState, bool]]:
    return sorted((id, seat.incarnation, seat.state, id in voters.voters) for id, seat in voters.records.items())
