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


_TERM_CHECK = "                    self._out.append((peer, m.Stale(core.term)))\n            return False\n"


def _without_term_check(kind: str, *more: tuple[str, str, str]) -> Mutant:
    let_by = _TERM_CHECK.replace("return False", f"return isinstance(message, m.{kind})")
    return mutant(f"a {kind} of a lower term counts", ("node.py", _TERM_CHECK, let_by), *more)


_OLD_ANSWER = "self._core.role is not Role.LEADER or self._leading.term != message.term:"
_ANY_ANSWER = "self._core.role is not Role.LEADER:"

MUTANTS = (
    # ---- terms ------------------------------------------------------------------------------------------
    _without_term_check("Append"),
    _without_term_check("Ack", ("node.py", _OLD_ANSWER, _ANY_ANSWER)),
    _without_term_check("Reject", ("node.py", _OLD_ANSWER, _ANY_ANSWER)),
    _without_term_check("SnapshotAck", ("node.py", _OLD_ANSWER, _ANY_ANSWER)),
    _without_term_check("SnapshotPart"),
    _without_term_check("Vote"),
    mutant("a lower term is not answered", ("node.py", _TERM_CHECK, "                    pass\n            return False\n")),
    mutant("a higher term makes nobody follow", ("node.py", "        if message.term > core.term:", "        if message.term > core.term + 99:")),
    mutant("a prevote makes others follow in its term", ("node.py", "                case m.PreVote():\n                    return True\n", "")),
    mutant("a prevote of a lower term does not count", ("node.py", "                case m.PreVoteReply(granted=True):\n                    return True", "                case m.PreVoteReply(granted=True):\n                    return False")),
    # ---- elections --------------------------------------------------------------------------------------
    mutant("no PreVote", ("node.py", "            self._candidacy.ask_prevotes(now_s)\n", "            self._candidacy.campaign(now_s, transfer=False)\n")),
    mutant("no stickiness", ("elections.py", "return now_s - self._heard_s < self._election_ms[0] / 1000", "return False")),
    mutant("a leader is not sticky", ("candidate.py", "return self._core.role is Role.LEADER or self._elections", "return self._elections")),
    mutant("votes are counted, not collected", ("elections.py", "if self._votes is None or peer in self._votes:", "if self._votes is None:")),
    mutant("a minority of prevotes is enough", ("elections.py", "if len(self._prevotes) < self._quorum:", "if len(self._prevotes) < self._quorum - 1:")),
    mutant("prevotes of earlier rounds count", ("elections.py", "if self._prevotes is None or round_ != self.round:", "if self._prevotes is None:")),
    mutant(
        "a late prevote makes a leader campaign",
        ("candidate.py", "if not message.granted or core.role is Role.LEADER:", "if not message.granted:"),
        ("elections.py", "if self._prevotes is None or round_ != self.round:", "self._prevotes = self._prevotes or set('12')\n        if round_ != self.round:"),
    ),
    mutant("prevotes go to any log", ("candidate.py", "not self.is_sticky(now_s) and self._is_current(message)", "not self.is_sticky(now_s)")),
    mutant("a vote leaves before it is synced", ("elections.py", "if self.vote_is_synced(term, peer if isinstance(message, Vote) else self._own_id)", "if isinstance(message, Vote) or self.vote_is_synced(term, self._own_id)")),
    mutant("vote requests leave before the own vote is synced", ("elections.py", "if self.vote_is_synced(term, peer if isinstance(message, Vote) else self._own_id)", "if not isinstance(message, Vote) or self.vote_is_synced(term, peer)")),
    mutant("anybody can make a node campaign", ("candidate.py", "if core.role is Role.FOLLOWER and self._known_leader() == peer:", "if core.role is Role.FOLLOWER:")),
    mutant("a transfer does not pass stickiness", ("candidate.py", "            case TimeoutNow():\n                if core.role is Role.FOLLOWER and self._known_leader() == peer:\n                    self.campaign(now_s, transfer=True)", "            case TimeoutNow():\n                if core.role is Role.FOLLOWER and self._known_leader() == peer:\n                    self.campaign(now_s, transfer=False)")),
    mutant("the end of any process is that of the leader", ("node.py", "if self._core.role is Role.FOLLOWER and self._known_leader() == peer:\n            self._candidacy", "if self._core.role is Role.FOLLOWER:\n            self._candidacy")),
    mutant("who lost the leader's process still protects it", ("elections.py", "        self._is_gone = True\n        self.forget_leader()\n", "        self._is_gone = True\n")),
    mutant("those left ask all at once", ("elections.py", " + place * slot_s", "")),
    mutant("no check-quorum", ("node.py", "fallback_s=election_ms[1] / 1000", "fallback_s=election_ms[1]")),
    # ---- a follower ---------------------------------------------------------------------------------------
    mutant("acknowledged before it is synced", ("follower.py", "return min(self.matched_index, journal.durable_index) if journal", "return self.matched_index if journal")),
    mutant("acknowledged before the term is synced", ("follower.py", " if journal.durable_term >= self.term else 0", "")),
    mutant("an append always truncates", ("follower.py", "if number >= journal.base_index and journal.term_at(number) != term:", "if number > max(journal.base_index, self.matched_index) or journal.term_at(number) != term:")),
    mutant("a heartbeat truncates", ("follower.py", "at <= journal.last_index and at <= message.prev_index + len(message.entries):", "at <= journal.last_index and at > self.matched_index:")),
    mutant("the term of the entry before is not compared", ("follower.py", "or journal.term_at(prev_index) == message.prev_term:", "or prev_index <= journal.last_index:")),
    mutant("committed is what the leader names", ("node.py", "min(message.commit_index, self._following.matched_index)", "min(message.commit_index, self.journal.last_index)")),
    mutant("matched begins at the end of the log", ("follower.py", "self.matched_index = commit_index\n", "self.matched_index = self._journal.last_index\n")),
    mutant("a rejection names the end of the log", ("follower.py", "message.prev_index, self.matched_index\n", "message.prev_index, journal.last_index\n")),
    mutant("a conflict with what was matched is overwritten", ("follower.py", "                if number <= self.matched_index:\n", "                if number <= 1:\n"), ("follower.py", "        if prev_index <= self.matched_index:\n", "        if prev_index <= 1:\n")),
    mutant("entries of any type are taken", ("messages.py", " or payload[0] != ENTRY_FIRST_BYTE:", ":")),
    mutant("two leaders of a term are followed in turn", ("follower.py", "        elif self.leader_id != leader_id:\n", "        elif self.leader_id == '':\n")),
    # ---- a leader -----------------------------------------------------------------------------------------
    mutant("a leader of several counts what it has not synced", ("leader.py", "durable_index = min(progress.match_index, self._journal.durable_index)", "durable_index = progress.match_index")),
    mutant("a leader alone counts what it has not synced", ("node.py", "return is_free or (not self.journal.needs_sync and not self.journal.syncing)", "return True"), ("node.py", "committed = min(core.commit_index, journal.durable_index)", "committed = core.commit_index")),
    mutant("handed out before it is synced here", ("node.py", "committed = min(core.commit_index, journal.durable_index)", "committed = core.commit_index")),
    mutant("a leader is told before its first entry is committed", ("node.py", "ready = journal.term_at(self.committed.index) == term", "ready = True")),
    mutant("what waits when leadership goes is appended by the next one", ("node.py", "            self._proposals.end_all()\n", "")),
    mutant("what is under way is sent again after each answer", ("leader.py", "        if progress.next_index != durable_index + 1:\n            core.feed_cursor(peer, progress.next_index, progress.heard_s)\n", "")),
    mutant("every rejection resets the cursor", ("leader.py", "        if reject.sequence <= progress.reset_sequence:\n            return\n", "")),
    mutant("a silent member is flooded", ("leader.py", "            is_old or progress.is_full()", "            False")),
    mutant("a member that lost data is not told", ("leader.py", "reject.sequence > progress.match_sequence and reject.prev_index <= progress.match_index:", "reject.sequence < 0:")),
    mutant("an overtaken rejection accuses its sender", ("leader.py", "if reject.sequence > progress.match_sequence and reject", "if reject")),
    # ---- reads --------------------------------------------------------------------------------------------
    mutant("a read waits for nobody", ("read_index.py", "if round_ <= confirmed_round:", "if True:")),
    mutant("a read waits for one answer", ("leader.py", "return rounds[quorum - 2]", "return rounds[0]")),
    mutant("a read takes a round under way", ("node.py", "        self._leading.round += 1\n        self._tick_wanted = True\n        return self.reads.add(self.committed.index, self._leading.round,", "        self._leading.round = max(1, self._leading.round)\n        self._tick_wanted = True\n        return self.reads.add(self.committed.index, self._leading.round,")),
    # ---- journal and recovery -----------------------------------------------------------------------------
    mutant("the stored commit index is ahead", ("log/recovery.py", "max(scans[0].header.base_index,", "max(scans[-1].header.base_index,")),
    mutant("entries are written before their term", ("log/journal.py", "        if self.term_vote is not None:\n            self._terms.write(*self.term_vote)\n        segment = self.segment\n        if segment is None:\n            return\n", "        segment = self.segment\n        if segment is None:\n            if self.term_vote is not None:\n                self._terms.write(*self.term_vote)\n            return\n"), ("log/journal.py", "        segment.file.sync()\n\n\n@attrs.frozen\nclass JournalStatistics", "        segment.file.sync()\n        if self.term_vote is not None:\n            self._terms.write(*self.term_vote)\n\n\n@attrs.frozen\nclass JournalStatistics")),
    mutant("a sync vouches for what came after it began", ("log/journal.py", "self.durable_index = job.upto", "self.durable_index = self.last_index")),
    mutant("a cut leaves the durable index", ("log/journal.py", "        self.durable_index = min(self.durable_index, index - 1)\n", "")),
    mutant("the journal does not sync", ("log/journal.py", "        segment.file.append(self.data)\n        segment.file.sync()\n", "        segment.file.append(self.data)\n")),
    # ---- snapshots ----------------------------------------------------------------------------------------
    mutant("a snapshot's digest is not compared", ("snapshots.py", "is_good = self._digest.digest() == snapshot_id.digest", "is_good = True")),
    mutant("a rotten snapshot is installed at a start", ("snapshots.py", "        if not source.is_whole():\n", "        if source is None:\n")),
    mutant("an installation that was cut short is not finished", ("log/recovery.py", "        if snapshot is not None:\n            _begin_behind(", "        if snapshot == (0, 0):\n            _begin_behind(")),
    mutant("the mark goes before the store has the snapshot", ("commit_queue.py", "        if self.installation is not None or FIRST_BASE_INDEX", "        if self.installation is not None:\n            self.installed()\n        if self.installation is not None or FIRST_BASE_INDEX")),
    mutant("a snapshot replaces what is here already", ("snapshot_receiver.py", "if following.has_entry(part.index, part.snapshot_term):", "if part.index <= following.matched_index:")),
    mutant("a snapshot is compared by index alone", ("follower.py", "if index > journal.last_index or journal.term_at(index) != term:", "if index > journal.last_index:")),
    mutant("a snapshot that is not synced is acknowledged", ("snapshot_receiver.py", "is_durable = journal.durable_index >= part.index and journal.durable_term >= part.term", "is_durable = True")),
    mutant("every answer sends a part of a snapshot", ("snapshot_sender.py", "elif self._is_asked:", "elif offset == self._here:")),
    # ---- transfer -----------------------------------------------------------------------------------------
    mutant("proposals go on while leadership is handed over", ("node.py", "        self._transfer.check_open()\n", "")),
    mutant("a transfer never ends", ("leadership_transfer.py", "        if now_s >= self._ends_s:\n", "        if now_s >= self._ends_s + 1e9:\n")),
    # ---- who votes ----------------------------------------------------------------------------------------
    mutant("a change of voters counts when it is committed", ("node.py", "        if not self._take_list():\n            return\n", "        listed = self.journal.members.current\n        if (listed is not None and listed.index > self.committed.index) or not self._take_list():\n            return\n"), ("node.py", "            self._proposals.end_committed(committed)\n", "            self._proposals.end_committed(committed)\n            self._adopt_voters()\n")),
    mutant("two changes of voters at once", ("membership/changes.py", "if waits or self.listed_index > committed_index or self.joining:", "if waits and committed_index == 0:")),
    mutant("more than one voter changes at once", ("membership/changes.py", "if len(set(wanted) ^ set(self.voters)) != 1 or not all(wanted):", "if not all(wanted):")),
    mutant("a cut leaves the list of voters", ("log/journal.py", "        self.members.cut(index)\n", "")),
    mutant("a compacted list of voters is forgotten", ("log/voter_lists.py", "        if voters is not None:\n            self.store(voters)\n", "")),
    mutant("a snapshot brings no list of voters", ("snapshot_receiver.py", "        if part.voters:\n", "        if part.voters == b'none':\n")),
    mutant("a joiner campaigns", ("membership/changes.py", "return self._node_id in self.voters and not self.removed", "return not self.removed")),
    mutant("who is removed goes on campaigning", ("membership/changes.py", "return self._node_id in self.voters and not self.removed", "return self._node_id in self.voters")),
    mutant("who is no voter is counted", ("node.py", "                return self.voting.counts(peer, incarnation)\n", "                return True\n"), ("node.py", "                return self.voting.counts(peer, incarnation, votes=False)\n", "                return True\n")),
    mutant("quorums stay what they were", ("node.py", "        self.elections.set_voters(len(self.voting.voters), self._now_s)\n\n    def _take_list", "\n    def _take_list")),
    # ---- a name with another data directory -----------------------------------------------------------------
    mutant("the new directory votes with the list that admits it", ("membership/changes.py", "        left = [voter for voter in self.voters if voter != name]\n", "        left = list(self.voters)\n")),
    mutant("the next list is written before the last one is committed", ("membership/changes.py", "if waits or self.listed_index > committed_index or not self.admitted:", "if waits or not self.admitted:")),
    mutant("nobody gives the new directory its vote", ("membership/reconciler.py", "    if back:", "    if back == [me]:")),
    mutant("only who admitted a directory gives it its vote", ("node.py", "        if not self.voting.is_whole:\n            self._change", "        if not self.voting.is_whole and self.journal.term_at(self.voting.listed_index) == self.term:\n            self._change")),
    mutant("an answer counts from whatever directory", ("membership/changes.py", "return is_one and (known is None or known.incarnation == incarnation)", "return is_one")),
    mutant("a replaced directory is heard", ("membership/changes.py", "if known is None or known.incarnation == incarnation or index > committed_index:", "if known is not None:")),
    mutant("who is behind refuses a directory that it does not know", ("membership/changes.py", "or known.incarnation == incarnation or index > committed_index:", "or known.incarnation == incarnation:")),
    mutant("a list that is not committed rules a directory out", ("membership/changes.py", "listed = self._journal.members.at(committed_index)", "listed = self._journal.members.current")),
    mutant("what the lost directory had is taken for the new one's", ("leader.py", "for peer, progress in self.progress.items() if peer not in anew}", "for peer, progress in self.progress.items()}")),
    mutant("a snapshot does not say which directories count", ("log/voter_lists.py", "    return cbor.dumps([voters.index, list(voters.ids), seats])", "    return cbor.dumps([voters.index, list(voters.ids), {}])")),
    mutant("an admission is of another entry after a restart", ("log/voter_lists.py", "known = index if at is None else at", "known = at or 0")),
    # ---- members that come and go ---------------------------------------------------------------------------
    mutant("a read counts who does not vote", ("leader.py", "(progress.round for progress in self.progress.values() if progress.votes)", "(progress.round for progress in self.progress.values())")),
    mutant("followers are sent what is not synced", ("leader.py", "progress.next_index <= journal.durable_index:\n                first", "progress.next_index <= journal.last_index:\n                first"), ("leader.py", "journal.durable_index + 1 - first", "journal.last_index + 1 - first")),
    mutant("the list that ends a group of one is sent before it is synced", ("node.py", "is_free = not self.voting.alone and self.journal.durable_index >= self._grown_index", "is_free = not self.voting.alone")),
    mutant("one becomes three through two", ("membership/reconciler.py", "added = ready[:2] if len(voters) == 1 else ready[:1]", "added = ready[:1]")),
    mutant("a new member votes at once", ("leader.py", "            and self._now_s - progress.caught_up_s >= self._ready_s\n", "")),
    mutant("who is slow counts as gone", ("leader.py", "self._now_s - self.progress[peer].heard_s >= self._ready_s", "not self._is_there(self.progress[peer])")),
    mutant("a voter goes though too few of the others answer", ("node.py", "if not self._leading.hears_majority(step.voters):", "if not step.voters:")),
    mutant("who is away leaves last", ("membership/reconciler.py", "if id != me and is_away(id):", "if id == me and is_away(id):")),
    mutant("who is given a vote forgets where it listens", ("membership/reconciler.py", "attrs.evolve(admitted[id], standing=Standing.VOTES)", "Admission(admitted[id].incarnation, admitted[id].index)")),
    # ---- an older copy of a data directory -------------------------------------------------------------------
    mutant("an older copy of a directory is heard", ("membership/rollback_detection.py", "        if is_older or (seen", "        if (seen")),
    mutant("an older copy of a directory is heard when it was started often", ("membership/rollback_detection.py", "or marks.at(known.number) not in (None, known.drawn[0])", "or False")),
    mutant("late news of a directory make an older copy of it", ("membership/rollback_detection.py", "if known.at(marks.number) != newest:", "if newest:")),
)  # fmt: skip
