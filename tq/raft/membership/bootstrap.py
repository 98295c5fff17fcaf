"""Who a data directory belongs to, and how a group comes to be out of empty ones.

Theory. A node that lost its disk and comes back empty has forgotten its votes and what it acknowledged. Under its old
name it could help to elect a leader that lacks committed entries. So a name is not enough: each data directory draws an
*incarnation* when it is made, and a group knows its members by both.

A group forms once, in two steps. *Promised*: a node has heard of every other one on the list; it computes the *cluster
id* out of all names and incarnations, stores it, and from there on takes no other node under these names. *Formed*: it
has heard the same id from every other one; it stores that too, and may vote. So when the first vote is given, all disks
hold the promise, and a disk that is lost from there on is missed by each of the others.

A data directory that is lost is replaced by one that **joins** (``begin_joining``, ``finish_joining``): another
incarnation under the old name, which the log admits (voting.py). Until it knows which entry did, it may not start. Then
it starts without a list of voters, votes for nobody but by the log's leave, and tells everybody the entry, so that a
node whose log does not have it yet hears it all the same. An older copy of a directory is told from it by its marks
(marks.py).

An empty directory that meets a formed group **waits** to be added to it (broker/joining.py). It stores which group
that is, and from there on forms no other, whoever comes: perhaps the disk of the first member is only not mounted.

**An empty node never founds a second cluster knowingly.** When a peer introduces itself with a cluster id, the node
stores that id (other_clusters.py) before it answers, and from then on promises no other id. A cluster id is a hash of
the founders' incarnations, so only a real founder can still promise it. Founding needs every listed node, so one node
that was contacted prevents it. A node that has promised, but is not formed, withdraws its promise when an unlisted node
of another cluster contacts it. That is safe because it has never voted. To give existing members time to connect, a
node promises nothing during its first ``BOOTSTRAP_WAIT_MS``. Members that stay unreachable cannot be detected, so
``cluster.bootstrap`` can forbid founding altogether.

**A node among foreign peers rejects clients.** A node that was once started alone has a cluster of its own. If at least
as many of its configured peers belong to another cluster as to its own, it has a *conflict* (``conflicting_peers``) and
its owner does not serve clients. Two single nodes that list each other both wait, because neither can tell whose data
matters. A larger cluster is not stopped by one such node.

A group may form around one directory that was **restored** from a backup (``begin_restoring``, ``finish_restoring``):
its log begins behind an entry, and it says which. The others join there, as if that entry had admitted them, so that
nobody is elected who lacks the restored state. It promises last, when all others have said that they join: a version
that does not know of this would begin an empty log. A restore is an operator's decision to replace the old cluster, so
neither a stored contact nor ``cluster.bootstrap`` prevents it. Only a contact since this process started does.

Rules
- The identity is durable before this node says anything of it to others.
- A node that is not formed gives no vote and stands in no election: its owner does not run Raft before ``is_formed``.
- A node that has promised refuses every node that is not the member it knows: of another group, with another list, or
  under another incarnation (a new disk). That one is told, and stays outside until an operator replaces it.
- A group of one is formed at once.
- A directory that has had a log says so, before the node votes or acknowledges anything. If the log is gone and the
  identity is not, as when a folder of it was removed, it does not start: it would have forgotten what it promised.

Rejected: the id minted by the first leader's entry (a node is wiped between its vote and that entry, and nobody can
tell); forming with a majority (the missing ones' incarnations are unknown, so a wiped one could vote again); one step
(one has formed and acknowledged with a second, that second is wiped, and it forms another group with the third, which
had not formed yet).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection
from typing import Final

import attrs

from tq import limits
from tq.errors import ConfigError, DataDamaged, InternalError, StorageFailed
from tq.model import cbor
from tq.raft.log import checksummed_file, damage_messages
from tq.raft.log.damage_messages import (
    KEEP_DIRECTORY_ADVICE,
    REBUILD_COMMAND,
    describe_empty_directory,
    describe_missing_log,
    describe_removed_node,
    describe_replaced_directory,
    describe_wrong_owner,
)
from tq.raft.log.segments import DIRECTORY as JOURNAL_DIRECTORY
from tq.raft.log.voter_lists import PATH as MEMBERS_PATH
from tq.raft.log.voter_lists import MemberRecord, MembershipHistory, MembershipList
from tq.raft.membership import removal_marker
from tq.raft.membership.other_clusters import Contact, OtherClusters
from tq.raft.membership.rollback_detection import RollbackDetector
from tq.raft.transport.frames import OUTDATED, REMOVED
from tq.raft.transport.peer_connection import Ident, Rejection
from tq.system import Disk, Random

FILE_NAME: Final = "identity"
TEMPORARY_NAME: Final = FILE_NAME + checksummed_file.TEMPORARY_SUFFIX
SET_ASIDE_PATTERN: Final = re.compile(r"lost-([0-9]+)")
"""Folders with what was in the data directory before it began anew."""
MAGIC: Final = b"tqID"
FORMAT: Final = 1
FORMAT_JOINED: Final = 2
FORMAT_RESTORED: Final = 3  # until the group is formed; then all of its directories join
JOIN_ONLY_SIZES: Final = (4, 6, 8, 9, 10)
"""With so many nodes in its configuration a node may be added to a cluster, but they form none."""
FORMED_WITH_LOG: Final = 2
"""In the place of "formed". Released versions take it for true and keep it as it is, so there is a way back to them."""


@attrs.frozen
class IdentityRecord:
    """What the file holds. cluster_id and members (id -> incarnation, this node's too): None before the promise.

    joins: the directory was added to a group, takes the place of a lost one, or was empty when the group formed around
    a restored one. With a cluster_id and no members it waits to be added.
    admitted_index: of the entry that says so; 0: not known yet. is_restored: the log begins behind
    that entry; 0: the restore was cut short. has_log: there was one in the directory."""

    node_id: str
    incarnation: bytes
    cluster_id: bytes | None = None
    members: dict[str, bytes] | None = None
    is_formed: bool = False
    is_joiner: bool = False
    admitted_index: int = 0
    is_restored: bool = False
    has_log: bool = False

    def encode(self) -> bytes:
        formed = FORMED_WITH_LOG if self.has_log else self.is_formed
        fields = [self.node_id, self.incarnation, self.cluster_id, self.members, formed]
        format_ = FORMAT_RESTORED if self.is_restored else FORMAT_JOINED if self.is_joiner else FORMAT
        body = cbor.dumps([format_, *fields] if format_ == FORMAT else [format_, *fields, self.admitted_index])
        return checksummed_file.add_checksum(MAGIC, body)

    @property
    def is_waiting(self) -> bool:
        """To be added to a cluster."""
        return self.cluster_id is not None and self.members is None

    @staticmethod
    def decode(data: bytes) -> IdentityRecord:
        """Raises ValueError."""
        format_, *fields = cbor.loads(checksummed_file.verify_checksum(MAGIC, data))
        if format_ not in (FORMAT, FORMAT_JOINED, FORMAT_RESTORED):
            raise ValueError(
                f"the file has format {format_}, but this version supports formats {FORMAT} to {FORMAT_RESTORED}"
            )
        node_id, incarnation, cluster_id, members, formed, *admitted = fields
        return IdentityRecord(
            node_id, incarnation, cluster_id, members, bool(formed), is_joiner=format_ == FORMAT_JOINED,
            admitted_index=admitted[0] if admitted else 0, is_restored=format_ == FORMAT_RESTORED,
            has_log=formed == FORMED_WITH_LOG,
        )  # fmt: skip


class Identity:
    """
    Args:
        peers: ids of all nodes of the group, this one among them or not.
        has_journal: whether the directory holds a journal already.
        may_bootstrap: whether an empty directory may found a cluster (``cluster.bootstrap``).
        waits_for_contact: promise nothing until ``end_contact_wait`` is called. A node without peers ignores this.

    Attributes:
        refusal: (name, incarnation, index of the entry that admitted it) -> why the log rules that out,
            or None. Set while there is a log to ask.
        belongs: whether a name is a member's, by the log. Set with ``refusal``.
        is_gone: (name, index of the entry that admitted it) -> whether it was removed, and that is committed. Set with
            ``refusal``.
        began_anew: files of an earlier life were put aside here.
        on_change: called when ``ident`` says something else, or the group is formed: all others must be told.
        on_conflict_change: called when ``conflicting_peers`` may return something else.
        was_added: since this node started. What members said to it before was not judged as theirs.

    Raises:
        ConfigError: the directory belongs to a node of another name, or the group to other members; or the node has no
            peers and may not found a cluster.
        DataDamaged, StorageFailed: of the file.
    """

    def __init__(
        self, disk: Disk, random: Random, *, node_id: str, peers: list[str], has_journal: bool,
        may_bootstrap: bool = True, waits_for_contact: bool = False,
    ) -> None:  # fmt: skip
        self._disk = disk
        self._configured_ids = sorted({node_id, *peers})
        self._may_bootstrap = may_bootstrap
        self._waits_for_contact = waits_for_contact and len(self._configured_ids) > 1
        self._other_clusters = OtherClusters(disk)
        self._unlisted_member: str | None = None  # of an existing cluster; it made contact since this process started
        self._incarnations: dict[str, bytes] = {}  # incarnations, before the promise
        self._peer_promises: dict[str, bytes] = {}  # what others have promised, before we have
        self._restored_indexes: dict[str, int] = {}  # others that were, before the promise, and where their logs begin
        self._confirmed_peers: set[str] = set()  # promised what we promised
        try:
            record = _read(disk)
            if record is None:
                if has_journal:
                    raise DataDamaged(
                        f"the data directory has a Raft log, but its file {FILE_NAME} is missing. Restore that file, "
                        f"or run {REBUILD_COMMAND}"
                    )
                if (
                    len(self._configured_ids) == 1 and not may_bootstrap
                ):  # leave the directory empty, as `tq restore` needs it
                    raise ConfigError(damage_messages.describe_bootstrap_disabled(node_id))
                record = IdentityRecord(node_id, random.bytes(limits.ID_BYTES))
                _write(disk, record)
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error
        if record.has_log and not has_journal:
            raise DataDamaged(describe_missing_log(JOURNAL_DIRECTORY))
        if record.node_id != node_id:
            raise ConfigError(describe_wrong_owner(node_id, record.node_id))
        if record.members is not None and not record.is_formed and sorted(record.members) != self._configured_ids:
            raise ConfigError(
                f"cluster.peers lists {', '.join(self._configured_ids)}, but {', '.join(sorted(record.members))} are about to form "
                "the cluster. List those nodes, or move their data directories aside to start again"
            )
        if record.is_joiner and record.cluster_id is None:
            raise ConfigError(
                "cannot start: the data directory is being rebuilt, and the cluster has not admitted it yet. Run "
                f"{REBUILD_COMMAND} again, or `tq restore` if that is the command that was interrupted"
            )
        if record.is_restored and not record.admitted_index:
            raise ConfigError("cannot start: a restore into the data directory was interrupted. Run `tq restore` again")
        if record.is_restored and len(self._configured_ids) in JOIN_ONLY_SIZES:
            raise ConfigError(
                f"cluster.peers lists {len(self._configured_ids)} nodes, but a restored cluster must start with 1, 3, 5 or 7. "
                "Remove the extra nodes from cluster.peers on every node, and add them later with `tq cluster add`"
            )
        self.check_incarnation: Callable[[str, bytes, int], str | None] | None = None
        self.is_member: Callable[[str], bool] | None = None
        self.is_peer_removed: Callable[[str, int], bool] | None = None
        self.on_change: Callable[[], None] | None = None
        self.on_conflict_change: Callable[[], None] | None = None
        self.has_set_aside_files = any(map(SET_ASIDE_PATTERN.fullmatch, disk.list()))
        self.was_added = False
        self._record = record
        self._rollback_detector = (
            RollbackDetector(disk, random) if len({*self._configured_ids, *(record.members or ())}) > 1 else None
        )
        self._incarnations[node_id] = record.incarnation
        self._confirmed_peers.add(node_id)
        self._advance_bootstrap()
        if len(self._configured_ids) == 1 and not self.is_formed:
            raise ConfigError(self.bootstrap_obstacle or damage_messages.describe_missing_peers(node_id))

    @property
    def cluster_id(self) -> bytes | None:
        return self._record.cluster_id

    @property
    def is_formed(self) -> bool:
        """This node may vote."""
        return self._record.is_formed

    @property
    def is_waiting_to_join(self) -> bool:
        """To a cluster that is there, whether it has met that one yet or not."""
        return not self.is_formed and (self._record.is_waiting or len(self._configured_ids) in JOIN_ONLY_SIZES)

    @property
    def is_joiner(self) -> bool:
        """This directory takes the place of a lost one: it votes when the log says so."""
        return self._record.is_joiner

    @property
    def is_removed(self) -> bool:
        """Whether this node has learned that it was removed from its cluster. Raises StorageFailed."""
        return removal_marker.is_stored(self._disk, self._record.incarnation)

    def set_removed(self, *, is_removed: bool) -> None:
        """Store ``is_removed`` durably. Raises StorageFailed."""
        removal_marker.store(self._disk, self._record.incarnation, is_removed=is_removed)

    def mark_log_created(self) -> None:
        """There is one from now on; before it, this node gives no vote and acknowledges nothing."""
        if not self._record.has_log:
            self._write(attrs.evolve(self._record, has_log=True))

    @property
    def initial_members(self) -> dict[str, bytes]:
        """Their incarnations as they were known when the group was formed, or this node was admitted."""
        return dict(self._record.members or {})

    @property
    def missing_founders(self) -> list[str]:
        """Nodes that must be heard of, again or for the first time, before the group is formed."""
        if self.is_formed or self.is_waiting_to_join:
            return []
        if self._record.cluster_id is not None:
            return [id for id in self._configured_ids if id not in self._confirmed_peers]
        heard = self._peer_promises if self._record.is_restored else self._incarnations
        return [id for id in self._configured_ids if id not in heard and id != self._record.node_id]

    @property
    def bootstrap_obstacle(self) -> str | None:
        """Why this node will not form a cluster with its peers, and what to do. None if waiting is enough."""
        record, contact = self._record, self._other_clusters.contact
        if record.cluster_id is not None:
            return None
        if self._is_restoring:
            listed = (
                id
                for id, told in self._peer_promises.items()
                if told != compute_cluster_id(self._incarnations) and not self.missing_founders
            )
            member = self._unlisted_member or next(listed, None)
            return None if member is None else damage_messages.describe_blocked_restore(record.node_id, member)
        if contact is not None:
            is_decided = contact.node_id not in self._configured_ids or not self.missing_founders
            if is_decided and contact.cluster_id != compute_cluster_id(self._incarnations):
                return damage_messages.describe_existing_cluster(record.node_id, contact.node_id, contact.cluster_id)
        return None if self._may_bootstrap else damage_messages.describe_bootstrap_disabled(record.node_id)

    def end_contact_wait(self) -> None:
        """Allow the promise: members of an existing cluster have had time to connect. Raises StorageFailed."""
        self._waits_for_contact = False
        self._advance_bootstrap()

    def find_peers_to_check(self, members: Collection[str]) -> list[str]:
        """Return the configured peers outside this node's cluster, if there are enough of them for a conflict.

        ``members`` are the members according to the log. Former members do not count as outside, because an outdated
        ``cluster.peers`` still lists them after their machines were reused.
        """
        own = {self._record.node_id, *members, *self.initial_members}
        outside = [id for id in self._configured_ids if id not in own]
        return outside if 2 * len(outside) >= len(self._configured_ids) else []

    def find_conflicting_peers(self, members: Collection[str]) -> list[str]:
        """Return the configured peers of another cluster, if they are at least as many as those of this cluster."""
        outside = self.find_peers_to_check(members)
        foreign = [id for id in outside if id in self._other_clusters.foreign_peers]
        return foreign if len(foreign) >= len(self._configured_ids) - len(outside) else []

    def on_rejected_by(self, peer: str, reason: str) -> None:
        """Record that ``peer`` rejected this node. A peer of another cluster does so before it introduces itself."""
        if damage_messages.is_other_cluster(self._record.node_id, peer, reason):
            self._record_peer(peer, is_foreign=True)

    def build_ident(self) -> Ident:
        record = self._record
        marks = None if self._rollback_detector is None else self._rollback_detector.own_tokens
        return Ident(
            None if record.is_waiting else record.cluster_id,
            record.node_id,
            record.incarnation,
            "",
            record.admitted_index,
            marks,
        )

    def generate_token(self) -> None:
        """Now and then: an older copy of the directory is told from it by the marks
        that it lacks. Tell it to the others."""
        if self._rollback_detector is not None:
            self._rollback_detector.generate_token()

    def validate_peer(self, ident: Ident) -> Rejection | None:
        """Why the node behind ``ident`` is refused, or None."""
        if ident.node_id == self._record.node_id:
            return Rejection(
                f"two nodes are configured with the same node.id, {ident.node_id}. Give each node a unique id"
            )
        self._record_cluster(ident)
        if not self._is_known(ident) or self._record.is_waiting:
            return self._validate_non_member(ident)
        if ident.incarnation is None:
            return Rejection(f"{ident.node_id} sent no incarnation, so its data directory cannot be identified")
        if self._record.cluster_id is None:
            for heard in (self._incarnations, self._peer_promises, self._restored_indexes):
                heard.pop(ident.node_id, None)
            refusal = self._validate_founder(ident)
            if refusal is not None:
                return refusal
            self._incarnations[ident.node_id] = ident.incarnation
            if ident.cluster_id is not None:
                self._peer_promises[ident.node_id] = ident.cluster_id
            self._advance_bootstrap()
        if self._record.cluster_id is None:
            return None
        refusal = self._validate_member(ident)
        if refusal is None and ident.cluster_id is not None and not self.is_formed:
            self._confirmed_peers.add(ident.node_id)
            self._advance_bootstrap()
        if refusal is None and ident.rollback_tokens is not None and self._rollback_detector is not None:
            reason = self._rollback_detector.validate_peer(ident.node_id, ident.incarnation, ident.rollback_tokens)
            return None if reason is None else Rejection(reason, OUTDATED)
        return refusal

    # ---- inside -----------------------------------------------------------------------------------

    @property
    def _is_restoring(self) -> bool:
        """Whether this directory, or that of a listed peer, was restored. Only meaningful before the promise."""
        return self._record.is_restored or bool(self._restored_indexes)

    def _record_cluster(self, ident: Ident) -> None:
        """Store what an introduction reveals about other clusters."""
        record, is_listed = self._record, ident.node_id in self._configured_ids
        if self.is_formed:
            self._record_peer(ident.node_id, is_foreign=ident.cluster_id not in (None, record.cluster_id))
            return
        if ident.cluster_id is None or ident.cluster_id == record.cluster_id or record.is_joiner:
            return
        if not is_listed:
            self._unlisted_member = ident.node_id
        # A listed peer may only be ahead of this node in founding. An unlisted one is proof, so it takes precedence.
        known = self._other_clusters.contact
        is_news = known is None or (known.node_id in self._configured_ids and not is_listed)
        if is_news and not record.is_restored:
            self._other_clusters.set_contact(Contact(ident.node_id, ident.cluster_id))
            self._withdraw_promise()

    def _record_peer(self, peer: str, *, is_foreign: bool) -> None:
        is_candidate = self.is_formed and peer in self._configured_ids and peer not in self.initial_members
        if is_candidate and is_foreign != (peer in self._other_clusters.foreign_peers):
            self._other_clusters.set_foreign(peer, is_foreign=is_foreign)
            if self.on_conflict_change is not None:
                self.on_conflict_change()

    def _withdraw_promise(self) -> None:
        """Take back a promise to found a cluster if an unlisted node has shown that another cluster exists."""
        record, contact = self._record, self._other_clusters.contact
        is_founding = record.members is not None and not (record.is_formed or record.is_joiner or record.is_restored)
        if is_founding and contact is not None and contact.node_id not in self._configured_ids:
            self._confirmed_peers = {record.node_id}
            self._store(IdentityRecord(record.node_id, record.incarnation))

    def _is_known(self, ident: Ident) -> bool:
        """Who has been admitted says so, and may be ahead of our log. A list that is not committed removes nobody."""
        if not self.is_formed:
            return ident.node_id in self._configured_ids
        is_ours = ident.cluster_id == self._record.cluster_id
        if is_ours and ident.admitted_index:
            return not self._was_removed(ident)
        if self.is_member is None:
            return ident.node_id in self.initial_members
        return self.is_member(ident.node_id) or (is_ours and not self._was_removed(ident))

    def _was_removed(self, ident: Ident) -> bool:
        return self.is_peer_removed is not None and self.is_peer_removed(ident.node_id, ident.admitted_index)

    def _validate_non_member(self, ident: Ident) -> Rejection | None:
        """A new node may knock at a cluster, and be called by it. What else they say is for nobody."""
        record, is_new = self._record, ident.cluster_id is None
        if record.is_waiting:
            if is_new or ident.cluster_id == record.cluster_id:
                return None
            return Rejection(
                f"{record.node_id} is waiting to join a different cluster than that of {ident.node_id}. To add "
                f"{record.node_id} to the cluster of {ident.node_id}, move the data directory of {record.node_id} "
                "aside and restart its broker"
            )
        if self.is_formed:
            if is_new:
                return None
            if ident.cluster_id == record.cluster_id:
                if self._was_removed(ident):
                    return Rejection(describe_removed_node(ident.node_id), REMOVED)
                return Rejection(
                    f"{ident.node_id} was removed from the cluster, according to the membership list on "
                    f"{record.node_id}",
                    OUTDATED,
                )
            return Rejection(damage_messages.describe_foreign_data(ident.node_id))
        if record.cluster_id is None and not is_new:
            return None
        return Rejection(
            f"{ident.node_id} is not in cluster.peers on {record.node_id}. List the same nodes on every node of a new "
            "cluster"
        )

    def _validate_founder(self, ident: Ident) -> Rejection | None:
        """Before the promise: one directory may be restored, and the others must know of it."""
        record = self._record
        if ident.cluster_id is None and ident.admitted_index:
            restored = sorted([record.node_id] if record.is_restored else self._restored_indexes)
            if restored:
                return Rejection(
                    f"{restored[0]} and {ident.node_id} were both restored from a backup, but only one node of a "
                    "cluster may be. Choose one, move the data directory of the other aside, and restart its broker"
                )
            self._restored_indexes[ident.node_id] = ident.admitted_index
        elif ident.cluster_id is not None and record.is_restored and ident.admitted_index != record.admitted_index:
            return Rejection(
                f"{ident.node_id} cannot join the cluster restored on {record.node_id}: it belongs to another "
                "cluster, or its version of tq is too old. Stop it, move its data directory aside, and start it with "
                "this version. Keep that directory, because it may hold tasks that the backup lacks"
            )
        return None

    def _validate_member(self, ident: Ident) -> Rejection | None:
        record = self._record
        assert record.members is not None
        if ident.cluster_id is not None and ident.cluster_id != record.cluster_id:
            return Rejection(damage_messages.describe_cluster_mismatch(ident.node_id, record.node_id))
        assert ident.incarnation is not None
        refusal = None
        if self.check_incarnation is not None:
            refusal = self.check_incarnation(ident.node_id, ident.incarnation, ident.admitted_index)
            if refusal is not None and ident.cluster_id is None:
                is_restored = ident.admitted_index > 0
                refusal = (
                    describe_replaced_directory(ident.node_id)
                    if is_restored
                    else describe_empty_directory(ident.node_id)
                )
        elif ident.incarnation != record.members.get(ident.node_id) and ident.admitted_index == 0:
            refusal = describe_replaced_directory(ident.node_id)
        return None if refusal is None else Rejection(f"{refusal}. {KEEP_DIRECTORY_ADVICE}", OUTDATED)

    def should_disconnect(self, ident: Ident) -> bool:
        """Whether who was let in once would be refused now."""
        if self._record.cluster_id is None:
            return False
        return (ident.cluster_id is not None and self._was_removed(ident)) or self._validate_member(ident) is not None

    def _advance_bootstrap(self) -> None:
        """Promise, or form, if there is nobody left to hear of."""
        if self.is_waiting_to_join:
            return
        self._withdraw_promise()  # the process may have stopped right after it stored the contact
        may_promise = not self._waits_for_contact and self.bootstrap_obstacle is None
        if self._record.cluster_id is None and not self.missing_founders and may_promise:
            cluster_id = compute_cluster_id(self._incarnations)
            if all(told == cluster_id for told in self._peer_promises.values()):  # else they know us by another disk
                promise = attrs.evolve(self._record, cluster_id=cluster_id, members=dict(self._incarnations))
                for index in self._restored_indexes.values():
                    promise = attrs.evolve(promise, is_joiner=True, admitted_index=index)
                self._store(promise)
        if self._record.cluster_id is not None and not self.is_formed and not self.missing_founders:
            if self._record.is_restored:
                self._store_restored_membership()
            self._store(attrs.evolve(self._record, is_formed=True))

    def wait_for_cluster(self, cluster_id: bytes) -> None:
        """A cluster that is there has this node wait to be added. Raises StorageFailed."""
        if self._record.cluster_id is None:
            self._store(attrs.evolve(self._record, cluster_id=cluster_id, is_joiner=True))

    def join_cluster(self, cluster_id: bytes, voters: MembershipList, index: int) -> None:
        """Entry ``index`` of that cluster's log adds this directory. voters: the last list that is committed there; the
        log may take its time to come, and the others must be found meanwhile. Raises StorageFailed."""
        record = self._record
        members = {id: seat.incarnation for id, seat in voters.records.items()}
        is_free = record.members is None and record.cluster_id in (None, cluster_id)
        if not is_free or members.get(record.node_id) != record.incarnation:
            return  # it is late, or meant for another directory
        self._store_membership(voters)
        self.was_added = True
        record = attrs.evolve(record, cluster_id=cluster_id, members=members, is_joiner=True, admitted_index=index)
        self._store(attrs.evolve(record, is_formed=True))

    def _store_membership(self, voters: MembershipList) -> None:
        try:
            self._disk.make_directory(JOURNAL_DIRECTORY)
            self._disk.sync_directory()
            MembershipHistory(self._disk, None, []).store(voters)
        except OSError as error:
            raise StorageFailed(
                f"cannot write the file {MEMBERS_PATH} in the data directory: {error.strerror or error}"
            ) from error

    def _store_restored_membership(self) -> None:
        """The restored log begins with a list of the voters: the others have no other way to know that they vote."""
        record = self._record
        seats = {
            id: MemberRecord(incarnation, record.admitted_index) for id, incarnation in self.initial_members.items()
        }
        self._store_membership(MembershipList(record.admitted_index, tuple(self._configured_ids), seats))
        self._record = attrs.evolve(record, is_restored=False, is_joiner=True)

    def _store(self, record: IdentityRecord) -> None:
        self._write(record)
        if self.on_change is not None:
            self.on_change()

    def _write(self, record: IdentityRecord) -> None:
        try:
            _write(self._disk, record)
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error
        self._record = record
        if record.is_formed:
            self._other_clusters.set_contact(None)


def read_identity(disk: Disk) -> IdentityRecord | None:
    """What the file says; None: there is none, or none that can be read. Raises OSError."""
    try:
        return _read(disk)
    except DataDamaged:
        return None


def begin_joining(disk: Disk, random: Random, node_id: str, cluster_id: bytes | None = None) -> bytes:
    """From now on the directory has another incarnation, which is returned. It waits to be added to that cluster; None:
    no process starts on it before ``finish_joining``. Again: it stays the same. Raises OSError."""
    record = read_identity(disk)
    new = IdentityRecord(node_id, random.bytes(limits.ID_BYTES), cluster_id, is_joiner=True)
    if record is None or attrs.evolve(record, incarnation=new.incarnation) != new:
        record = new
        _write(disk, record)
    return record.incarnation


def finish_joining(disk: Disk, *, cluster_id: bytes, members: dict[str, bytes], admitted_index: int) -> None:
    """The log of the cluster admits it. Raises OSError."""
    record = read_identity(disk)
    if record is None or not record.is_joiner or members.get(record.node_id) != record.incarnation:
        raise InternalError("cannot finish joining: the cluster admitted a different data directory")
    _write(
        disk,
        attrs.evolve(record, cluster_id=cluster_id, members=members, is_formed=True, admitted_index=admitted_index),
    )


def begin_restoring(disk: Disk, random: Random, node_id: str) -> None:
    """Store and journal are about to be made from a backup: no process starts on the directory before
    ``finish_restoring``. Raises OSError."""
    _write(disk, IdentityRecord(node_id, random.bytes(limits.ID_BYTES), is_restored=True))


def finish_restoring(disk: Disk, index: int) -> None:
    """They are there, and begin behind entry ``index``. Raises OSError."""
    record = read_identity(disk)
    if record is None or not record.is_restored:
        raise InternalError("cannot finish restoring: no restore was started in this data directory")
    _write(disk, attrs.evolve(record, admitted_index=index))


def compute_cluster_id(members: dict[str, bytes]) -> bytes:
    """16 bytes that follow from the names and incarnations alone."""
    return hashlib.sha256(cbor.dumps(sorted(members.items()))).digest()[: limits.ID_BYTES]


def _read(disk: Disk) -> IdentityRecord | None:
    data = checksummed_file.read(disk, FILE_NAME)
    if data is None:
        return None
    try:
        return IdentityRecord.decode(data)
    except (ValueError, TypeError, IndexError) as error:
        raise DataDamaged(
            f"cannot read the file {FILE_NAME} in the data directory: {error}. Restore the file from an exact copy, "
            f"or run {REBUILD_COMMAND}"
        ) from error


def _write(disk: Disk, record: IdentityRecord) -> None:
    checksummed_file.replace(disk, FILE_NAME, record.encode())
