"""Describes a cluster and its nodes from the cluster status, and decides which rules apply to them."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import attrs

from tq import limits
from tq.diagnosis import rules
from tq.diagnosis.findings import Finding, Problem, Remedy, Severity
from tq.model.enums import RejectionKind, join_names
from tq.model.status import ClusterStatus, JoiningNode, NodeStatus, PeerStates, WarningLevel, list_waiting_for_snapshot
from tq.observability.progress import format_progress
from tq.util.quantities import pluralize
from tq.util.suggested_commands import is_embedded

MEMBERSHIP_LABELS: Final = {
    "joins": "joining",
    "spare": "non-voting standby",
    "leaves": "leaving",
    "removed": "removed",
}
"""Labels for the membership status of nodes that are not ordinary voters."""
LOG_TIME_AHEAD_MAX_S: Final = 60.0
"""How far log time may be ahead before it is reported. It advances at half speed after a clock is set back."""
ID_DIGITS: Final = 8
"""The number of digits of the cluster ID to display."""
_WARNING_SEVERITIES: Final = {"urgent": Severity.URGENT, "note": Severity.NOTE}


# ---- Descriptions ----


def is_embedded_queue(status: ClusterStatus) -> bool:
    """Return whether this is the status of an embedded queue, whose owner has no elections or other nodes to manage."""
    return any(is_embedded(node.get("address")) for node in status.get("nodes", []))


def format_headline(status: ClusterStatus) -> str:
    """Summarize the cluster's health in one line that starts with Healthy, Degraded, Unavailable or Removed."""
    cluster = status["cluster"]
    if is_embedded_queue(status):
        if not cluster.get("leader"):
            return f"Unavailable. {rules.BROKER_STARTING.sentence}."
        return f"{assess_health(status)}. The embedded queue's broker is running."
    id = str(cluster.get("id") or "")
    name = f"Cluster {cluster.get('name')}" + (
        f" ({id if len(id) <= ID_DIGITS else f'{id[:ID_DIGITS]}…'})" if id else ""
    )
    # ``waits`` describes what a cluster that has not formed yet is waiting for.
    if cluster.get("waits"):
        return f"Unavailable. {name} has not formed yet: {cluster['waits']}"
    if (removed_id := get_removed_responder(status)) is not None:
        return f"Removed. {name} no longer includes {removed_id}. Stop its broker and connect to another node."
    reachable, voters = _count_voters(status)
    if reachable * 2 <= voters:
        return (
            f"Unavailable. {name} has no quorum: {cluster.get('answered_by')} can reach only {reachable} of {voters} "
            "voters. Writes are not accepted, and reads may be stale."
        )
    if not cluster.get("leader"):
        return f"Unavailable. {name} has no leader. Writes are not accepted until one is elected."
    return (
        f"{assess_health(status)}. {name} {describe_tolerance(status['may_lose'])}. "
        f"Leader: {cluster['leader']} (term {cluster['term']})."
    )


def assess_health(status: ClusterStatus) -> str:
    """Return the health of an available cluster. It is degraded by an urgent problem or a lack of redundancy."""
    has_urgent_problem = any(problem.urgency == "now" for problem in find_node_problems(status))
    return "Degraded" if has_urgent_problem or lacks_redundancy(status) else "Healthy"


def lacks_redundancy(status: ClusterStatus) -> bool:
    """Return whether a cluster of several nodes would lose its quorum if one more node failed."""
    # ``may_lose`` is the number of further node failures that the cluster tolerates.
    return len(status.get("nodes", [])) > 1 and not status["may_lose"]


def describe_tolerance(count: int) -> str:
    """Describe how many node failures the cluster tolerates, as a phrase that follows "the cluster"."""
    return f"tolerates {pluralize(count, 'node failure')}" if count else "cannot tolerate a node failure"


def describe_membership(node: NodeStatus) -> str:
    """Describe a node's role in the cluster, followed by its progress if it is still copying the leader's data.

    The status field ``standing`` holds that role, such as joining or standby. The result is empty for an up-to-date
    voter.
    """
    return ": ".join(filter(None, [MEMBERSHIP_LABELS.get(str(node.get("standing")), ""), describe_copy_progress(node)]))


def list_newcomers(status: ClusterStatus) -> list[JoiningNode]:
    """Return the running nodes that are waiting to be added, as reported by the leader."""
    return [newcomer for node in status.get("nodes", []) for newcomer in node.get("newcomers") or ()]


