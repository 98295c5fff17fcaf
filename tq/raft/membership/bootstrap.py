"""The identity of a data directory, and the two-phase protocol by which empty nodes form a cluster.

**Incarnations.** A node that returns with an empty disk has forgotten its votes and acknowledgements. Under its old
name, it could help to elect a leader that lacks committed entries. Each data directory therefore gets a random
*incarnation* when it is created, and a cluster identifies a member by its name and incarnation.

**Bootstrap** happens once, in two phases. A node first *promises*: once every listed node has contacted it, it computes
the *cluster id* from all names and incarnations and stores it. From then on, it accepts no other directory under those
names. The node is *formed* once every other node has sent the same id. It stores that too, and may then vote. All disks
therefore hold the promise before the first vote, and every other node detects a disk that is lost later.

**Joining.** A lost directory is replaced by one with a new incarnation under the old name (``begin_joining`` and
``finish_joining``), which a log entry admits (``changes.py``). The node cannot start until it has that entry's index.
It then starts without a membership list and becomes a voter only through the log. It sends the index to its peers, so
that a peer whose log lacks the entry still accepts it. ``rollback_detection.py`` detects an older copy of a directory.

**Waiting.** An empty node that contacts a formed cluster waits to be added to it (``broker/cluster/join.py``). It
stores that cluster's id and never forms another cluster, because a member's disk may only be unmounted.

**An empty node never founds a second cluster knowingly.** When a peer introduces itself with a cluster id, the node
stores that id (``other_clusters.py``) before it responds, and from then on promises no other id. A cluster id is a hash
of the initial members' incarnations, so only a real initial member can still promise it. Founding needs every listed
node, so one node that was contacted prevents it. A node that has promised, but is not formed, withdraws its promise
when an unlisted node of another cluster contacts it. That is safe because it has never voted. To give existing members
time to connect, a node promises nothing during its first ``BOOTSTRAP_WAIT_MS``. Members that stay unreachable cannot be
detected, so ``cluster.bootstrap`` can forbid founding altogether. ``NEW_CLUSTER_FILE`` overrides that setting for one
founding. It is in the data directory, so a lost disk loses the permission.

**A node among foreign peers rejects clients.** A node that was once started alone has a cluster of its own. If at least
as many of its configured peers belong to another cluster as to its own, it has a *conflict*
(``find_conflicting_peers``) and its broker does not serve clients. Two single nodes that list each other both wait,
because neither can determine whose data matters. One such node cannot stop a larger cluster.

**Restore.** A cluster can form around one directory that was restored from a backup (``begin_restoring`` and
``finish_restoring``). That node sends the index after which its log starts. The other nodes join as if that entry had
admitted them, so no node without the restored state can be elected. The restored node promises last, after all others
have confirmed that they join, because an older version would start an empty log instead. A restore is an operator's
decision to replace the old cluster, so neither a stored contact nor ``cluster.bootstrap`` prevents it. Only a contact
since this process started does.

Invariants:

- The identity is durable before this node sends it to any peer.
- A node that is not formed neither votes nor campaigns. The broker does not run Raft until ``is_formed`` is true.
- A node that has promised rejects any peer with a different cluster, node list or incarnation. The peer receives the
  reason and stays outside until an operator replaces it.
- A single node is formed immediately.
- The identity records that the directory has a log before the node votes or acknowledges anything. If the log later
  disappears but the identity remains, the node refuses to start, because it would have forgotten its promises.

Rejected alternatives:

- Creating the id in the first leader's entry. A node that is wiped between its vote and that entry would go undetected.
- Forming with only a majority. The incarnations of the missing nodes would be unknown, so a wiped node could vote
  again.
- A single phase. A node could form and commit with a second node, which is then wiped and forms another cluster with
  the third.
"""

import hashlib
import re
from collections.abc import Callable, Collection
from typing import Final

import attrs

from tq import limits
from tq.errors import ConfigError, DataDamaged, InternalError, StorageFailed
from tq.model import cbor, legacy_text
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
from tq.raft.membership.other_clusters import ClusterMember, OtherClusters
from tq.raft.membership.rollback_detection import RollbackDetector
from tq.raft.transport.frames import OUTDATED, REMOVED
from tq.raft.transport.peer_connection import Ident, Rejection
from tq.system import Disk, Random

FILE_NAME: Final = "identity"
TEMPORARY_NAME: Final = FILE_NAME + checksummed_file.TEMPORARY_SUFFIX
NEW_CLUSTER_FILE: Final = "new-cluster"
SET_ASIDE_PATTERN: Final = re.compile(r"lost-([0-9]+)")
"""The names of subdirectories that hold the files of an earlier incarnation."""
MAGIC: Final = b"tqID"
FORMAT: Final = 1
FORMAT_JOINED: Final = 2
FORMAT_RESTORED: Final = 3  # only until the cluster is formed; then FORMAT_JOINED
JOIN_ONLY_SIZES: Final = (4, 6, 8, 9, 10)
"""The sizes of ``cluster.peers`` with which a node can join an existing cluster, but cannot found one."""
FORMED_WITH_LOG: Final = 2
"""The value of the "formed" field once a log exists. Older releases treat it as true and preserve it, which allows a
downgrade.
"""


