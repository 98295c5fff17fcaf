"""What operators are told when data of a node are lost, damaged or too old: one text for each case, and what to do."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

REBUILD: Final = "tq cluster rebuild"
"""What gets a node of several back that lost its data."""

KEEP: Final = (
    "Keep its directory until you are sure that the other nodes lost nothing: it may have accepted tasks that they lack"
)
"""Who is refused, or stops because the others contradict it, may be the last that has them."""

_OTHER_DATA: Final = "has data of another cluster"


def damage_text(path: str, offset: int, what: str) -> str:
    return (
        f"{path}, offset {offset}: {what}. The node does not start, because it may have lost data that it had "
        "confirmed. If it is a single node, restore a backup. In a cluster, the other nodes continue without it: "
        f"never start it on an older copy of its directory, but run {REBUILD}"
    )


def others_text(node_id: str, owner: str) -> str:
    return f'node.id = "{node_id}", but the data directory belongs to "{owner}": use its own directory'


def forgotten_text(path: str) -> str:
    return (
        f"{path}/ is missing or empty, although this node has had a log there. The node does not start, because it may "
        "have lost data that it had confirmed. Put the latest directory back. If it is lost and this is a single node, "
        f"move the data directory aside, then restore a backup or start without data. In a cluster, run {REBUILD}"
    )


def lost_text(node_id: str) -> str:
    return (
        f"{node_id} has another data directory than when the cluster was formed: it cannot rejoin with this one. Put "
        "its original directory back, never an older copy of it; if that is lost or damaged, stop the node and run "
        f"{REBUILD} there"
    )


def emptied_text(node_id: str) -> str:
    return (
        f"{node_id} has another data directory than the cluster knows, an empty one: perhaps its disk is not mounted. "
        f"Put its own back, never an older copy of it. If that is lost, run tq cluster add {node_id}; or stop the node, "
        f"and run {REBUILD} there"
    )


def removed_text(node_id: str) -> str:
    """Said for good only: the node that hears it gives up its data directory."""
    return (
        f"{node_id} was removed from the cluster: to add it again, restart its broker, and run tq cluster add {node_id}"
    )


def is_outdated(node_id: str, refusal: str) -> bool:
    """Whether a node of its own cluster refuses it: others have gone on without that directory, or with a later one."""
    return any(text in refusal for text in (KEEP, older_text(node_id), f"{node_id} was removed from the cluster"))


def other_cluster_text(node_id: str, peer: str) -> str:
    return f"{node_id} belongs to another cluster than {peer}"


def other_data_text(node_id: str) -> str:
    return (
        f"{node_id} {_OTHER_DATA}. Do not delete its data directory: it may hold the only copy of that cluster's tasks. "
        "Run `tq cluster-status` and `tq stats` against each cluster to find out which one you need, and stop the other"
    )


def is_other_cluster(node_id: str, peer: str, refusal: str) -> bool:
    """Return whether ``peer`` rejected the node because they belong to different clusters.

    Released versions send no code for this, so the two phrases are part of the peer protocol.
    """
    return refusal == other_cluster_text(node_id, peer) or refusal.startswith(f"{node_id} {_OTHER_DATA}")


def conflict_text(node_id: str, peers: Sequence[str]) -> str:
    return (
        f"{node_id} accepts no tasks because its cluster.peers lists nodes of another cluster: {', '.join(peers)}. Each "
        "cluster may hold the only copy of its tasks, so delete no data directory. To keep both clusters, remove those "
        "nodes from cluster.peers and restart this broker. To make them one, stop the nodes whose data you do not need, "
        "move their data directories aside, start them again, and add them with `tq cluster add`"
    )


def contacted_text(node_id: str, member: str, cluster_id: bytes) -> str:
    return (
        f"{node_id} has an empty data directory and does not create a new cluster, because {member} of the existing "
        f"cluster {cluster_id.hex()[:8]} has contacted it. Keep the data directory of {member}: it may hold the only copy "
        f"of your tasks. {_recovery_text(node_id)}"
    )


def no_bootstrap_text(node_id: str) -> str:
    return (
        f"{node_id} has an empty data directory and does not create a new cluster, because cluster.bootstrap is false. "
        f"{_recovery_text(node_id)}. Set cluster.bootstrap to true only for the first start of a new cluster"
    )


def _recovery_text(node_id: str) -> str:
    return (
        f"If the disk of {node_id} is not mounted, mount it and restart the broker. Otherwise, run `tq cluster add "
        f"{node_id}` if the cluster has a leader, or `tq restore` if it has permanently lost its quorum"
    )


def restore_blocked_text(node_id: str, member: str) -> str:
    return (
        f"{node_id} does not form the restored cluster, because {member} of an existing cluster has contacted it. Stop "
        f"all brokers of that cluster and keep their data directories, then restart the broker of {node_id}"
    )


def needs_peers_text(node_id: str) -> str:
    return (
        f"{node_id} is waiting to be added to a cluster, but cluster.peers lists no other node. List the nodes of that "
        "cluster, or use a new data directory to run a single node"
    )


def alone_text(refusal: str) -> str:
    return f"this node is the only one of its cluster by its log, but {refusal}"


def older_text(node_id: str) -> str:
    return (
        f"{node_id} runs on an older copy of its data directory: it lacks tasks that it has accepted since then, so "
        "the other nodes refuse it. Stop it and put the latest directory back. If that is lost, start all other "
        f"nodes, and run {REBUILD} there"
    )