def find_rejection(status: ClusterStatus, name: str) -> str | None:
    """Return why any member rejects the broker called ``name``, or None."""
    connections = ((node.get("peers") or {}).get(name) or {} for node in status.get("nodes", []))
    return next((str(connection["refused"]) for connection in connections if connection.get("refused")), None)


def find_corrupt_nodes(status: ClusterStatus) -> dict[str, str]:
    """Return the reason for each member that has reported corrupt data."""
    return {id: reason for node in status.get("nodes", []) for id, reason in (node.get("corrupt_nodes") or {}).items()}


def list_warnings(node: NodeStatus) -> list[tuple[str, WarningLevel]]:
    """Return a node's warnings with their levels."""
    warnings = node.get("warnings") or []
    levels: list[WarningLevel] = node.get("warning_levels") or ["warning"] * len(warnings)
    return list(zip(warnings, levels, strict=False))


def is_down(node: NodeStatus) -> bool:
    """Return whether a node should be reported as down.

    That is the case if it is unreachable. The exception is a node that is copying the leader's data to catch up
    (``copy``), because it may only be too busy to respond.
    """
    return not node.get("reachable") and not node.get("copy")


def describe_copy_progress(node: NodeStatus) -> str:
    """Describe how much data a node has copied and the time left. Returns an empty string if it is not copying."""
    copy = node.get("copy")
    if not copy:
        return ""
    if copy["of_bytes"] is None:
        preparation = copy.get("preparation")
        return "the leader is preparing a snapshot" + (f": {format_progress(preparation)}" if preparation else "")
    progress = format_progress({"bytes": copy["bytes"], "of_bytes": copy["of_bytes"], "left_ms": copy["left_ms"]})
    return f"verifying the snapshot: {progress}" if copy.get("is_verifying") else f"has {progress}"


def get_removed_responder(status: ClusterStatus) -> str | None:
    """Return the ID of the node that sent this status if it has been removed from the cluster, and otherwise None."""
    responder = status["cluster"].get("answered_by")
    return next(
        (
            str(responder)
            for node in status.get("nodes", [])
            if node["id"] == responder and _has_status(node, "removed")
        ),
        None,
    )


def _count_voters(status: ClusterStatus) -> tuple[int, int]:
    """Return the number of reachable voters and the total number of voters.

    Non-voters are marked with ``joining`` in the status.
    """
    voters = [node for node in status.get("nodes", []) if not node.get("joining")]
    return sum(1 for node in voters if node.get("reachable")), len(voters)


def _has_status(node: NodeStatus, status: str) -> bool:
    """Return whether the node has this membership status: "votes", "joins", "spare", "leaves" or "removed"."""
    return bool(node.get("standing") == status)


def _is_voter(node: NodeStatus) -> bool:
    """Return whether a node is a voting member that is not being removed."""
    return node.get("standing") == "votes"


def _is_joining(node: NodeStatus) -> bool:
    """Return whether a node is a new member that becomes a voter once it is up to date."""
    return node.get("standing") == "joins"


def _is_non_voter(node: NodeStatus) -> bool:
    return _is_joining(node) or _has_status(node, "spare")


# ---- Findings ----


def find_node_problems(status: ClusterStatus) -> list[Problem]:
    return [finding.problem for finding in check_nodes(status)]


def check_nodes(status: ClusterStatus) -> Iterator[Finding]:
    """Yield the findings about the cluster as a whole and about each node."""
    nodes = status.get("nodes", [])
    if (removed_id := get_removed_responder(status)) is not None:  # A removed node's view of the other nodes is stale.
        yield rules.REMOVED.find(node=removed_id)
        return
    yield from _check_quorum(status)
    yield from _check_log_time(nodes)
    yield from _check_time_zones(nodes)
    yield from _check_versions(nodes)
    yield from _check_peer_lists(nodes)
    yield from _check_newcomers(status)
    cluster = _ClusterView.from_status(status)
    for node in nodes:
        yield from _check_node(node, cluster)