@attrs.frozen
class IdentityRecord:
    """The contents of the identity file.

    Attributes:
        cluster_id: None before the promise. If it is set and ``members`` is None, the node is waiting to be added.
        members: the incarnation of each node, including this one, or None before the promise.
        is_joiner: the directory was added to a cluster, replaces a lost one, or was empty when a restored cluster
            formed.
        admitted_index: the log entry that admitted the directory, or 0 if there is none yet.
        is_restored: the log starts after ``admitted_index``. If that is 0, the restore was interrupted.
        has_log: the directory has contained a Raft log.
    """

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
        """Return the checksummed contents of the identity file.

        The format number also records whether the directory was restored from a backup or joined an existing cluster.
        Only those two formats include ``admitted_index``, the log position at which the directory entered the cluster.
        """
        # One field stores both `is_formed` and `has_log`. Only a formed node has a log, so `has_log` is stored as a
        # nonzero number, which older releases read as `is_formed` being true.
        formed = FORMED_WITH_LOG if self.has_log else self.is_formed
        fields = [self.node_id, self.incarnation, self.cluster_id, self.members, formed]
        format_ = FORMAT_RESTORED if self.is_restored else FORMAT_JOINED if self.is_joiner else FORMAT
        body = cbor.dumps([format_, *fields] if format_ == FORMAT else [format_, *fields, self.admitted_index])
        return checksummed_file.add_checksum(MAGIC, body)

    @property
    def is_waiting(self) -> bool:
        """Whether the node is waiting to be added to a cluster: it has stored the cluster's id, but no members yet."""
        return self.cluster_id is not None and self.members is None

    @staticmethod
    def decode(data: bytes) -> IdentityRecord:
        """Parse the identity file. Raises ValueError if it is corrupt or has an unknown format."""
        format_, *fields = cbor.loads(checksummed_file.verify_checksum(MAGIC, data))
        if format_ not in (FORMAT, FORMAT_JOINED, FORMAT_RESTORED):
            raise ValueError(
                f"the file has format {format_}, but this version supports formats {FORMAT} to {FORMAT_RESTORED}"
            )
        # The format number also says whether the data directory joined an existing cluster or was restored from a
        # backup. Only those formats end with the log index at which it entered the cluster (`admitted`).
        node_id, incarnation, cluster_id, members, formed, *admitted = fields
        return IdentityRecord(
            node_id,
            incarnation,
            cluster_id,
            members,
            bool(formed),
            is_joiner=format_ == FORMAT_JOINED,
            admitted_index=admitted[0] if admitted else 0,
            is_restored=format_ == FORMAT_RESTORED,
            has_log=formed == FORMED_WITH_LOG,
        )


