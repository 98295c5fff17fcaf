"""The fields of the cluster status and of a node's statistics, and what they show about nodes that are catching up.

The field names are part of the wire protocol and of the JSON output. A node of another version may send more fields or
fewer, so code that reads a peer's or a broker's report must tolerate missing ones.

Catching up is judged by log indexes. A node's ``lag`` is not enough, because every follower of a busy leader lags
slightly, and reports differ in age. Nor is ``copy``, which is a periodic sample that a new leader has not taken yet.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NotRequired, TypedDict


class PeerState(TypedDict, total=False):
    """The state of a node's connection to another node. A rejected node that is not a peer has only ``refused*``."""

    reachable: bool
    reason: str | None  # Why the connection is down.
    waiting_bytes: int  # The bytes that are queued for sending.
    dropped: int  # The number of dropped messages.
    refused: str | None  # Why this node rejects the other one.
    refused_kind: str | None


PeerStates = Mapping[str, PeerState]
"""The state of a node's connection to each peer, by the peer's ID (``PeerTable.report``)."""


class ByteProgress(TypedDict):
    """How many of a job's bytes are done. ``left_ms`` is None until the speed is known."""

    bytes: int
    of_bytes: int
    left_ms: int | None


class CatchUpProgress(TypedDict):
    """The leader's estimate of how far a lagging follower has caught up."""

    bytes: int
    of_bytes: int | None  # None while the follower's snapshot is being created.
    bytes_per_s: int | None
    log_bytes_per_s: int | None
    left_ms: int | None
    is_slow: bool
    preparation: NotRequired[ByteProgress]  # How far the leader is with creating the snapshot.
    is_verifying: NotRequired[bool]  # The follower has the snapshot, and the other fields describe its verification.


class JoiningNode(TypedDict):
    """A node that is waiting to be added to the cluster."""

    id: str
    address: str
    peer: str
    version: str
    reachable: bool
    reason: str | None
    is_untried: NotRequired[bool]  # A member has not finished its first attempt to connect.


class LostWorker(TypedDict):
    """A worker that has recently stopped without a graceful shutdown."""

    name: str
    heard_ms: int  # The wall time of its last contact.
    running: int  # The number of tasks that it held.


class OutboxReport(TypedDict):
    """A relay's latest measurement of a transactional outbox that has rows."""

    database: str
    waiting: int
    oldest_ms: int  # The age of the oldest waiting row, at the time of the report.
    rejected: int
    is_foreign: bool  # Whether rows wait because the database remembers another cluster at the relay's addresses.
    age_ms: int  # The age of the report.


WarningLevel = Literal["urgent", "warning", "note"]
"""How serious a node's warning is. A note can also appear when nothing is wrong."""


class ListenerStatus(TypedDict, total=False):
    """The state of a broker process's listeners. It is empty in the simulator."""

    warnings: list[str]
    urgent_warnings: list[str]  # A subset of ``warnings``.
    is_overheard: bool  # Other machines can connect without TLS.
    certificate_ends_s: dict[str, float]
    page: str | None  # The web UI's URL.
    revision: str | None


class RaftStats(TypedDict):
    """A Raft node's state and counters, with the fields of ``NodeStatistics``."""

    role: str  # The name of a ``Role``, in upper case.
    term: int
    leader_id: str | None
    last_index: int
    durable_index: int
    commit_index: int
    base_index: int
    journal_bytes: int
    journal_segments: int
    journal_tail_bytes: int
    sync_mode: str
    syncs: int
    sync_last_ms: float
    sync_p50_ms: float
    sync_p99_ms: float
    terms_begun: int
    election_is_short: bool


class StoreStats(TypedDict):
    """The store's sizes and counters, with the fields of ``StoreStatistics``."""

    format: int
    map_bytes: int
    file_bytes: int
    used_bytes: int
    table_bytes: dict[str, int]
    dirty_bytes: int
    rows: dict[str, int]
    checkpointed_index: int
    checkpoints: int
    checkpoint_ms_last: float
    checkpoint_ms_max: float
    readers: int
    readers_ended: int


class ProposerStats(TypedDict):
    """The proposer's backlog and counters, with the fields of ``ProposerStatistics``."""

    queued_commands: int
    queued_bytes: int
    entries: int
    commands: int
    refused: int


class ApplierStats(TypedDict):
    """The applier's progress and counters, with the fields of ``ApplierStatistics``."""

    applied_index: int
    checkpointed_index: int
    entries: int
    checkpoints: int
    checkpoint_last_ms: float
    checkpoint_max_ms: float
    replays: int


