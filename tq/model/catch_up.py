"""Determines from the nodes' status reports which nodes do not have the cluster's data yet.

A node's ``lag`` is not enough, because every follower of a busy leader lags slightly, and reports differ in age. Nor is
``copy``, which is a periodic sample that a new leader has not taken yet.
"""

from __future__ import annotations

from collections.abc import Sequence

from tq.model.status import NodeStatus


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