class Identity:
    """This node's stored identity. It runs the bootstrap protocol and decides which peers may connect.

    Args:
        peers: the ids of all configured nodes, with or without this one.
        has_journal: whether the directory already holds a journal.
        may_bootstrap: whether an empty directory may found a cluster without ``NEW_CLUSTER_FILE``.
        delays_bootstrap: promise nothing until ``end_bootstrap_delay`` is called. A node without peers ignores this.

    Attributes:
        check_incarnation: takes a peer's name, incarnation and admission index, and returns why the log rules it out,
            or None. This callback and the next two are set only while the log is open.
        is_member: returns whether the log lists a name as a member.
        is_peer_removed: takes a peer's name and admission index, and returns whether its removal is committed.
        has_set_aside_files: the directory contains the files of an earlier incarnation.
        on_change: called when this node's ``Ident`` changes or the cluster forms, so that the peers can be notified.
        on_conflict_change: called when the result of ``find_conflicting_peers`` may have changed.
        was_added: the node was added since it started, so its earlier connections were not validated as those of
            members.

    Raises:
        ConfigError: the directory belongs to another node, the peers contradict the promise, or the node has no peers
            and may not found a cluster.
        DataDamaged, StorageFailed: the identity file is corrupt or inaccessible.
    """

    def __init__(
        self,
        disk: Disk,
        random: Random,
        *,
        node_id: str,
        peers: list[str],
        has_journal: bool,
        may_bootstrap: bool = True,
        delays_bootstrap: bool = False,
    ) -> None:
        """Load the identity file, or create it in an empty data directory, and check it against the configuration."""
        self._disk = disk
        self._configured_ids = sorted({node_id, *peers})
        self._may_bootstrap = may_bootstrap
        # No new cluster is formed at first, so that the members of an existing one have time to connect.
        self._is_bootstrap_delayed = delays_bootstrap and len(self._configured_ids) > 1
        self._other_clusters = OtherClusters(disk)
        # A member of an existing cluster that has connected since startup, and is not in ``cluster.peers``.
        self._unlisted_member: str | None = None
        self._incarnations: dict[str, bytes] = {}  # One for each node that has introduced itself.
        self._peer_cluster_ids: dict[str, bytes] = {}  # The cluster ids that peers computed before this node did.
        # For a peer that was restored from a backup, where its log starts.
        self._restored_log_starts: dict[str, int] = {}
        self._confirmed_peers: set[str] = set()  # The nodes that have reported the same cluster id as this one.
        record = self._load_or_create(disk, random, node_id, has_journal=has_journal)
        self._check_can_start(record, node_id, has_journal=has_journal)
        self.check_incarnation: Callable[[str, bytes, int], str | None] | None = None
        self.is_member: Callable[[str], bool] | None = None
        self.is_peer_removed: Callable[[str, int], bool] | None = None
        self.on_change: Callable[[], None] | None = None
        self.on_conflict_change: Callable[[], None] | None = None
        self.has_set_aside_files = any(map(SET_ASIDE_PATTERN.fullmatch, disk.list()))
        self.was_added = False
        self._record = record
        # Detects a peer that runs on an older copy of its data directory. A single node needs none.
        self.rollback_detector = (
            RollbackDetector(disk, random) if len({*self._configured_ids, *(record.members or ())}) > 1 else None
        )
        self._incarnations[node_id] = record.incarnation
        self._confirmed_peers.add(node_id)
        self._advance_bootstrap()
        if len(self._configured_ids) == 1 and not self.is_formed:
            raise ConfigError(self.bootstrap_obstacle or damage_messages.describe_missing_peers(node_id))

    def _load_or_create(self, disk: Disk, random: Random, node_id: str, *, has_journal: bool) -> IdentityRecord:
        """Read the identity file. In an empty data directory, create it with a new incarnation."""
        try:
            self._may_bootstrap |= disk.exists(NEW_CLUSTER_FILE)
            record = load_identity(disk)
            if record is None:
                if has_journal:
                    raise DataDamaged(
                        f"the data directory has a Raft log, but its file {FILE_NAME} is missing. Restore that file "
                        f"if you have it. {damage_messages.REPAIR_ADVICE}"
                    )
                # Fail before writing the file, because `tq restore` needs an empty directory.
                if len(self._configured_ids) == 1 and not self._may_bootstrap:
                    raise ConfigError(damage_messages.describe_bootstrap_disabled(node_id))
                record = IdentityRecord(node_id, random.bytes(limits.ID_BYTES))
                _write(disk, record)
            _expire_new_cluster_file(disk, record)  # The process may have stopped right after it stored the record.
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error
        return record

    def _check_can_start(self, record: IdentityRecord, node_id: str, *, has_journal: bool) -> None:
        """Raise DataDamaged or ConfigError if this node must not start with the stored identity ``record``.

        The node must not start if its Raft log is missing, if the record contradicts the configuration, or if a rebuild
        or restore was interrupted. An unfinished rebuild leaves ``is_joiner`` without a cluster id. An unfinished
        restore leaves ``is_restored`` without the index at which the log starts (``admitted_index``).
        """
        if record.has_log and not has_journal:
            raise DataDamaged(describe_missing_log(JOURNAL_DIRECTORY))
        if record.node_id != node_id:
            raise ConfigError(describe_wrong_owner(node_id, record.node_id))
        if record.members is not None and not record.is_formed and sorted(record.members) != self._configured_ids:
            raise ConfigError(
                f"cluster.peers lists {', '.join(self._configured_ids)}, "
                f"but {', '.join(sorted(record.members))} are about to form the cluster. List those nodes, "
                "or move their data directories aside to start again"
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
                f"cluster.peers lists {len(self._configured_ids)} nodes, "
                "but a restored cluster must start with 1, 3, 5 or 7. "
                "Remove the extra nodes from cluster.peers on every node, and add them later with `tq cluster add`"
            )

    @property
    def cluster_id(self) -> bytes | None:
        return self._record.cluster_id

    @property
    def incarnation(self) -> bytes:
        return self._record.incarnation

    @property
    def is_formed(self) -> bool:
        """Whether this node belongs to a formed cluster and may run Raft."""
        return self._record.is_formed

    @property
    def is_waiting_to_join(self) -> bool:
        """Whether this node is waiting to be added to an existing cluster, even one that it has not contacted yet."""
        # With some lengths of `cluster.peers`, such as 4 or 6, a node can only join a cluster and never form one.
        return not self.is_formed and (self._record.is_waiting or len(self._configured_ids) in JOIN_ONLY_SIZES)

    @property
    def is_joiner(self) -> bool:
        """Whether this directory joined an existing cluster. It then becomes a voter only through the log."""
        return self._record.is_joiner

    @property
    def is_removed(self) -> bool:
        """Whether this node has learned that it was removed from its cluster. Raises StorageFailed."""
        return removal_marker.is_stored(self._disk, self._record.incarnation)

    def set_removed(self, *, is_removed: bool) -> None:
        """Store on disk whether this node was removed from its cluster. Raises StorageFailed."""
        removal_marker.store(self._disk, self._record.incarnation, is_removed=is_removed)

    def mark_log_created(self) -> None:
        """Record that the directory has a Raft log. Call this before the node votes or acknowledges anything."""
        if not self._record.has_log:
            self._write(attrs.evolve(self._record, has_log=True))

    @property
    def initial_members(self) -> dict[str, bytes]:
        """The incarnation of each member at the time when this node formed or joined the cluster."""
        return dict(self._record.members or {})

    @property
    def awaited_peers(self) -> list[str]:
        """The configured nodes that this node is still waiting for before a new cluster can form.

        First, every node must send its data directory id, from which this node computes the cluster id. Then every node
        must report the same cluster id. A node that was restored from a backup computes the id last, so it first waits
        for the cluster ids of all other nodes.
        """
        if self.is_formed or self.is_waiting_to_join:
            return []
        if self._record.cluster_id is not None:
            return [id for id in self._configured_ids if id not in self._confirmed_peers]
        responded_peers = self._peer_cluster_ids if self._record.is_restored else self._incarnations
        return [id for id in self._configured_ids if id not in responded_peers and id != self._record.node_id]

    @property
    def bootstrap_obstacle(self) -> str | None:
        """Why this node will not form a new cluster, or None if it only has to wait for its peers.

        There are two obstacles. A member of an existing cluster may have connected to this node, in which case forming
        would create a second cluster. Or the setting ``cluster.bootstrap`` may be false.

        A restore from a backup is meant to replace the old cluster. A restore therefore ignores that setting, and
        ignores connections that were made before this process started.
        """
        record, known_member = self._record, self._other_clusters.known_member
        if record.cluster_id is not None:
            return None
        if self._is_restoring:
            # These peers reported a cluster id that is not the new cluster's. That id can be computed only once no peer
            # is awaited.
            conflicting_ids = (
                id
                for id, peer_cluster_id in self._peer_cluster_ids.items()
                if peer_cluster_id != compute_cluster_id(self._incarnations) and not self.awaited_peers
            )
            member = self._unlisted_member or next(conflicting_ids, None)
            return None if member is None else damage_messages.describe_blocked_restore(record.node_id, member)
        if known_member is not None:
            can_compare_ids = known_member.node_id not in self._configured_ids or not self.awaited_peers
            # A configured peer may have reported the id of the very cluster that is being formed. That can be ruled out
            # only once all configured nodes have introduced themselves, because the id is computed from their
            # incarnations.
            if can_compare_ids and known_member.cluster_id != compute_cluster_id(self._incarnations):
                return damage_messages.describe_existing_cluster(
                    record.node_id, known_member.node_id, known_member.cluster_id
                )
        return None if self._may_bootstrap else damage_messages.describe_bootstrap_disabled(record.node_id)

    def end_bootstrap_delay(self) -> None:
        """Allow a new cluster to form, now that the members of any existing cluster have had time to connect.

        Raises StorageFailed.
        """
        self._is_bootstrap_delayed = False
        self._advance_bootstrap()

    def find_peers_to_check(self, members: Collection[str]) -> list[str]:
        """Return the nodes in ``cluster.peers`` that are not members of this node's cluster, and so may belong to
        another.

        This node stops serving clients only if at least half of the configured nodes belong to another cluster. If
        fewer than half are non-members, that cannot be the case, so the result is empty.

        ``members`` are the members according to the Raft log. The cluster's initial members are never returned, even if
        they have left, because an outdated ``cluster.peers`` may still name them after their machines were reused.
        """
        own = {self._record.node_id, *members, *self.initial_members}
        outside = [id for id in self._configured_ids if id not in own]
        return outside if 2 * len(outside) >= len(self._configured_ids) else []

    def find_conflicting_peers(self, members: Collection[str]) -> list[str]:
        """Return the configured nodes that belong to another cluster, or an empty list if that is not a conflict.

        It is a conflict if they are at least as many as the configured nodes of this node's own cluster, so one stray
        node cannot stop a larger cluster. ``members`` are this cluster's members according to the Raft log.
        """
        non_members = self.find_peers_to_check(members)
        foreign = [id for id in non_members if id in self._other_clusters.foreign_peers]
        own_cluster_count = len(self._configured_ids) - len(non_members)
        return foreign if len(foreign) >= own_cluster_count else []

    def on_rejected_by(self, peer: str, reason: str) -> None:
        """Handle a peer's rejection of this node: if ``reason`` shows that the peer is in another cluster, record that.

        Such a peer rejects this node before sending its own identity, so the rejection is the only evidence of its
        cluster.
        """
        if legacy_text.is_other_cluster(self._record.node_id, peer, reason):
            self._record_peer(peer, is_foreign=True)

    def build_ident(self) -> Ident:
        """Return the identity that this node presents to its peers.

        A node that is waiting to be added has stored the cluster's id, but does not present it until it is a member.
        """
        record = self._record
        tokens = None if self.rollback_detector is None else self.rollback_detector.own_tokens
        return Ident(
            cluster_id=None if record.is_waiting else record.cluster_id,
            node_id=record.node_id,
            incarnation=record.incarnation,
            to_id="",  # Each connection fills in its recipient.
            admitted_index=record.admitted_index,
            rollback_tokens=tokens,
        )

    def generate_token(self) -> None:
        """Store a new token by which peers can tell this data directory from an older copy. The caller sends it."""
        if self.rollback_detector is not None:
            self.rollback_detector.generate_token()

    def validate_peer(self, ident: Ident) -> Rejection | None:
        """Return why the peer that presented ``ident`` is rejected, or None if it is accepted.

        A member must have the right cluster id and incarnation, and must not run on an older copy of its data
        directory. While a new cluster is forming, this method also advances that process.
        """
        if ident.node_id == self._record.node_id:
            return Rejection(
                f"two nodes are configured with the same node.id, {ident.node_id}. Give each node a unique id"
            )
        self._record_cluster(ident)
        if not self._is_member_or_initial_peer(ident) or self._record.is_waiting:
            return self._validate_non_member(ident)
        if ident.incarnation is None:
            return Rejection(f"{ident.node_id} sent no incarnation, so its data directory cannot be identified")
        if self._record.cluster_id is None:
            # The peer may have restarted with another data directory, so forget what it reported earlier.
            for peer_facts in (self._incarnations, self._peer_cluster_ids, self._restored_log_starts):
                peer_facts.pop(ident.node_id, None)
            rejection = self._validate_restore(ident)
            if rejection is not None:
                return rejection
            self._incarnations[ident.node_id] = ident.incarnation
            if ident.cluster_id is not None:
                self._peer_cluster_ids[ident.node_id] = ident.cluster_id
            self._advance_bootstrap()
        if self._record.cluster_id is None:
            return None  # The cluster id is still unknown, so there is nothing to check the peer against.
        rejection = self._validate_member(ident)
        if rejection is None and ident.cluster_id is not None and not self.is_formed:
            self._confirmed_peers.add(ident.node_id)  # The peer has reported the same cluster id.
            self._advance_bootstrap()
        if rejection is None and ident.rollback_tokens is not None and self.rollback_detector is not None:
            reason = self.rollback_detector.validate_peer(
                ident.node_id, ident.incarnation, ident.rollback_tokens, is_renewal=ident.is_token_renewal
            )
            return None if reason is None else Rejection(reason, OUTDATED)
        return rejection

    # ---- internals --------------------------------------------------------------------------------

    @property
    def _is_restoring(self) -> bool:
        """Whether this node or a configured peer was restored from a backup. Valid until a cluster id is stored."""
        return self._record.is_restored or bool(self._restored_log_starts)

    def _record_cluster(self, ident: Ident) -> None:
        """Store any evidence in a peer's identity that another cluster exists.

        If this node is already in a cluster, it records whether the peer belongs to a different cluster. If this node
        is not in a cluster yet, it stores the peer's node id and cluster id on disk. That record keeps this node from
        creating a second cluster by mistake, even after a restart.
        """
        record, is_listed = self._record, ident.node_id in self._configured_ids
        if self.is_formed:
            self._record_peer(ident.node_id, is_foreign=ident.cluster_id not in (None, record.cluster_id))
            return
        # The peer shows no other cluster, or this node is joining a cluster and will not create one anyway.
        if ident.cluster_id is None or ident.cluster_id == record.cluster_id or record.is_joiner:
            return
        if not is_listed:
            # Also note the peer in memory. A restore ignores the record on disk, but this note still blocks it.
            self._unlisted_member = ident.node_id
        # A peer from cluster.peers may just have computed the new cluster's id before this node did. A peer that is not
        # listed there proves that another cluster exists, so its record replaces the record of a listed peer.
        known_member = self._other_clusters.known_member
        should_store = known_member is None or (known_member.node_id in self._configured_ids and not is_listed)
        # A node that was restored from a backup is meant to replace the existing cluster, so it stores nothing.
        if should_store and not record.is_restored:
            self._other_clusters.set_known_member(ClusterMember(ident.node_id, ident.cluster_id))
            self._cancel_forming_if_cluster_exists()

    def _record_peer(self, peer: str, *, is_foreign: bool) -> None:
        """Record on disk whether ``peer`` belongs to another cluster (``is_foreign``), and report any change.

        The broker stops serving clients if too many of the nodes in ``cluster.peers`` are foreign, so only those nodes
        are tracked. This cluster's initial members are exempt, because they may have left and their machines been
        reused.
        """
        is_candidate = self.is_formed and peer in self._configured_ids and peer not in self.initial_members
        if is_candidate and is_foreign != (peer in self._other_clusters.foreign_peers):
            self._other_clusters.set_foreign(peer, is_foreign=is_foreign)
            if self.on_conflict_change is not None:
                self.on_conflict_change()

    def _cancel_forming_if_cluster_exists(self) -> None:
        """Stop forming a new cluster if this node has learned that a cluster already exists.

        ``known_member`` is a peer that has connected and presented a cluster id. If that peer is not in the setting
        ``cluster.peers``, it is not one of the nodes that are forming the new cluster, so its cluster must be another
        one.

        This node then erases the cluster id and members that it has stored. That is safe because a node does not vote
        until its cluster is formed.
        """
        record, known_member = self._record, self._other_clusters.known_member
        # This node has stored the members of a new cluster, and is neither joining nor restoring an existing one.
        is_forming = record.members is not None and not (record.is_formed or record.is_joiner or record.is_restored)
        if is_forming and known_member is not None and known_member.node_id not in self._configured_ids:
            # The peers' confirmations were for the cluster id that is now erased.
            self._confirmed_peers = {record.node_id}
            self._store(IdentityRecord(record.node_id, record.incarnation))

    def _is_member_or_initial_peer(self, ident: Ident) -> bool:
        """Return whether the peer is a member of this node's cluster or, until that is formed, is configured to form
        it.

        A peer that joined later reports the index of the log entry that added it (``admitted_index``). It counts as a
        member even if this node has not received that entry yet.
        """
        if not self.is_formed:
            return ident.node_id in self._configured_ids
        is_same_cluster = ident.cluster_id == self._record.cluster_id
        if is_same_cluster and ident.admitted_index:
            return not self._was_removed(ident)
        # The is_member callback is not set until the Raft log is open, so use the members from the identity file.
        if self.is_member is None:
            return ident.node_id in self.initial_members
        # A peer that the log no longer lists is still accepted until its removal is committed, because an uncommitted
        # removal can be reverted.
        return self.is_member(ident.node_id) or (is_same_cluster and not self._was_removed(ident))

    def _was_removed(self, ident: Ident) -> bool:
        """Return whether the peer's removal from the cluster is committed. This is False until the log is open."""
        return self.is_peer_removed is not None and self.is_peer_removed(ident.node_id, ident.admitted_index)

    def _validate_non_member(self, ident: Ident) -> Rejection | None:
        """Return why a peer that is not a member is rejected, or None if it may connect.

        A node without a cluster and a member of a formed cluster may connect to each other, but only to exchange the
        messages that add the new node. While this node is itself waiting to be added, every peer is validated here.
        """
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
                # REMOVED makes the peer give up its data, so that code is sent only if the removal is known to be
                # committed. OUTDATED only reports that the cluster has continued without the peer.
                if self._was_removed(ident):
                    return Rejection(describe_removed_node(ident.node_id), REMOVED)
                return Rejection(
                    f"{ident.node_id} was removed from the cluster, according to the membership list on "
                    f"{record.node_id}",
                    OUTDATED,
                )
            return Rejection(damage_messages.describe_foreign_data(ident.node_id))
        # This node has no cluster yet and the peer has one, so the peer may be about to add this node.
        if record.cluster_id is None and not is_new:
            return None
        return Rejection(
            f"{ident.node_id} is not in cluster.peers on {record.node_id}. List the same nodes on every node of a new "
            "cluster"
        )

    def _validate_restore(self, ident: Ident) -> Rejection | None:
        """Check a peer with which this node is forming a cluster, in case either of them was restored from a backup.

        At most one node of a new cluster may be restored, and all other nodes must join that node's log. Return a
        rejection if the peer breaks this rule, or else None.

        A restored peer has no cluster id yet, but reports the index at which its log starts (``admitted_index``). This
        node records that index. A peer that has agreed to join a restored node reports a cluster id and that node's
        index.
        """
        record = self._record
        if ident.cluster_id is None and ident.admitted_index:
            restored = sorted([record.node_id] if record.is_restored else self._restored_log_starts)
            if restored:
                return Rejection(
                    f"{restored[0]} and {ident.node_id} were both restored from a backup, but only one node of a "
                    "cluster may be. Choose one, move the data directory of the other aside, and restart its broker"
                )
            self._restored_log_starts[ident.node_id] = ident.admitted_index
        elif ident.cluster_id is not None and record.is_restored and ident.admitted_index != record.admitted_index:
            return Rejection(
                f"{ident.node_id} cannot join the cluster restored on {record.node_id}: it belongs to another "
                "cluster, or its version of tq is too old. Stop it, move its data directory aside, and start it with "
                "this version. Keep that directory, because it may hold tasks that the backup lacks"
            )
        return None

    def _validate_member(self, ident: Ident) -> Rejection | None:
        """Return a rejection if a member has another cluster id or the wrong data directory, or else None.

        The incarnation is checked against the Raft log's membership list once the log is open, and before that against
        the identity file. ``admitted_index`` is the log position at which the peer's directory was added or restored,
        and is 0 for an initial or empty directory.
        """
        record = self._record
        assert record.members is not None
        if ident.cluster_id is not None and ident.cluster_id != record.cluster_id:
            return Rejection(damage_messages.describe_cluster_mismatch(ident.node_id, record.node_id))
        assert ident.incarnation is not None
        rejection = None
        if self.check_incarnation is not None:
            rejection = self.check_incarnation(ident.node_id, ident.incarnation, ident.admitted_index)
            # A rejected peer without a cluster id has either an empty data directory or one restored from a backup.
            if rejection is not None and ident.cluster_id is None:
                is_restored = ident.admitted_index > 0
                rejection = (
                    describe_replaced_directory(ident.node_id)
                    if is_restored
                    else describe_empty_directory(ident.node_id)
                )
        # The identity file does not list directories that a log entry admitted later, so such a peer is accepted.
        elif ident.incarnation != record.members.get(ident.node_id) and ident.admitted_index == 0:
            rejection = describe_replaced_directory(ident.node_id)
        return None if rejection is None else Rejection(f"{rejection}. {KEEP_DIRECTORY_ADVICE}", OUTDATED)

    def should_disconnect(self, ident: Ident) -> bool:
        """Return whether a connected peer would now be rejected, because it was removed or its identity is no longer
        valid.
        """
        if self._record.cluster_id is None:
            return False  # Without a cluster, there is no membership to check the peer against.
        # A peer without a cluster id has an empty data directory and may be added again under a removed node's name.
        is_removed_member = ident.cluster_id is not None and self._was_removed(ident)
        return is_removed_member or self._validate_member(ident) is not None

    def _advance_bootstrap(self) -> None:
        """Take the next steps toward forming a new cluster, as far as the peers' responses allow.

        Once every configured node has sent its data directory id, this node computes the cluster id from them and
        stores it. Once every node has reported the same cluster id, the cluster is marked as formed and Raft may start.
        """
        if self.is_waiting_to_join:
            return
        # The process may have stopped right after it recorded that another cluster exists.
        self._cancel_forming_if_cluster_exists()
        may_form = not self._is_bootstrap_delayed and self.bootstrap_obstacle is None
        if self._record.cluster_id is None and not self.awaited_peers and may_form:
            cluster_id = compute_cluster_id(self._incarnations)
            # A peer with another cluster id computed it from different data directories.
            if all(peer_cluster_id == cluster_id for peer_cluster_id in self._peer_cluster_ids.values()):
                new_record = attrs.evolve(self._record, cluster_id=cluster_id, members=dict(self._incarnations))
                # At most one peer was restored from a backup. This node joins that peer's log instead of starting an
                # empty one.
                for index in self._restored_log_starts.values():
                    new_record = attrs.evolve(new_record, is_joiner=True, admitted_index=index)
                self._store(new_record)
        if self._record.cluster_id is not None and not self.is_formed and not self.awaited_peers:
            if self._record.is_restored:
                self._store_restored_membership()
            self._store(attrs.evolve(self._record, is_formed=True))

    def wait_for_cluster(self, cluster_id: bytes) -> None:
        """Record on disk that this node is waiting to be added to the existing cluster ``cluster_id``.

        From then on, the node never forms a cluster of its own, even after a restart. A node that already has a cluster
        id is unchanged. Raises StorageFailed.
        """
        if self._record.cluster_id is None:
            self._store(attrs.evolve(self._record, cluster_id=cluster_id, is_joiner=True))

    def join_cluster(self, cluster_id: bytes, membership: MembershipList, index: int) -> None:
        """Become a member of an existing cluster, whose log entry ``index`` has added this node. Raises StorageFailed.

        ``membership`` is the cluster's last committed list of members, with the id (incarnation) of each one's data
        directory. It is stored so that this node can find its peers before it has the log.
        """
        identity = self._record
        members = {id: member.incarnation for id, member in membership.records.items()}
        # A node that already has members has formed or joined a cluster. Otherwise it may wait for a particular one.
        can_join = identity.members is None and identity.cluster_id in (None, cluster_id)
        if not can_join or members.get(identity.node_id) != identity.incarnation:
            return  # The message is stale, or the cluster added another data directory under this node's name.
        self._store_membership(membership)
        # Existing connections were accepted without the checks for members. This flag later makes the broker close
        # them, so that the peers reconnect and are checked.
        self.was_added = True
        identity = attrs.evolve(identity, cluster_id=cluster_id, members=members, is_joiner=True, admitted_index=index)
        self._store(attrs.evolve(identity, is_formed=True))

    def _store_membership(self, membership: MembershipList) -> None:
        """Write a membership list to the members file before the Raft log is open. Raises StorageFailed."""
        try:
            self._disk.make_directory(JOURNAL_DIRECTORY)
            self._disk.sync_directory()
            # An empty history is created only to write the file.
            MembershipHistory(self._disk, None, []).store(membership)
        except OSError as error:
            raise StorageFailed(
                f"cannot write the file {MEMBERS_PATH} in the data directory: {error.strerror or error}"
            ) from error

    def _store_restored_membership(self) -> None:
        """Store the first membership list of a cluster that was restored from a backup, with all configured nodes as
        voters.

        The other nodes have no other way to learn that they are voters. From then on, this node's identity is that of
        an ordinary member that joined the cluster.
        """
        record = self._record
        members = {
            id: MemberRecord(incarnation, record.admitted_index) for id, incarnation in self.initial_members.items()
        }
        self._store_membership(MembershipList(record.admitted_index, tuple(self._configured_ids), members))
        self._record = attrs.evolve(record, is_restored=False, is_joiner=True)

    def _store(self, record: IdentityRecord) -> None:
        self._write(record)
        if self.on_change is not None:
            self.on_change()

    def _write(self, record: IdentityRecord) -> None:
        """Durably replace the identity file. Raises StorageFailed.

        A node without a cluster keeps a record of any other cluster that has connected to it, to avoid forming a second
        one. That record is deleted once this node's cluster is formed.
        """
        try:
            _write(self._disk, record)
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error
        self._record = record
        if record.is_formed:
            self._other_clusters.set_known_member(None)