@attrs.frozen
class _ClusterView:
    """The facts about the whole cluster on which the advice for one node depends.

    Attributes:
        connections: The responding node's connection to each peer.
        is_reachable: Whether each node is reachable, by ID.
        standbys: The nodes that could replace a voter, with up-to-date ones first.
        can_remove_voter: Whether a voter can be removed without a replacement.
        newcomers: The reachable nodes that are waiting to be added.
        is_single_node: Whether there is only one node, so that elections are never contested.
        has_quorum: Whether there is a quorum, without which no node can be added or removed.
    """

    nodes: Sequence[NodeStatus]
    connections: PeerStates
    is_reachable: Mapping[str, bool]
    unreachable_voters: Sequence[str]
    standbys: Sequence[str]
    can_remove_voter: bool
    newcomers: list[str]
    is_single_node: bool
    has_quorum: bool
    corrupt_nodes: Mapping[str, str]

    @classmethod
    def from_status(cls, status: ClusterStatus) -> _ClusterView:
        nodes = status.get("nodes", [])
        reachable_nodes = [node for node in nodes if node.get("reachable")]
        # Nodes that are still copying the leader's data sort last, because an up-to-date one is a better replacement.
        reachable_non_voters = sorted(
            (node for node in reachable_nodes if _is_non_voter(node)), key=lambda node: bool(node.get("copy"))
        )
        reachable_voter_count, voter_count = _count_voters(status)
        responder = status["cluster"].get("answered_by")
        return cls(
            nodes=nodes,
            connections=next((node.get("peers") or {} for node in nodes if node["id"] == responder), {}),
            is_reachable={node["id"]: node in reachable_nodes for node in nodes},
            unreachable_voters=[node["id"] for node in nodes if _is_voter(node) and node not in reachable_nodes],
            standbys=[node["id"] for node in reachable_non_voters],
            can_remove_voter=sum(1 for node in nodes if _is_voter(node)) > limits.RAFT_VOTERS_SAFE_MIN,
            newcomers=_list_addable(status),
            is_single_node=len(nodes) == 1,
            has_quorum=reachable_voter_count * 2 > voter_count,
            corrupt_nodes=find_corrupt_nodes(status),
        )

    def list_connected_to(self, name: str) -> list[str]:
        """Return the nodes that have a working connection to ``name``."""
        return [node["id"] for node in self.nodes if ((node.get("peers") or {}).get(name) or {}).get("reachable")]

    def get_rejection_kind(self, node: NodeStatus) -> str | None:
        """Return why connections from ``node`` are being rejected, as a ``RejectionKind``, or None if they are not.

        This is the view of the node that produced the cluster status.
        """
        kind = (self.connections.get(node["id"]) or {}).get("refused_kind")
        return None if kind is None else str(kind)


def _check_quorum(status: ClusterStatus) -> Iterator[Finding]:
    """Yield the findings about the cluster's availability and its number of voters."""
    cluster, nodes = status["cluster"], status.get("nodes", [])
    reachable, voters = _count_voters(status)
    if cluster.get("waits"):  # It describes what a cluster that has not formed yet is waiting for.
        yield rules.NOT_FORMED.find(reason=cluster["waits"])
    elif reachable * 2 <= voters:
        yield rules.NO_QUORUM.find(reachable=reachable, voters=voters)
    elif not cluster.get("leader"):
        yield (rules.BROKER_STARTING if is_embedded_queue(status) else rules.NO_LEADER).find()
    if voters % 2 == 0 and nodes and all(_is_voter(node) for node in nodes):
        yield rules.EVEN_VOTERS.find(voters=voters, fewer=voters - 1, newcomers=_list_addable(status) or ["NODE"])


def _check_log_time(nodes: Sequence[NodeStatus]) -> Iterator[Finding]:
    # Log time is the cluster's clock for delays. It never runs backwards, so it runs at half speed while it is ahead.
    # Real time therefore needs twice the lead to catch up.
    ahead_s = max((node.get("log_time_ahead_ms") or 0 for node in nodes), default=0) / 1000
    if ahead_s > LOG_TIME_AHEAD_MAX_S:
        yield rules.LOG_TIME_AHEAD.find(ahead=ahead_s, left=2 * ahead_s)


def _check_time_zones(nodes: Sequence[NodeStatus]) -> Iterator[Finding]:
    ids_by_tzdata: dict[str, list[str]] = {}
    for node in nodes:
        if tzdata := node.get("tzdata"):
            ids_by_tzdata.setdefault(tzdata, []).append(node["id"])
    if len(ids_by_tzdata) > 1:
        listing = [f"{version} on {', '.join(ids)}" for version, ids in sorted(ids_by_tzdata.items())]
        yield rules.TIME_ZONES.find(listing=listing)


def _check_versions(nodes: Sequence[NodeStatus]) -> Iterator[Finding]:
    versions = {str(node["version"]) for node in nodes if node.get("version")}
    # Nodes with the same version number may still run different revisions of the code.
    if len(versions) == 1:
        versions = {f"{node['version']} ({node['revision']})" for node in nodes if node.get("revision")}
    if len(versions) > 1:
        ordered = sorted(versions, key=lambda name: ([*map(int, re.findall(r"\d+", name.partition(" ")[0]))], name))
        yield rules.VERSIONS.find(versions=ordered)


