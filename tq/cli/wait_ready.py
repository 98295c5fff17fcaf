"""Polls the cluster status until the nodes are up to date."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, cast

from tq.cli.base import CliEnv
from tq.cli.console import print_message
from tq.cli.output import render
from tq.errors import BrokerUnavailable, NotLeader
from tq.model.enums import NODE_KEYS
from tq.model.status import ClusterStatus, NodeStatus
from tq.util.quantities import pluralize

POLL_INTERVAL_S: Final = 0.2

ReadinessCheck = Callable[[ClusterStatus, int], str]
"""Returns why the cluster is not ready, or an empty string. Takes the status and the entries committed since the last
poll.
"""


def normalize_status(response: Any) -> ClusterStatus:
    """Convert a cluster status to JSON in which every node has the same keys, even if an older broker omits some."""
    status = render.to_json(response)
    nodes = status.get("nodes", [])
    keys = dict.fromkeys([*NODE_KEYS, *(key for node in nodes for key in node)])
    return cast(ClusterStatus, {**status, "nodes": [{**keys, **node} for node in nodes]})


def wait_until_ready(
    env: CliEnv, client: Any, check: ReadinessCheck, timeout_s: float, progress_delay_s: float
) -> tuple[ClusterStatus | None, str]:
    """Poll the cluster's status until ``check`` reports that the cluster is ready, or until ``timeout_s`` has elapsed.

    ``check`` receives the status and the number of log entries committed since the previous poll. It returns the reason
    why the cluster is not ready, or an empty string. After ``progress_delay_s``, each new reason is printed.

    Return the last status and the last reason. The status is None if no broker ever responded.
    """
    started_at, last_reported = env.now(), ""
    status: ClusterStatus | None = None
    commit_index: int | None = None
    while True:
        try:
            status = normalize_status(client.cluster_status())
            previous_commit_index = commit_index
            commit_index = max((node["commit"] or 0 for node in status["nodes"]), default=0)
            allowed_lag = 0 if previous_commit_index is None else commit_index - previous_commit_index
            unready_reason = check(status, allowed_lag)
        except (BrokerUnavailable, NotLeader) as error:
            unready_reason = error.message
        waited = env.now() - started_at
        if unready_reason and unready_reason != last_reported and waited >= progress_delay_s:
            print_message(unready_reason)
            last_reported = unready_reason
        if not unready_reason or waited >= timeout_s:
            return status, unready_reason
        env.sleep(POLL_INTERVAL_S)


def describe_unready(status: ClusterStatus, required_nodes: int | None, allowed_lag: int) -> str:
    """Return why the cluster is not ready, or an empty string if it has a leader and enough nodes are up to date.

    ``required_nodes`` is how many nodes must be up to date, or None for all. Under load, a follower always lags
    slightly. A node may therefore be behind by ``allowed_lag`` log entries, the number committed since the previous
    poll.
    """
    nodes, cluster = status["nodes"], status["cluster"]
    # The cluster has not formed yet, and this field describes what it is waiting for.
    if cluster.get("waits"):
        return str(cluster["waits"])
    if not cluster.get("leader"):
        return "the cluster has no leader"
    ready = [
        node for node in nodes if node.get("reachable") and _is_settled(node) and (node.get("lag") or 0) <= allowed_lag
    ]
    count = len(nodes) if required_nodes is None else required_nodes
    if len(ready) >= count:
        return ""
    if count > len(nodes):
        return f"the cluster has only {pluralize(len(nodes), 'node')}, but --nodes is {count}"
    not_ready = [node["id"] for node in nodes if node not in ready]
    return f"{len(ready)} of {count} nodes are reachable and up to date. Waiting for {', '.join(not_ready)}"


def _is_settled(node: NodeStatus) -> bool:
    """Return whether a node is a voter or a non-voting standby (``spare``), rather than waiting to become a voter."""
    return not node.get("joining") or node.get("standing") == "spare"
