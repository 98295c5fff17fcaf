"""Raft mutations. Each removes one mechanism that ensures safety or liveness."""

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
            "tests/simulation/cluster/test_raft_membership.py::test_membership_converges_after_faults_end",
        )
    ),
)


def mutant(name: str, *changes: tuple[str, str, str]) -> Mutant:
    return mutant_of("tq/raft/", name, changes)


_TERM_CHECK = "                    self._outbox.append((peer, m.Stale(syncobj.term)))\n            return False\n"


def _without_term_check(kind: str, *more: tuple[str, str, str]) -> Mutant:
    bypass = _TERM_CHECK.replace("return False", f"return isinstance(message, m.{kind})")
    return mutant(f"{kind} with a stale term is accepted", ("node.py", _TERM_CHECK, bypass), *more)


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
    mutant(
        "no reply to a message with a stale term",
        ("node.py", _TERM_CHECK, "                    pass\n            return False\n"),
    ),
    mutant(
        "a higher term does not cause a step-down",
        ("node.py", "        if message.term > syncobj.term:", "        if message.term > syncobj.term + 99:"),
    ),
    mutant(
        "a prevote request raises the receiver's term",
        ("node.py", "                case m.PreVote():\n                    return True\n", ""),
    ),
    mutant(
        "a prevote from a lower term is ignored",
        (
            "node.py",
            "                case m.PreVoteReply(granted=True):\n"
            "                    # A prevote from a lower term must count. Otherwise, "
            "the node with the highest term could never win.\n"
            "                    return True",
            "                case m.PreVoteReply(granted=True):\n                    return False",
        ),
    ),
    # ---- elections --------------------------------------------------------------------------------------
    mutant(
        "PreVote is skipped",
        (
            "node.py",
            "            self._candidate.request_prevotes(now_s)\n",
            "            self._candidate.start_election(now_s, transfer=False)\n",
        ),
    ),
    mutant(
        "leader stickiness is disabled",
        ("elections.py", "return now_s - self._leader_contact_s < self._election_ms[0] / 1000", "return False"),
    ),
    mutant(
        "a leader grants prevotes",
        ("candidate.py", "return self._syncobj.role is Role.LEADER or self._elections", "return self._elections"),
    ),
    mutant(
        "duplicate votes are counted",
        ("elections.py", "if self._votes is None or peer in self._votes:", "if self._votes is None:"),
    ),
    mutant(
        "a minority of prevotes starts an election",
        ("elections.py", "if len(self._prevotes) < self._quorum:", "if len(self._prevotes) < self._quorum - 1:"),
    ),
    mutant(
        "prevotes from earlier rounds count",
        ("elections.py", "if self._prevotes is None or round_ != self.round:", "if self._prevotes is None:"),
    ),
    mutant(
        "a late prevote makes a leader campaign",
        ("candidate.py", "if not message.granted or syncobj.role is Role.LEADER:", "if not message.granted:"),
        (
            "elections.py",
            "if self._prevotes is None or round_ != self.round:",
            "self._prevotes = self._prevotes or set('12')\n        if round_ != self.round:",
        ),
    ),
    mutant(
        "prevotes are granted to outdated logs",
        (
            "candidate.py",
            "not self.has_live_leader(now_s) and self._is_up_to_date(message)",
            "not self.has_live_leader(now_s)",
        ),
    ),
    mutant(
        "a vote is sent before it is synced",
        (
            "elections.py",
            "if self.is_vote_synced(term, peer if isinstance(message, Vote) else self._own_id)",
            "if isinstance(message, Vote) or self.is_vote_synced(term, self._own_id)",
        ),
    ),
    mutant(
        "vote requests are sent before the candidate's vote is synced",
        (
            "elections.py",
            "if self.is_vote_synced(term, peer if isinstance(message, Vote) else self._own_id)",
            "if not isinstance(message, Vote) or self.is_vote_synced(term, peer)",
        ),
    ),
    mutant(
        "any node can trigger a campaign",
        (
            "candidate.py",
            "if syncobj.role is Role.FOLLOWER and self._known_leader() == peer:",
            "if syncobj.role is Role.FOLLOWER:",
        ),
    ),
    mutant(
        "leadership transfer is blocked by stickiness",
        (
            "candidate.py",
            "            case TimeoutNow():\n"
            "                if syncobj.role is Role.FOLLOWER and self._known_leader() == peer:\n"
            "                    self.start_election(now_s, transfer=True)",
            "            case TimeoutNow():\n"
            "                if syncobj.role is Role.FOLLOWER and self._known_leader() == peer:\n"
            "                    self.start_election(now_s, transfer=False)",
        ),
    ),
    mutant(
        "any peer's exit is treated as the leader's",
        (
            "node.py",
            "if self._syncobj.role is Role.FOLLOWER and self._known_leader() == peer:\n            self._candidate",
            "if self._syncobj.role is Role.FOLLOWER:\n            self._candidate",
        ),
    ),
    mutant(
        "stickiness persists after the leader exits",
        (
            "elections.py",
            "        self._has_leader_exited = True\n        self.forget_leader()\n",
            "        self._has_leader_exited = True\n",
        ),
    ),
    mutant("all followers campaign simultaneously after the leader exits", ("elections.py", " + slot * slot_s", "")),
    mutant("CheckQuorum is disabled", ("node.py", "fallback_s=election_ms[1] / 1000", "fallback_s=election_ms[1]")),
    # ---- a follower ---------------------------------------------------------------------------------------
    mutant(
        "entries are acknowledged before they are synced",
        (
            "follower.py",
            "return min(self.match_index, journal.durable_index) if journal",
            "return self.match_index if journal",
        ),
    ),
    mutant(
        "entries are acknowledged before the term is synced",
        ("follower.py", " if journal.durable_term >= self.term else 0", ""),
    ),
    mutant(
        "every append truncates the log",
        (
            "follower.py",
            "if index >= journal.base_index and journal.term_at(index) != term:",
            "if index > max(journal.base_index, self.match_index) or journal.term_at(index) != term:",
        ),
    ),
    mutant(
        "a heartbeat truncates the log",
        (
            "follower.py",
            "has_conflict = first_new_index <= message_last_index and",
            "has_conflict = first_new_index > self.match_index and",
        ),
    ),
    mutant(
        "the previous entry's term is not checked",
        ("follower.py", "or journal.term_at(prev_index) == message.prev_term:", "or prev_index <= journal.last_index:"),
    ),
    mutant(
        "a follower adopts the leader's commit index unchecked",
        (
            "node.py",
            "min(message.commit_index, self._follower.match_index)",
            "min(message.commit_index, self.journal.last_index)",
        ),
    ),
    mutant(
        "the match index starts at the end of the log",
        ("follower.py", "self.match_index = commit_index ", "self.match_index = self._journal.last_index "),
    ),
    mutant(
        "a rejection reports the end of the log",
        ("follower.py", "message.prev_index, self.match_index)", "message.prev_index, journal.last_index)"),
    ),
    mutant(
        "a conflict overwrites matched entries",
        ("follower.py", "                if index <= self.match_index:\n", "                if index <= 1:\n"),
        ("follower.py", "        if prev_index <= self.match_index:\n", "        if prev_index <= 1:\n"),
    ),
    mutant("entries of any type are accepted", ("messages.py", " and payload[0] == ENTRY_FIRST_BYTE", "")),
    mutant(
        "a follower accepts two leaders in one term",
        ("follower.py", "        elif self.leader_id != leader_id:\n", "        elif self.leader_id == '':\n"),
    ),
    # ---- a leader -----------------------------------------------------------------------------------------
    mutant(
        "a cluster leader counts its unsynced entries",
        (
            "leader.py",
            "durable_index = min(progress.match_index, self._journal.durable_index)",
            "durable_index = progress.match_index",
        ),
    ),
    mutant(
        "a single-node leader counts its unsynced entries",
        ("node.py", "return not (journal.needs_sync or journal.is_syncing) or (", "return True or ("),
        (
            "node.py",
            "commit_index = min(syncobj.commit_index, self.journal.durable_index)",
            "commit_index = syncobj.commit_index",
        ),
    ),
    mutant(
        "entries are applied before the local sync",
        (
            "node.py",
            "commit_index = min(syncobj.commit_index, self.journal.durable_index)",
            "commit_index = syncobj.commit_index",
        ),
    ),
    mutant(
        "a leader is ready before its first entry commits",
        ("node.py", "is_ready = journal.term_at(self.commit_queue.commit_index) == term", "is_ready = True"),
    ),
    mutant(
        "queued proposals survive the loss of leadership",
        ("node.py", "            self._proposals.queued.clear()\n", ""),
    ),
    mutant(
        "in-flight entries are resent after each reply",
        (
            "leader.py",
            "        if progress.next_index != durable_index + 1:\n"
            "            syncobj.feed_next_index(peer, progress.next_index, progress.last_response_s)\n",
            "",
        ),
    ),
    mutant(
        "every rejection resets the next index",
        ("leader.py", "        if reject.sequence <= progress.reset_sequence:\n            return\n", ""),
    ),
    mutant("an unresponsive follower is flooded", ("leader.py", "is_from_disk or progress.is_full()", "False")),
    mutant(
        "a follower that lost data is not notified",
        (
            "leader.py",
            "reject.sequence > progress.match_sequence and reject.prev_index <= progress.match_index:",
            "reject.sequence < 0:",
        ),
    ),
    mutant(
        "an outdated rejection is reported as data loss",
        ("leader.py", "if reject.sequence > progress.match_sequence and reject", "if reject"),
    ),
    # ---- reads --------------------------------------------------------------------------------------------
    mutant("a read waits for no confirmation", ("read_index.py", "if round_ <= confirmed_round:", "if True:")),
    mutant("a read waits for only one confirmation", ("leader.py", "return rounds[quorum - 2]", "return rounds[0]")),
    mutant(
        "a read joins a round that is already in progress",
        (
            "node.py",
            "        self._leader.read_round += 1\n"
            "        self._is_tick_requested = True\n"
            "        return self.reads.add(self.commit_queue.commit_index, self._leader.read_round,",
            "        self._leader.read_round = max(1, self._leader.read_round)\n"
            "        self._is_tick_requested = True\n"
            "        return self.reads.add(self.commit_queue.commit_index, self._leader.read_round,",
        ),
    ),
    # ---- journal and recovery -----------------------------------------------------------------------------
    mutant(
        "the stored commit index is too high",
        ("log/recovery.py", "max(base.base_index,", "max(segments[-1].header.base_index,"),
    ),
    mutant(
        "a corrupt last record is discarded",
        ("log/inspection.py", "if not could_be_torn(", "if not tail and not could_be_torn("),
    ),
    mutant(
        "an interrupted truncation counts as corruption",
        ("log/inspection.py", "if not is_being_truncated(disk, index):", "if tail:"),
    ),
    mutant(
        "entries are written before their term",
        (
            "log/journal.py",
            "        if self.term_vote is not None:\n            self._term_store.write(*self.term_vote)\n"
            "        if (first",
            "        if self.term_vote is not None and self.segment is None:\n"
            "            self._term_store.write(*self.term_vote)\n        if (first",
        ),
        (
            "log/journal.py",
            "        segment.file.sync()\n\n\n@attrs.frozen\nclass JournalStatistics",
            "        segment.file.sync()\n        if self.term_vote is not None:\n"
            "            self._term_store.write(*self.term_vote)\n\n\n@attrs.frozen\nclass JournalStatistics",
        ),
    ),
    mutant(
        "a sync covers writes made after it started",
        ("log/journal.py", "self.durable_index = job.last_index", "self.durable_index = self.last_index"),
    ),
    mutant(
        "truncation keeps the durable index",
        ("log/journal.py", "        self.durable_index = min(self.durable_index, index - 1)\n", ""),
    ),
    mutant("the journal is never synced", ("log/journal.py", "        segment.file.sync()\n", "")),
    # ---- snapshots ----------------------------------------------------------------------------------------
    mutant(
        "a snapshot's digest is not verified",
        ("snapshot_incoming.py", "is_intact = self._digest.digest() == self._expected_digest", "is_intact = True"),
    ),
    mutant(
        "a corrupt snapshot is installed on startup",
        ("snapshots.py", "    if digest.digest() != snapshot_id.digest:\n", "    if not digest.digest():\n"),
    ),
    mutant(
        "an interrupted snapshot installation is not resumed",
        ("log/recovery.py", "inspect_log(disk, applied_index, snapshot)", "inspect_log(disk, applied_index)"),
    ),
    mutant(
        "the installation marker is removed before the store has the snapshot",
        (
            "commit_queue.py",
            "        if is_next_entry_compacted or self.pending_snapshot is not None",
            "        if self.pending_snapshot is not None:\n"
            "            self.on_snapshot_installed()\n"
            "        if is_next_entry_compacted or self.pending_snapshot is not None",
        ),
    ),
    mutant(
        "a snapshot replaces entries that the node already has",
        (
            "snapshot_receiver.py",
            "if follower.has_entry(part.index, part.snapshot_term):",
            "if part.index <= follower.match_index:",
        ),
    ),
    mutant(
        "a snapshot is matched by index only",
        (
            "follower.py",
            "if index > journal.last_index or journal.term_at(index) != term:",
            "if index > journal.last_index:",
        ),
    ),
    mutant(
        "an unsynced snapshot is acknowledged",
        (
            "snapshot_receiver.py",
            "is_durable = journal.durable_index >= part.index and journal.durable_term >= part.term",
            "is_durable = True",
        ),
    ),
    mutant(
        "every reply triggers another snapshot part",
        ("snapshot_sender.py", "elif self._is_probing:", "elif offset == self._acked_bytes:"),
    ),
    # ---- transfer -----------------------------------------------------------------------------------------
    mutant(
        "proposals continue during leadership transfer", ("node.py", "        self._transfer.check_inactive()\n", "")
    ),
    mutant(
        "leadership transfer never times out",
        (
            "leadership_transfer.py",
            "        if now_s >= self._deadline_s:\n",
            "        if now_s >= self._deadline_s + 1e9:\n",
        ),
    ),
    # ---- voter changes ----------------------------------------------------------------------------------------
    mutant(
        "a voter change takes effect only on commit",
        (
            "node.py",
            "        if self.membership.is_current:\n            return\n",
            "        listed = self.journal.membership.current\n"
            "        if (listed is not None and listed.index > self.commit_queue.commit_index) or "
            "self.membership.is_current:\n"
            "            return\n",
        ),
        (
            "node.py",
            "        self.commit_queue.commit_index = commit_index\n",
            "        self.commit_queue.commit_index = commit_index\n        self._apply_membership()\n",
        ),
    ),
    mutant(
        "two voter changes overlap",
        (
            "membership/changes.py",
            "if has_queued_change or self.list_index > committed_index or self.rejoining:",
            "if has_queued_change and committed_index == 0:",
        ),
    ),
    mutant(
        "one change affects several voters",
        (
            "membership/changes.py",
            "if len(set(new_voters) ^ set(self.voters)) != 1 or not all(new_voters):",
            "if not all(new_voters):",
        ),
    ),
    mutant("truncation keeps the voter list", ("log/journal.py", "        self.membership.truncate_from(index)\n", "")),
    mutant(
        "a compacted voter list is lost",
        ("log/voter_lists.py", "        if membership is not None:\n            self.store(membership)\n", ""),
    ),
    mutant(
        "a snapshot omits the voter list",
        ("snapshot_receiver.py", "        if part.voters:\n", "        if part.voters == b'none':\n"),
    ),
    mutant(
        "a joining node campaigns",
        (
            "membership/changes.py",
            "return self._node_id in self.voters and not self.is_removed",
            "return not self.is_removed",
        ),
    ),
    mutant(
        "a removed node keeps campaigning",
        (
            "membership/changes.py",
            "return self._node_id in self.voters and not self.is_removed",
            "return self._node_id in self.voters",
        ),
    ),
    mutant(
        "non-voters count towards the quorum",
        (
            "node.py",
            "                return self.membership.is_counted(peer, incarnation)\n",
            "                return True\n",
        ),
        (
            "node.py",
            "                return self.membership.is_counted(peer, incarnation, must_be_voter=False)\n",
            "                return True\n",
        ),
    ),
    mutant(
        "the quorum size is not updated",
        (
            "node.py",
            "        self.elections.set_voters(len(self.membership.voters), self._now_s)\n\n    def _reload_membership",
            "\n    def _reload_membership",
        ),
    ),
    # ---- replaced data directories -----------------------------------------------------------------
    mutant(
        "a new data directory votes as soon as it is admitted",
        (
            "membership/changes.py",
            "        remaining_voters = [voter for voter in self.voters if voter != name]\n",
            "        remaining_voters = list(self.voters)\n",
        ),
    ),
    mutant(
        "a voter list is written before the previous one commits",
        (
            "membership/changes.py",
            "if has_queued_change or self.list_index > committed_index or not self.records:",
            "if has_queued_change or not self.records:",
        ),
    ),
    mutant(
        "a new data directory is never promoted",
        ("membership/reconciler.py", "if members.records[id].state is MemberState.VOTER:", "if False:"),
    ),
    mutant(
        "only the admitting leader promotes a data directory",
        (
            "node.py",
            "        if not membership.is_stable:\n            self._reconcile_membership",
            "        if not membership.is_stable and self.journal.term_at(self.membership.list_index) == "
            "self.term:\n"
            "            self._reconcile_membership",
        ),
    ),
    mutant(
        "replies count from any data directory",
        (
            "membership/changes.py",
            "return is_eligible and (record is None or record.incarnation == incarnation)",
            "return is_eligible",
        ),
    ),
    mutant(
        "messages from a replaced data directory are accepted",
        (
            "membership/changes.py",
            "if committed_record is None or committed_record.incarnation == incarnation or index > committed_index:",
            "if True:",
        ),
    ),
    mutant(
        "a lagging node rejects an unknown data directory",
        (
            "membership/changes.py",
            "or committed_record.incarnation == incarnation or index > committed_index:",
            "or committed_record.incarnation == incarnation:",
        ),
    ),
    mutant(
        "an uncommitted voter list excludes a data directory",
        (
            "membership/changes.py",
            "current_list = self._journal.membership.at(committed_index)",
            "current_list = self._journal.membership.current",
        ),
    ),
    mutant(
        "a new data directory inherits the lost one's progress",
        (
            "leader.py",
            "for peer, progress in self.progress.items() if peer not in replaced}",
            "for peer, progress in self.progress.items()}",
        ),
    ),
    mutant(
        "a snapshot omits the admitted data directories",
        (
            "log/voter_lists.py",
            "    return cbor.dumps([membership.index, list(membership.voters), rows])",
            "    return cbor.dumps([membership.index, list(membership.voters), {}])",
        ),
    ),
    mutant(
        "an admission index changes after a restart",
        (
            "log/voter_lists.py",
            "admitted_index = index if stored_index is None else stored_index",
            "admitted_index = stored_index or 0",
        ),
    ),
    # ---- adding and removing members ---------------------------------------------------------------------------
    mutant(
        "a read counts non-voters",
        (
            "leader.py",
            "(progress.acked_round for progress in self.progress.values() if progress.is_voter)",
            "(progress.acked_round for progress in self.progress.values())",
        ),
    ),
    mutant(
        "non-voters receive unsynced entries",
        (
            "leader.py",
            "progress.next_index <= journal.durable_index:\n                first",
            "progress.next_index <= journal.last_index:\n                first",
        ),
        ("leader.py", "journal.durable_index + 1 - first", "journal.last_index + 1 - first"),
    ),
    mutant(
        "the first expansion of a single node is sent before it is synced",
        ("node.py", " and journal.durable_index >= self._first_expansion_index", ""),
    ),
    mutant(
        "a single node grows to three voters through two",
        ("membership/reconciler.py", "count = 2 if len(members.voters) == 1 else 1", "count = 1"),
    ),
    mutant(
        "a new member votes immediately",
        ("leader.py", "            and self._now_s - progress.caught_up_s >= self._ready_s\n", ""),
    ),
    mutant(
        "a slow member is treated as unavailable",
        (
            "leader.py",
            "self._now_s - self.progress[peer].last_response_s >= self._ready_s",
            "not self._is_active(self.progress[peer])",
        ),
    ),
    mutant(
        "a voter is removed although too few others respond",
        ("node.py", "if not self._leader.has_active_quorum(change.voters):", "if not change.voters:"),
    ),
    mutant(
        "an unavailable voter is removed last",
        (
            "membership/reconciler.py",
            "if id != leader_id and is_unavailable(id):",
            "if id == leader_id and is_unavailable(id):",
        ),
    ),
    mutant(
        "promotion loses a member's address",
        (
            "membership/reconciler.py",
            "attrs.evolve(self.records[id], state=MemberState.VOTER)",
            "MemberRecord(self.records[id].incarnation, self.records[id].index)",
        ),
    ),
    # ---- rolled-back data directories -------------------------------------------------------------------
    mutant(
        "a rolled-back data directory is accepted",
        ("membership/rollback_detection.py", "        if is_older or (peer", "        if (peer"),
    ),
    mutant(
        "a rolled-back data directory is accepted after many restarts",
        ("membership/rollback_detection.py", "or tokens.at(stored.number) not in (None, stored.recent[0])", "or False"),
    ),
    mutant(
        "a delayed message makes a data directory appear rolled back",
        ("membership/rollback_detection.py", "if stored.at(tokens.number) != newest:", "if newest:"),
    ),
)