def read_identity(disk: Disk) -> IdentityRecord | None:
    """Return the identity record, or None if the file is missing or corrupt. Raises OSError."""
    try:
        return load_identity(disk)
    except DataDamaged:
        return None


def begin_joining(
    disk: Disk, random: Random, node_id: str, cluster_id: bytes | None = None, incarnation: bytes | None = None
) -> bytes:
    """Give the data directory a new random id (its incarnation), so that it can join a cluster as a new member.

    Return that id. Repeating the call returns the same one. A given ``incarnation`` must never have been used.

    With a ``cluster_id``, the node waits to be added to that cluster. Without one, no broker can start on the directory
    until ``finish_joining`` is called. Raises OSError.
    """
    record = read_identity(disk)
    new_record = IdentityRecord(node_id, incarnation or random.bytes(limits.ID_BYTES), cluster_id, is_joiner=True)
    # Keep a record that differs only in the random id, because an earlier identical call wrote it.
    if record is None or attrs.evolve(record, incarnation=new_record.incarnation) != new_record:
        record = new_record
        _write(disk, record)
    return record.incarnation


def finish_joining(disk: Disk, *, cluster_id: bytes, members: dict[str, bytes], admitted_index: int) -> None:
    """Record that the cluster's log has admitted this directory. Raises OSError."""
    record = read_identity(disk)
    if record is None or not record.is_joiner or members.get(record.node_id) != record.incarnation:
        raise InternalError("cannot finish joining: the cluster admitted a different data directory")
    _write(
        disk,
        attrs.evolve(record, cluster_id=cluster_id, members=members, is_formed=True, admitted_index=admitted_index),
    )


