"""Bugs to plant: each takes away one thing that keeps the log safe, or its members at peace."""

from __future__ import annotations

from tests.tools.mutants.plant import Mutant, mutant_of
from tests.tools.mutants.suites import Suite, Tests

SCRIPTS = [
    "test_follower.py",
    "test_elections.py",
    "test_leader.py",
    "test_leadership_transfer.py",
    "membership/test_rollback_detection.py",
    "log/test_voter_lists.py",
    "membership/test_changes.py",
    "membership/test_reconciler.py",
    "test_snapshots.py",
    "test_single_node.py",
    "test_messages.py",
    "test_node.py",
    "log/test_journal.py",
]
SUITES: tuple[Suite, ...] = (
    Tests(
        (
            *[f"tests/unit/raft/{name}" for name in SCRIPTS],
            "tests/simulation/cluster/test_raft_group.py",
            "tests/simulation/cluster/test_lost_disks.py",
            "tests/simulation/cluster/test_raft_membership.py",
            "tests/simulation/cluster/test_power_loss_journal.py",
        )
    ),
    Tests(
        (
            "tests/simulation/cluster/test_raft_random.py::test_short",
            "tests/simulation/cluster/test_raft_membership.py::test_an_operator_gets_what_he_wants_when_the_trouble_ends",
        )
    ),
)


def mutant(name: str, *changes: tuple[str, str, str]) -> Mutant:
    return mutant_of("tq/raft/", name, changes)


_TERM_CHECK = "                    self._outbox.append((peer, m.Stale(syncobj.term)))\n            return False\n"


def _without_term_check(kind: str, *more: tuple[str, str, str]) -> Mutant:
    bypass = _TERM_CHECK.replace("return False", f"return isinstance(message, m.{kind})")
    return mutant(f"a {kind} of a lower term counts", ("node.py", _TERM_CHECK, bypass), *more)


_REPLY_TERM_CHECK = "self._syncobj.role is not Role.LEADER or self._leader.term != message.term:"
_NO_REPLY_TERM_CHECK = "self._syncobj.role is not Role.LEADER:"

