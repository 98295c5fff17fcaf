"""Checks the client address that a node announces. Brokers never connect to it, so they cannot notice a wrong one."""

from typing import Final

import attrs
import typer

from tq.cli.base import CommonOptions, connect
from tq.errors import PermissionDenied, TqError, Unauthenticated
from tq.model.status import ClusterStatus
lazy from tq.protocol.addresses import with_access_of

TIMEOUT_S: Final = 5.0


def check_announced_address(
    context: typer.Context, common: CommonOptions, status: ClusterStatus, name: str
) -> str | None:
    """Connect to the client address that the node ``name`` announces, and return a warning if it does not work.

    Return None if the address leads to this cluster. Also return None, without checking, if the node is unreachable or
    is the only node.
    """
    nodes = status["nodes"]
    address = next((node.get("address") for node in nodes if node["id"] == name and node["reachable"]), None)
    if not address or len(nodes) == 1:
        return None
    try:
        brokers = with_access_of(common.brokers, address)
        with connect(context, attrs.evolve(common, brokers=brokers, timeout=TIMEOUT_S)) as client:
            responder = client.cluster_status()["cluster"]
    except Unauthenticated, PermissionDenied:
        return None  # A broker responded. A new member may not have received the keys yet.
    except TqError as error:
        reason = f"it does not work from this machine ({error.message})"
    else:
        # Any member may respond, because the address may be that of a load balancer.
        if responder.get("id") == status["cluster"].get("id"):
            return None
        reason = "the broker at that address does not belong to this cluster"
    return (
        f"{name} announces the address {address} to clients and workers, but {reason}. If the address is wrong, "
        f"correct `client` in the entry for {name} in its own cluster.peers, and restart its broker"
    )
