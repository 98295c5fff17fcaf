"""Operator messages about lost, corrupt, outdated or foreign data directories, each with its remedy."""

from collections.abc import Sequence
from typing import Final

from tq.model import legacy_text

REBUILD_COMMAND: Final = "`tq cluster rebuild`"
"""The command that recovers a cluster node after it has lost its data."""

REPAIR_ADVICE: Final = (
    f"In a cluster, run {REBUILD_COMMAND} on this node while the other nodes keep running. On a single node, run "
    "`tq restore DATA_DIR --config FILE` to keep the intact data, or restore a backup"
)
"""Advice for a node whose data directory has a corrupt file."""

KEEP_DIRECTORY_ADVICE: Final = (
    "Keep its data directory until you have verified that the other nodes lost no data, because it may hold tasks "
    "that they lack"
)
"""Advice for a node that is rejected or contradicted by the other nodes. It may hold the only copy of some tasks."""


def describe_corruption(path: str, offset: int, problem: str) -> str:
    return (
        f"corrupt data in {path} at offset {offset}: {problem}. The node cannot start, because it may have lost writes "
        f"that it acknowledged. {REPAIR_ADVICE}. Never start it from an older copy of its data directory"
    )


def describe_quarantine(node_id: str) -> str:
    return (
        f"{node_id} has corrupt data, so it neither serves nor votes. Check its disk, and repair it with `tq cluster "
        f"add {node_id}`"
    )


def describe_wrong_owner(node_id: str, owner: str) -> str:
    return f'node.id is "{node_id}", but the data directory belongs to node "{owner}". Correct node.id or node.data_dir'


def describe_missing_log(path: str) -> str:
    return (
        f"the Raft log in {path}/ is missing or empty, but this node had one before. The node cannot start, because "
        "it may have lost writes that it acknowledged. Put the latest data directory back. If it is lost, run "
        f"{REBUILD_COMMAND} on a cluster node. On a single node, move the data directory aside, "
        "then restore a backup or start without data"
    )


def describe_replaced_directory(node_id: str) -> str:
    """Return the error message for a member that came back with a different data directory."""
    return (
        f"{node_id} cannot rejoin the cluster, because its data directory is not the one that it joined with. Put the "
        f"original directory back, but never an older copy of it. If it is lost or corrupt, stop {node_id} and run "
        f"{REBUILD_COMMAND} on it"
    )


def describe_empty_directory(node_id: str) -> str:
    return (
        f"{node_id} cannot rejoin the cluster, because its data directory is empty. Check that its disk is mounted, "
        "and put the original directory back, but never an older copy of it. If it is lost, run `tq cluster add "
        f"{node_id}`, or stop {node_id} and run {REBUILD_COMMAND} on it"
    )


def describe_removed_node(node_id: str) -> str:
    """Return the message that tells a node that it was removed from the cluster.

    Use this only once the removal is committed, because a node that learns of its removal stops using its data.
    """
    return (
        f"{node_id} was removed from the cluster. To add it again, restart its broker and run `tq cluster add "
        f"{node_id}`"
    )


def describe_cluster_mismatch(node_id: str, peer: str) -> str:
    return (
        f"{node_id} {legacy_text.OTHER_CLUSTER} {peer}. Check cluster.peers on both nodes, "
        "and keep both data directories"
    )


def describe_foreign_data(node_id: str) -> str:
    """Return the error message for a node whose data directory belongs to a different cluster."""
    return (
        f"{node_id} {legacy_text.OTHER_DATA}. Do not delete its data directory: "
        "it may hold the only copy of that cluster's tasks. "
        "Run `tq cluster-status` and `tq stats` against each cluster to find out which one you need, and stop the other"
    )


def describe_peer_conflict(node_id: str, peers: Sequence[str]) -> str:
    """Return the error message for a node that rejects tasks because its ``peers`` are in another cluster."""
    return (
        f"{node_id} accepts no tasks because its cluster.peers lists nodes of another cluster: "
        f"{', '.join(peers)}. Each cluster may hold the only copy of its tasks, so delete no data directory. "
        "To keep both clusters, remove those nodes from cluster.peers and restart this broker. To make them one, "
        "stop the nodes whose data you do not need, move their data directories aside, start them again, "
        "and add them with `tq cluster add`"
    )


def describe_existing_cluster(node_id: str, member: str, cluster_id: bytes) -> str:
    """Explain that an empty node will not create a cluster, because ``member`` of an existing one has contacted it."""
    return (
        f"{node_id} has an empty data directory and does not create a new cluster, because {member} of the existing "
        f"cluster {cluster_id.hex()[:8]} has contacted it. Keep the data directory of {member}: "
        f"it may hold the only copy of your tasks. {_describe_recovery(node_id)}"
    )


def describe_bootstrap_disabled(node_id: str) -> str:
    return (
        f"{node_id} has an empty data directory and does not create a new cluster, because cluster.bootstrap is false. "
        f"{_describe_recovery(node_id)}. For the first start of a new cluster, run `tq broker` with `--new-cluster`"
    )


def _describe_recovery(node_id: str) -> str:
    return (
        f"If the disk of {node_id} is not mounted, mount it and restart the broker. Otherwise, run `tq cluster add "
        f"{node_id}` if the cluster has a leader, or `tq restore` if it has permanently lost its quorum"
    )


def describe_blocked_restore(node_id: str, member: str) -> str:
    """Explain that a cluster restored from a backup cannot form while ``member`` of an existing cluster is running."""
    return (
        f"{node_id} does not form the restored cluster, because {member} of an existing cluster has contacted it. Stop "
        f"all brokers of that cluster and keep their data directories, then restart the broker of {node_id}"
    )


def describe_missing_peers(node_id: str) -> str:
    return (
        f"{node_id} is waiting to be added to a cluster, but cluster.peers lists no other node. List the nodes of that "
        "cluster, or use a new data directory to run a single node"
    )


def describe_rejected_single_voter(reason: str) -> str:
    """Describe why a node that is the only voter in its own log must stop. ``reason`` is a peer's rejection."""
    return f"this node's log lists it as the only voter, but another node of its cluster rejected it: {reason}"


def describe_outdated_copy(node_id: str) -> str:
    return (
        f"{node_id} runs on an older copy of its data directory, which lacks writes that it has acknowledged, so the "
        f"other nodes reject it. Stop {node_id} and put the latest directory back. If that is lost, start all other "
        f"nodes and run {REBUILD_COMMAND} on {node_id}"
    )
