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
    committed: int | None = None
    while True:
        try:
            status = normalize_status(client.cluster_status())
            previous, committed = committed, max((node["commit"] or 0 for node in status["nodes"]), default=0)
            obstacle = check(status, 0 if previous is None else committed - previous)
        except (BrokerUnavailable, NotLeader) as error:
            obstacle = error.message
        waited = env.now() - started_at
        if obstacle and obstacle != last_reported and waited >= progress_delay_s:
            print_message(obstacle)
            last_reported = obstacle
        if not obstacle or waited >= timeout_s:
            return status, obstacle
        env.sleep(POLL_INTERVAL_S)


def describe_unready(status: ClusterStatus, required: int | None, new_entries: int) -> str:
    """Return why the cluster is not ready, or an empty string if it has a leader and ``required`` nodes are up to date.

    If ``required`` is None, all nodes must be up to date. Under load, a follower always lags slightly. A node may
    therefore be behind by up to ``new_entries``, the number of log entries committed since the previous poll.
    """
    nodes, cluster = status["nodes"], status["cluster"]
    # The cluster has not formed yet, and this field describes what it is waiting for.
    if cluster.get("waits"):
        return str(cluster["waits"])
    if not cluster.get("leader"):
        return "the cluster has no leader"
    ready = [
        node for node in nodes if node.get("reachable") and _is_settled(node) and (node.get("lag") or 0) <= new_entries
    ]
    count = len(nodes) if required is None else required
    if len(ready) >= count:
        return ""
    if count > len(nodes):
        return f"the cluster has only {pluralize(len(nodes), 'node')}, but --nodes is {count}"
    not_ready = [node["id"] for node in nodes if node not in ready]
    return f"{len(ready)} of {count} nodes are reachable and up to date. Waiting for {', '.join(not_ready)}"


def _is_settled(node: NodeStatus) -> bool:
    """Return whether a node is a voter or a non-voting standby (``spare``), rather than waiting to become a voter."""
    return not node.get("joining") or node.get("standing") == "spare"