MUTANTS = (
    # ---- terms ------------------------------------------------------------------------------------------
    _without_term_check("Append"),
    _without_term_check("Ack", ("node.py", _REPLY_TERM_CHECK, _NO_REPLY_TERM_CHECK)),
    _without_term_check("Reject", ("node.py", _REPLY_TERM_CHECK, _NO_REPLY_TERM_CHECK)),
    _without_term_check("SnapshotAck", ("node.py", _REPLY_TERM_CHECK, _NO_REPLY_TERM_CHECK)),
    _without_term_check("SnapshotPart"),
    _without_term_check("Vote"),
    mutant("a lower term is not answered", ("node.py", _TERM_CHECK, "                    pass\n            return False\n")),
    mutant("a higher term makes nobody follow", ("node.py", '        if message.term > syncobj.term:', '        if message.term > syncobj.term + 99:')),
    mutant("a prevote makes others follow in its term", ("node.py", "                case m.PreVote():\n                    return True\n", "")),
    mutant("a prevote of a lower term does not count", ("node.py", '                case m.PreVoteReply(granted=True):\n'
'                    # A prevote from a lower term must count. Otherwise, the node with the highest term could never win.\n'
'                    return True', '                case m.PreVoteReply(granted=True):\n'
'                    return False')),
    # ---- elections --------------------------------------------------------------------------------------
    mutant("no PreVote", ("node.py", '            self._candidate.request_prevotes(now_s)\n', '            self._candidate.campaign(now_s, transfer=False)\n')),
    mutant("no stickiness", ("elections.py", 'return now_s - self._leader_contact_s < self._election_ms[0] / 1000', 'return False')),
    mutant("a leader is not sticky", ("candidate.py", 'return self._syncobj.role is Role.LEADER or self._elections', 'return self._elections')),
    mutant("votes are counted, not collected", ("elections.py", "if self._votes is None or peer in self._votes:", "if self._votes is None:")),
    mutant("a minority of prevotes is enough", ("elections.py", "if len(self._prevotes) < self._quorum:", "if len(self._prevotes) < self._quorum - 1:")),
    mutant("prevotes of earlier rounds count", ("elections.py", "if self._prevotes is None or round_ != self.round:", "if self._prevotes is None:")),
    mutant(
        "a late prevote makes a leader campaign",
        ("candidate.py", "if not message.granted or core.role is Role.LEADER:", "if not message.granted:"),
        ("elections.py", "if self._prevotes is None or round_ != self.round:", "self._prevotes = self._prevotes or set('12')\n        if round_ != self.round:"),
    ),
    mutant("prevotes go to any log", ("candidate.py", 'not self.has_live_leader(now_s) and self._is_up_to_date(message)', 'not self.has_live_leader(now_s)')),
    mutant("a vote leaves before it is synced", ("elections.py", 'if self.is_vote_synced(term, peer if isinstance(message, Vote) else self._own_id)', 'if isinstance(message, Vote) or self.is_vote_synced(term, self._own_id)')),
    mutant("vote requests leave before the own vote is synced", ("elections.py", 'if self.is_vote_synced(term, peer if isinstance(message, Vote) else self._own_id)', 'if not isinstance(message, Vote) or self.is_vote_synced(term, peer)')),
    mutant("anybody can make a node campaign", ("candidate.py", "if core.role is Role.FOLLOWER and self._known_leader() == peer:", "if core.role is Role.FOLLOWER:")),
    mutant("a transfer does not pass stickiness", ("candidate.py", '            case TimeoutNow():\n'
'                if core.role is Role.FOLLOWER and self._known_leader() == peer:\n'
'                    self.start_election(now_s, transfer=True)', '            case TimeoutNow():\n'
'                if core.role is Role.FOLLOWER and self._known_leader() == peer:\n'
'                    self.start_election(now_s, transfer=False)')),
    mutant("the end of any process is that of the leader", ("node.py", 'if self._syncobj.role is Role.FOLLOWER and self._known_leader() == peer:\n'
'            self._candidate', 'if self._syncobj.role is Role.FOLLOWER:\n'
'            self._candidate')),
    mutant("who lost the leader's process still protects it", ("elections.py", '        self._has_leader_exited = True\n'
'        self.forget_leader()\n', '        self._has_leader_exited = True\n')),
    mutant("those left ask all at once", ("elections.py", ' + slot * slot_s', "")),
    mutant("no check-quorum", ("node.py", "fallback_s=election_ms[1] / 1000", "fallback_s=election_ms[1]")),
    # ---- a follower ---------------------------------------------------------------------------------------
    mutant("acknowledged before it is synced", ("follower.py", 'return min(self.match_index, journal.durable_index) if journal', 'return self.match_index if journal')),
    mutant("acknowledged before the term is synced", ("follower.py", " if journal.durable_term >= self.term else 0", "")),
    mutant("an append always truncates", ("follower.py", 'if index >= journal.base_index and journal.term_at(index) != term:', 'if index > max(journal.base_index, self.matched_index) or journal.term_at(index) != term:')),
    mutant("a heartbeat truncates", ("follower.py", 'first_new_index <= journal.last_index and first_new_index <= message.prev_index + len(message.entries):', 'first_new_index <= journal.last_index and first_new_index > self.matched_index:')),
    mutant("the term of the entry before is not compared", ("follower.py", "or journal.term_at(prev_index) == message.prev_term:", "or prev_index <= journal.last_index:")),
    mutant("committed is what the leader names", ("node.py", 'min(message.commit_index, self._follower.match_index)', 'min(message.commit_index, self.journal.last_index)')),
    mutant("matched begins at the end of the log", ("follower.py", 'self.match_index = commit_index\n', 'self.match_index = self._journal.last_index\n')),
    mutant("a rejection names the end of the log", ("follower.py", 'message.prev_index, self.match_index\n', 'message.prev_index, journal.last_index\n')),
    mutant("a conflict with what was matched is overwritten", ("follower.py", '                if index <= self.match_index:\n', '                if index <= 1:\n'), ("follower.py", '        if prev_index <= self.match_index:\n', '        if prev_index <= 1:\n')),
    mutant("entries of any type are taken", ("messages.py", " or payload[0] != ENTRY_FIRST_BYTE:", ":")),
    mutant("two leaders of a term are followed in turn", ("follower.py", "        elif self.leader_id != leader_id:\n", "        elif self.leader_id == '':\n")),
    # ---- a leader -----------------------------------------------------------------------------------------
    mutant("a leader of several counts what it has not synced", ("leader.py", "durable_index = min(progress.match_index, self._journal.durable_index)", "durable_index = progress.match_index")),
    mutant("a leader alone counts what it has not synced", ("node.py", 'return allows_unsynced or (not self.journal.needs_sync and not self.journal.is_syncing)', 'return True'), ("node.py", 'commit_index = min(syncobj.commit_index, journal.durable_index)', 'commit_index = syncobj.commit_index')),
    mutant("handed out before it is synced here", ("node.py", 'commit_index = min(syncobj.commit_index, journal.durable_index)', 'commit_index = syncobj.commit_index')),
    mutant("a leader is told before its first entry is committed", ("node.py", 'is_ready = journal.term_at(self.commit_queue.commit_index) == term', 'is_ready = True')),
    mutant("what waits when leadership goes is appended by the next one", ("node.py", '            self._proposals.clear()\n', "")),
    mutant("what is under way is sent again after each answer", ("leader.py", '        if progress.next_index != durable_index + 1:\n'
'            syncobj.feed_next_index(peer, progress.next_index, progress.last_response_s)\n', "")),
    mutant("every rejection resets the cursor", ("leader.py", "        if reject.sequence <= progress.reset_sequence:\n            return\n", "")),
    mutant("a silent member is flooded", ("leader.py", '            is_from_disk or progress.is_full()', '            False')),
    mutant("a member that lost data is not told", ("leader.py", "reject.sequence > progress.match_sequence and reject.prev_index <= progress.match_index:", "reject.sequence < 0:")),
    mutant("an overtaken rejection accuses its sender", ("leader.py", "if reject.sequence > progress.match_sequence and reject", "if reject")),
    # ---- reads --------------------------------------------------------------------------------------------
    mutant("a read waits for nobody", ("read_index.py", "if round_ <= confirmed_round:", "if True:")),
    mutant("a read waits for one answer", ("leader.py", "return rounds[quorum - 2]", "return rounds[0]")),
    mutant("a read takes a round under way", ("node.py", '        self._leader.read_round += 1\n'
'        self._is_tick_requested = True\n'
'        return self.reads.add(self.commit_queue.commit_index, self._leader.read_round,', '        self._leader.read_round = max(1, self._leader.read_round)\n'
'        self._is_tick_requested = True\n'
'        return self.reads.add(self.commit_queue.commit_index, self._leader.read_round,')),
    # ---- journal and recovery -----------------------------------------------------------------------------
    mutant("the stored commit index is ahead", ("log/recovery.py", 'max(\n'
'        scans[0].header.base_index,', 'max(scans[-1].header.base_index,')),
    mutant("entries are written before their term", ("log/journal.py", "        if self.term_vote is not None:\n            self._terms.write(*self.term_vote)\n        segment = self.segment\n        if segment is None:\n            return\n", "        segment = self.segment\n        if segment is None:\n            if self.term_vote is not None:\n                self._terms.write(*self.term_vote)\n            return\n"), ("log/journal.py", "        segment.file.sync()\n\n\n@attrs.frozen\nclass JournalStatistics", "        segment.file.sync()\n        if self.term_vote is not None:\n            self._terms.write(*self.term_vote)\n\n\n@attrs.frozen\nclass JournalStatistics")),
    mutant("a sync vouches for what came after it began", ("log/journal.py", 'self.durable_index = job.last_index', 'self.durable_index = self.last_index')),
    mutant("a cut leaves the durable index", ("log/journal.py", "        self.durable_index = min(self.durable_index, index - 1)\n", "")),
    mutant("the journal does not sync", ("log/journal.py", "        segment.file.append(self.data)\n        segment.file.sync()\n", "        segment.file.append(self.data)\n")),
    # ---- snapshots ----------------------------------------------------------------------------------------
    mutant("a snapshot's digest is not compared", ("snapshots.py", 'is_intact = self._digest.digest() == snapshot_id.digest', 'is_intact = True')),
    mutant("a rotten snapshot is installed at a start", ("snapshots.py", '        if not source.is_intact():\n', '        if source is None:\n')),
    mutant("an installation that was cut short is not finished", ("log/recovery.py", '        if snapshot is not None:\n'
'            _reset_to_snapshot(', '        if snapshot == (0, 0):\n'
'            _reset_to_snapshot(')),
    mutant("the mark goes before the store has the snapshot", ("commit_queue.py", '        if self.pending_snapshot is not None or FIRST_BASE_INDEX', '        if self.pending_snapshot is not None:\n'
'            self.on_installed()\n'
'        if self.pending_snapshot is not None or FIRST_BASE_INDEX')),
    mutant("a snapshot replaces what is here already", ("snapshot_receiver.py", 'if follower.has_entry(part.index, part.snapshot_term):', 'if part.index <= follower.matched_index:')),
    mutant("a snapshot is compared by index alone", ("follower.py", "if index > journal.last_index or journal.term_at(index) != term:", "if index > journal.last_index:")),
    mutant("a snapshot that is not synced is acknowledged", ("snapshot_receiver.py", "is_durable = journal.durable_index >= part.index and journal.durable_term >= part.term", "is_durable = True")),
    mutant("every answer sends a part of a snapshot", ("snapshot_sender.py", 'elif self._is_probing:', 'elif offset == self._acked_bytes:')),
    # ---- transfer -----------------------------------------------------------------------------------------
    mutant("proposals go on while leadership is handed over", ("node.py", '        self._transfer.check_inactive()\n', "")),
    mutant("a transfer never ends", ("leadership_transfer.py", '        if now_s >= self._deadline_s:\n', '        if now_s >= self._deadline_s + 1e9:\n')),
    # ---- who votes ----------------------------------------------------------------------------------------
    mutant("a change of voters counts when it is committed", ("node.py", '        if not self._reload_membership():\n'
'            return\n', '        listed = self.journal.members.current\n'
'        if (listed is not None and listed.commit_index > self.commit_queue.commit_index) or not self._reload_membership():\n'
'            return\n'), ("node.py", '            self._proposals.on_committed(commit_index)\n', '            self._proposals.on_committed(commit_index)\n'
'            self._apply_membership()\n')),
    mutant("two changes of voters at once", ("membership/changes.py", 'if has_queued_change or self.list_index > committed_index or self.rejoining:', 'if has_queued_change and committed_index == 0:')),
    mutant("more than one voter changes at once", ("membership/changes.py", 'if len(set(new_voters) ^ set(self.voters)) != 1 or not all(new_voters):', 'if not all(new_voters):')),
    mutant("a cut leaves the list of voters", ("log/journal.py", '        self.membership.truncate_from(index)\n', "")),
    mutant("a compacted list of voters is forgotten", ("log/voter_lists.py", '        if membership is not None:\n'
'            self.store(membership)\n', "")),
    mutant("a snapshot brings no list of voters", ("snapshot_receiver.py", "        if part.voters:\n", "        if part.voters == b'none':\n")),
    mutant("a joiner campaigns", ("membership/changes.py", 'return self._node_id in self.voters and not self.is_removed', 'return not self.is_removed')),
    mutant("who is removed goes on campaigning", ("membership/changes.py", 'return self._node_id in self.voters and not self.is_removed', 'return self._node_id in self.voters')),
    mutant("who is no voter is counted", ("node.py", '                return self.membership.is_counted(peer, incarnation)\n', '                return True\n'), ("node.py", '                return self.membership.is_counted(peer, incarnation, must_be_voter=False)\n', '                return True\n')),
    mutant("quorums stay what they were", ("node.py", '        self.elections.set_voters(len(self.membership.voters), self._now_s)\n'
'\n'
'    def _reload_membership', '\n'
'    def _reload_membership')),
    # ---- a name with another data directory -----------------------------------------------------------------
    mutant("the new directory votes with the list that admits it", ("membership/changes.py", '        remaining_voters = [voter for voter in self.voters if voter != name]\n', '        remaining_voters = list(self.voters)\n')),
    mutant("the next list is written before the last one is committed", ("membership/changes.py", 'if has_queued_change or self.list_index > committed_index or not self.records:', 'if has_queued_change or not self.records:')),
    mutant("nobody gives the new directory its vote", ("membership/reconciler.py", '    if rejoining:', '    if rejoining == [leader_id]:')),
    mutant("only who admitted a directory gives it its vote", ("node.py", '        if not self.membership.is_stable:\n'
'            self._reconcile_membership', '        if not self.membership.is_stable and self.journal.term_at(self.membership.list_index) == self.term:\n'
'            self._propose_change')),
    mutant("an answer counts from whatever directory", ("membership/changes.py", 'return is_eligible and (record is None or record.incarnation == incarnation)', 'return is_eligible')),
    mutant("a replaced directory is heard", ("membership/changes.py", 'if committed_record is None or committed_record.incarnation == incarnation or index > committed_index:', 'if committed_record is not None:')),
    mutant("who is behind refuses a directory that it does not know", ("membership/changes.py", 'or committed_record.incarnation == incarnation or index > committed_index:', 'or committed_record.incarnation == incarnation:')),
    mutant("a list that is not committed rules a directory out", ("membership/changes.py", 'current_list = self._journal.membership.at(committed_index)', 'current_list = self._journal.membership.current')),
    mutant("what the lost directory had is taken for the new one's", ("leader.py", 'for peer, progress in self.progress.items() if peer not in replaced}', 'for peer, progress in self.progress.items()}')),
    mutant("a snapshot does not say which directories count", ("log/voter_lists.py", '    return cbor.dumps([membership.index, list(membership.voters), rows])', '    return cbor.dumps([membership.index, list(membership.voters), {}])')),
    mutant("an admission is of another entry after a restart", ("log/voter_lists.py", 'admitted_index = index if stored_index is None else stored_index', 'admitted_index = stored_index or 0')),
    # ---- members that come and go ---------------------------------------------------------------------------
    mutant("a read counts who does not vote", ("leader.py", '(progress.acked_round for progress in self.progress.values() if progress.is_voter)', '(progress.acked_round for progress in self.progress.values())')),
    mutant("followers are sent what is not synced", ("leader.py", "progress.next_index <= journal.durable_index:\n                first", "progress.next_index <= journal.last_index:\n                first"), ("leader.py", "journal.durable_index + 1 - first", "journal.last_index + 1 - first")),
    mutant("the list that ends a group of one is sent before it is synced", ("node.py", 'allows_unsynced = (\n'
'            not self.membership.is_only_voter and self.journal.durable_index >= self._first_expansion_index', 'allows_unsynced = (not self.membership.is_only_voter')),
    mutant("one becomes three through two", ("membership/reconciler.py", "added = ready[:2] if len(voters) == 1 else ready[:1]", "added = ready[:1]")),
    mutant("a new member votes at once", ("leader.py", "            and self._now_s - progress.caught_up_s >= self._ready_s\n", "")),
    mutant("who is slow counts as gone", ("leader.py", 'self._now_s - self.progress[peer].last_response_s >= self._ready_s', 'not self._is_active(self.progress[peer])')),
    mutant("a voter goes though too few of the others answer", ("node.py", 'if not self._leader.has_active_quorum(change.voters):', 'if not change.voters:')),
    mutant("who is away leaves last", ("membership/reconciler.py", 'if id != leader_id and is_unavailable(id):', 'if id == leader_id and is_unavailable(id):')),
    mutant("who is given a vote forgets where it listens", ("membership/reconciler.py", 'attrs.evolve(records[id], state=MemberState.VOTER)', 'MemberRecord(records[id].incarnation, records[id].index)')),
    # ---- an older copy of a data directory -------------------------------------------------------------------
    mutant("an older copy of a directory is heard", ("membership/rollback_detection.py", '        if is_older or (peer', '        if (peer')),
    mutant("an older copy of a directory is heard when it was started often", ("membership/rollback_detection.py", 'or tokens.at(stored.number) not in (None, stored.recent[0])', 'or False')),
    mutant("late news of a directory make an older copy of it", ("membership/rollback_detection.py", 'if stored.at(tokens.number) != newest:', 'if newest:')),
)  # fmt: skip
