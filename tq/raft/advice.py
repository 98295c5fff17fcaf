"""What operators are told when data of a node are lost, damaged or too old: one text for each case, and what to do."""

from __future__ import annotations

from typing import Final

REBUILD: Final = "tq cluster rebuild"
"""What gets a node of several back that lost its data."""

KEEP: Final = (
    "Keep its directory until you are sure that the other nodes lost nothing: it may have accepted tasks that they lack"
)
"""Who is refused, or stops because the others contradict it, may be the last that has them."""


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
        f"restore a backup, or begin anew with an empty data directory. In a cluster, run {REBUILD}"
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


def alone_text(refusal: str) -> str:
    return f"this node is the only one of its cluster by its log, but {refusal}"


def older_text(node_id: str) -> str:
    return (
        f"{node_id} runs on an older copy of its data directory: it lacks tasks that it has accepted since then, so "
        "the other nodes refuse it. Stop it and put the latest directory back. If that is lost, start all other "
        f"nodes, and run {REBUILD} there"
    )