class NodeStatus(TypedDict, total=False):
    """One node's row in the cluster status.

    ``id``, ``address`` and ``reachable`` always have a value. In a ``ClusterStatus``, every other field that the node
    did not report is None, which applies to most fields of an unreachable node.
    """

    id: str
    address: str
    reachable: bool

    # Reported by the node itself.
    role: str
    waits: str  # What a node without a cluster is waiting for.
    term: int
    leader: str | None
    last: int
    last_term: int
    commit: int
    applied: int
    checkpointed: int
    log_format: int
    newest_log_format: int  # The newest format that the node can read.
    store_format: int
    disagreements: dict[str, int]  # The first log entry for which each of these members had another outcome.
    corrupt_nodes: dict[str, str]  # The reason for each member that has reported corruption, including this one.
    serving: bool
    disk_free_bytes: int
    disk_free_min_bytes: int
    disk_is_low: bool
    disk_full_in_ms: int | None
    sync_p99_ms: float
    wall_ms: int
    clock_offset_ms: int
    clock: str
    log_time_ahead_ms: int
    uptime_ms: int
    version: str
    revision: str | None
    tzdata: str | None
    page: str | None
    certificate_ends_ms: int | None
    warnings: list[str]
    warning_levels: list[WarningLevel]  # One for each warning.
    public_warnings: list[str]  # The warnings that a restricted API key may see. Only nodes exchange this field.
    clients_without_key: int
    without_leader_ms: int | None
    peers: PeerStates
    snapshot: str | None
    snapshot_refused: str | None
    raft: RaftStats
    listed: list[str]  # The IDs in the node's ``cluster.peers``.
    newcomers: list[JoiningNode] | None
    lost_workers: list[LostWorker]  # Only between nodes. The leader's list becomes that of the cluster.
    outboxes: list[OutboxReport]  # Likewise.
    catch_up_targets: dict[str, int]  # The log index that each lagging follower of this leader must reach.
    copies: dict[str, CatchUpProgress]  # Only between nodes. Each value becomes that follower's ``copy``.

    # Added by the node that combines the reports.
    reason: str  # Why the node is unreachable.
    lag: int
    joining: bool
    standing: str  # A ``MembershipStatus``.
    copy: CatchUpProgress | None


class ClusterInfo(TypedDict):
    """The identity and the leader of a cluster."""

    id: str | None  # None until the cluster is formed.
    name: str
    leader: str | None
    term: int | None
    answered_by: str
    waits: NotRequired[str]


class ClusterStatus(TypedDict):
    """The response to CLUSTER_STATUS."""

    cluster: ClusterInfo
    may_lose: int  # The number of further node failures that the cluster tolerates.
    nodes: list[NodeStatus]
    # The settings that limit how many tasks are kept. A cluster that is forming omits them.
    retention: NotRequired[dict[str, int]]
    lost_workers: NotRequired[list[LostWorker]]  # Absent if there are none, and for a restricted API key.
    outboxes: NotRequired[list[OutboxReport]]  # Likewise.


class HistogramValues(TypedDict):
    """A latency histogram. Each bucket is ``[upper limit in seconds or None, cumulative count]``."""

    count: int
    sum: float
    buckets: list[list[Any]]


class NodeStats(TypedDict):
    """A node's statistics, for STATS and ``/metrics``. A key that is restricted to some queues gets only a subset."""

    node: str
    version: str
    uptime_ms: int
    tasks: dict[str, int]  # By state.
    names: dict[str, int]
    workers: int
    leases: int
    claims_parked: int
    waits: int
    subscriptions: int
    connections: int
    requests: int
    leases_expired: int
    stale_results: int
    key_value_usage: int  # In byte-seconds per task.
    submit_seconds: HistogramValues
    claim_wait_seconds: HistogramValues
    disk_free_bytes: int
    disk_is_low: bool
    clock_offset_ms: int
    clock: str
    replicas: dict[str, int]
    relay: dict[str, int]
    peers: PeerStates
    doors: ListenerStatus
    keys: dict[str, int]
    snapshots: dict[str, int | bool | None]
    proposer: ProposerStats
    applier: ApplierStats
    raft: RaftStats
    store: StoreStats


# ---- Nodes that do not have the cluster's data yet ----


def find_leader(nodes: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the report of the leader with the highest term. A partitioned former leader may still claim the role."""
    leaders = [node for node in nodes if node.get("reachable") and node.get("role") == "leader"]
    return max(leaders, key=lambda node: node.get("term") or 0, default=None)


def list_catching_up(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return the reachable nodes that need a snapshot, or have not reached the index that the leader waits for."""
    leader = find_leader(nodes) or {}
    targets = leader.get("catch_up_targets") or {}
    return [
        node["id"]
        for node in nodes
        if node.get("lag") and (node.get("applied") or 0) < max(targets.get(node["id"], 0), _get_base_index(leader))
    ]


def list_waiting_for_snapshot(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return the reachable nodes that need a snapshot, and are neither receiving nor installing one."""
    base_index = _get_base_index(find_leader(nodes) or {})
    return [
        node["id"]
        for node in nodes
        if node.get("reachable") and (node.get("last") or 0) < base_index and not _is_getting_snapshot(node)
    ]


def _is_getting_snapshot(node: NodeStatus) -> bool:
    copy = node.get("copy")
    return node.get("snapshot") == "installs" or (copy is not None and copy["of_bytes"] is not None)


def _get_base_index(node: NodeStatus) -> int:
    """Return the last index that has been compacted out of a node's log."""
    raft = node.get("raft")
    return raft.get("base_index", 0) if raft else 0