def _check_peer_lists(nodes: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Compare each node's ``cluster.peers`` setting, which it reports as ``listed``, with the actual members.

    The setting may also list the running nodes that are waiting to be added.
    """
    ids = {node["id"] for node in nodes if not _has_status(node, "removed")}
    allowed = ids | {newcomer["id"] for node in nodes for newcomer in node.get("newcomers") or ()}
    configured = {node["id"]: set(node["listed"]) for node in nodes if node.get("listed")}
    missing = {name: ids - peers for name, peers in configured.items() if ids - peers}
    surplus = {name: peers - allowed for name, peers in configured.items() if peers - allowed}
    for rule, wrong in ((rules.PEERS_MISSING, missing), (rules.PEERS_SURPLUS, surplus)):
        if wrong:
            peers = sorted(set[str]().union(*wrong.values()))
            yield rule.find("cluster.peers", nodes=list(wrong), peers=peers, members=sorted(ids))


def _check_newcomers(status: ClusterStatus) -> Iterator[Finding]:
    """Yield the running nodes that have not been added yet. One command adds all reachable ones."""
    if ids := _list_addable(status):
        yield rules.NEWCOMERS.find(ids[0], newcomers=ids, is_one=len(ids) == 1)
    for node in list_newcomers(status):
        if not node["reachable"]:
            yield rules.NEWCOMER_UNREACHABLE.find(node["id"], address=node["peer"], reason=node["reason"])


def _list_addable(status: ClusterStatus) -> list[str]:
    return [node["id"] for node in list_newcomers(status) if node["reachable"]]


def _check_node(node: NodeStatus, cluster: _ClusterView) -> Iterator[Finding]:
    """Yield one node's findings. If the node is down, only that and a corrupt store are reported."""
    if corruption := _check_corruption(node, cluster) or _check_replica(node, cluster):
        yield corruption
    if is_down(node):
        yield rules.NODE_DOWN.find(
            node["id"],
            severity=Severity.FAULT if _is_non_voter(node) else None,
            remedy=rules.SEE_CORRUPTION if corruption else _choose_remedy(node, cluster),
            reason=node.get("reason"),
            connected=cluster.list_connected_to(node["id"]),
            standbys=cluster.standbys,
            newcomers=cluster.newcomers or ["NODE"],
        )
        return
    yield from _check_catch_up(node, cluster)
    yield from _check_disk_and_clock(node, cluster)
    for warning, level in list_warnings(node):
        yield rules.NODE_WARNING.find(node["id"], severity=_WARNING_SEVERITIES.get(level), text=warning)
    yield from _check_connections(node, cluster)


def _choose_remedy(node: NodeStatus, cluster: _ClusterView) -> Remedy | None:
    """Return the remedy for an unreachable node, or None if it can only be started again.

    The cases go from the most specific diagnosis to the most general. Removing a node, replacing it and restoring the
    cluster all discard the node's data, so they are suggested only in case the node or its disk is permanently lost.
    """
    rejection_kind = cluster.get_rejection_kind(node)
    if cluster.list_connected_to(node["id"]):  # Other nodes can still reach it, so it is running.
        return rules.CHECK_LOAD
    if rejection_kind == RejectionKind.DUPLICATE:
        return rules.STOP_DUPLICATE
    if _is_voter(node) and not cluster.has_quorum:
        return rules.START_OR_RESTORE
    if rejection_kind == RejectionKind.EMPTY:  # The node is running with an empty data directory.
        return rules.MOUNT_DISK
    if _is_voter(node) and cluster.standbys:
        return rules.START_OR_PROMOTE
    if _is_non_voter(node) or (_is_voter(node) and cluster.can_remove_voter):
        return rules.START_OR_REMOVE
    return rules.START_OR_REPLACE if _is_voter(node) and not cluster.is_single_node else None


def _check_corruption(node: NodeStatus, cluster: _ClusterView) -> Finding | None:
    if (reason := cluster.corrupt_nodes.get(node["id"])) is None:
        return None
    remedy = None if cluster.has_quorum else rules.REGAIN_QUORUM
    # A corrupt store cannot provide a snapshot, so a node that waits for one stays without data.
    if cluster.is_reachable.keys() <= {*cluster.corrupt_nodes, *list_waiting_for_snapshot(cluster.nodes)}:
        remedy = rules.RESTORE_DATA
    return rules.CORRUPT.find(node["id"], remedy=remedy, is_serving=node.get("reachable"), reason=reason)


def _check_replica(node: NodeStatus, cluster: _ClusterView) -> Finding | None:
    """Return a finding if other nodes report that this node applied a log entry differently."""
    indexes = {
        other["id"]: index for other in cluster.nodes if (index := (other.get("disagreements") or {}).get(node["id"]))
    }
    if not indexes:
        return None
    voters = {other["id"] for other in cluster.nodes if not other.get("joining")}
    is_outvoted = not node.get("reachable") and 2 * len(voters & indexes.keys()) > len(voters)
    rule = rules.OUTVOTED_REPLICA if is_outvoted else rules.REPLICAS_DISAGREE
    return rule.find(node["id"], index=min(indexes.values()), others=list(indexes))


def _check_catch_up(node: NodeStatus, cluster: _ClusterView) -> Iterator[Finding]:
    catch_up = node.get("copy")  # The node's progress in copying the leader's data, or None if it is up to date.
    if catch_up and catch_up.get("is_slow") and node.get("snapshot") != "installs":
        yield rules.SLOW_COPY.find(
            node["id"],
            remedy=rules.SPEED_UP_OR_REMOVE if _is_non_voter(node) else None,
            copy_mib=(catch_up["bytes_per_s"] or 0) / limits.MIB,
            log_mib=(catch_up["log_bytes_per_s"] or 0) / limits.MIB,
        )
    # If the status has no membership status (`standing`), only the flag `joining` marks a non-voter.
    elif _is_joining(node) or (node.get("joining") and node.get("standing") is None):
        yield rules.JOINING.find(node["id"], condition=_describe_vote_condition(node, cluster))


def describe_vote_condition(status: ClusterStatus, node: NodeStatus) -> str:
    """Return what a joining node is waiting for before it becomes a voter, as a clause that follows "when"."""
    return _describe_vote_condition(node, _ClusterView.from_status(status))


def _describe_vote_condition(node: NodeStatus, cluster: _ClusterView) -> str:
    if cluster.unreachable_voters:
        return f"{join_names(cluster.unreachable_voters)} can be reached again or has been removed"
    # ``copy`` is set while a node is still copying the leader's data.
    if node.get("copy"):
        return f"it is up to date ({describe_copy_progress(node)})"
    # Voters are added in pairs to keep their number odd, so the node may be waiting for another joining node.
    partners = [other for other in cluster.nodes if _is_joining(other) and other["id"] != node["id"]]
    late = [other["id"] for other in partners if other.get("copy") or not other.get("reachable")]
    if late and len(late) == len(partners):
        verb = "is" if len(late) == 1 else "are"
        return f"{join_names(late)} {verb} reachable and up to date too, because voters are added in pairs"
    return f"it has stayed up to date for {limits.FOLLOWER_READY_MS // 1000} seconds"


def _check_disk_and_clock(node: NodeStatus, cluster: _ClusterView) -> Iterator[Finding]:
    id = node["id"]
    if node.get("disk_is_low"):
        rule = rules.EMBEDDED_DISK_LOW if is_embedded(node.get("address")) else rules.DISK_LOW
        yield rule.find(id, has_peers=not cluster.is_single_node)
    if reason := node.get("snapshot_refused"):
        yield rules.NO_ROOM_FOR_SNAPSHOT.find(id, reason=reason)
    if node.get("clock") in ("far", "warn"):
        yield (rules.CLOCK_FAR if node["clock"] == "far" else rules.CLOCK_DIFFERS).find(id)
    if (raft := node.get("raft")) and raft.get("election_is_short") and not cluster.is_single_node:
        median_ms, p99_ms = raft.get("sync_p50_ms", 0), raft.get("sync_p99_ms", 0)
        # The default profile's timeout is ten times such a sync, so this node must have a shorter one.
        has_fast_profile = 0 < 10 * p99_ms <= limits.RAFT_ELECTION_MS_DEFAULT[0]
        yield rules.SLOW_SYNCS.find(id, median_ms=median_ms, p99_ms=p99_ms, has_fast_profile=has_fast_profile)


def _check_connections(node: NodeStatus, cluster: _ClusterView) -> Iterator[Finding]:
    for peer, connection in sorted((node.get("peers") or {}).items()):
        # A peer that is down is reported once as its own problem, not by every node.
        if cluster.is_reachable.get(peer) is False:
            continue
        if connection.get("refused"):
            yield rules.PEER_REJECTED.find(node["id"], peer=peer, reason=connection["refused"])
        elif connection.get("reachable") is False and peer in cluster.is_reachable:
            yield rules.PARTITIONED.find(node["id"], peer=peer, reason=connection.get("reason"))