def begin_restoring(disk: Disk, random: Random, node_id: str) -> None:
    """Mark the directory as being restored, so that no broker starts on it until ``finish_restoring``.

    Raises OSError.
    """
    _write(disk, IdentityRecord(node_id, random.bytes(limits.ID_BYTES), is_restored=True))


def finish_restoring(disk: Disk, index: int) -> None:
    """Record that the store and journal are restored, and that the log starts after entry ``index``. Raises OSError."""
    record = read_identity(disk)
    if record is None or not record.is_restored:
        raise InternalError("cannot finish restoring: no restore was started in this data directory")
    _write(disk, attrs.evolve(record, admitted_index=index))


def compute_cluster_id(members: dict[str, bytes]) -> bytes:
    """Return the 16-byte cluster id: a hash of the names and incarnations of the nodes that form the cluster."""
    return hashlib.sha256(cbor.dumps(sorted(members.items()))).digest()[: limits.ID_BYTES]


def load_identity(disk: Disk) -> IdentityRecord | None:
    """Return the contents of the identity file, or None if it does not exist. Raises DataDamaged if it is corrupt."""
    data = checksummed_file.read(disk, FILE_NAME)
    if data is None:
        return None
    try:
        return IdentityRecord.decode(data)
    except (ValueError, TypeError, IndexError) as error:
        raise DataDamaged(
            f"cannot read the file {FILE_NAME} in the data directory: {error}. Restore the file from an exact copy if "
            f"you have one. {damage_messages.REPAIR_ADVICE}"
        ) from error


def _write(disk: Disk, record: IdentityRecord) -> None:
    checksummed_file.replace(disk, FILE_NAME, record.encode())
    _expire_new_cluster_file(disk, record)


def _expire_new_cluster_file(disk: Disk, record: IdentityRecord) -> None:
    """Durably delete the file if the directory has formed or joined a cluster, or holds a completed restore."""
    if (record.is_formed or record.admitted_index) and disk.exists(NEW_CLUSTER_FILE):
        disk.remove(NEW_CLUSTER_FILE)
        disk.sync_directory()
