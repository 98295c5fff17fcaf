"""Polls the cluster status until the nodes are up to date."""

from collections.abc import Callable
from typing import Any, Final, cast

from tq.cli.base import CliEnv
from tq.cli.console import print_message
from tq.cli.output import render
from tq.cli.output.progress import FIRST_REPORT_S, REPORT_INTERVAL_S
from tq.errors import BrokerUnavailable, NotLeader
from tq.model.enums import NODE_KEYS
from tq.model.status import ClusterStatus, NodeStatus
from tq.util.quantities import pluralize
lazy from tq.client.sync_client import Client
lazy from tq.diagnosis.nodes import describe_copy_progress

POLL_INTERVAL_S: Final = 0.2

ReadinessCheck = Callable[[ClusterStatus, int], str]
"""Returns why the cluster is not ready, or an empty string. Takes the status and the entries committed since the last
poll.
"""


def normalize_status(response: Any) -> ClusterStatus:
    """Convert a cluster status to JSON in which every node has the same keys, even if it is unreachable."""
    status = render.to_json(response)
    nodes = status.get("nodes", [])
    keys = dict.fromkeys([*NODE_KEYS, *(key for node in nodes for key in node)])
    return cast(ClusterStatus, {**status, "nodes": [{**keys, **node} for node in nodes]})


class CopyWatch:
    """Prints the progress of the nodes that are copying the cluster's data, and detects whether they advance."""

    def __init__(self, env: CliEnv) -> None:
        self._env = env
        self._report_at = env.now() + FIRST_REPORT_S
        # Only a new maximum counts, so that a copy that keeps starting over does not appear to advance forever.
        self._most_bytes: dict[tuple[str, object, str], int] = {}

    def update(self, status: ClusterStatus) -> bool:
        """Print the progress if a report is due, and return whether any copy has advanced."""
        has_advanced, reports = False, []
        for node in status["nodes"]:
            if not (copy := node["copy"]):
                continue
            reports.append(f"{node['id']}: {describe_copy_progress(node)}")
            phase, done_bytes = "verification" if copy.get("is_verifying") else "transfer", copy["bytes"]
            if preparation := copy.get("preparation"):
                phase, done_bytes = "preparation", preparation["bytes"]
            key = node["id"], status["cluster"].get("term"), phase
            # A node that is slower than the log grows never catches up.
            if done_bytes > self._most_bytes.get(key, 0) and not copy.get("is_slow"):
                self._most_bytes[key], has_advanced = done_bytes, True
        if reports and self._env.now() >= self._report_at:
            self._report_at = self._env.now() + REPORT_INTERVAL_S
            print_message("; ".join(reports))
        return has_advanced


def wait_until_ready(
    env: CliEnv,
    client: Client,
    check: ReadinessCheck,
    timeout_s: float,
    progress_delay_s: float,
    *,
    waits_for_copies: bool = False,
) -> tuple[ClusterStatus | None, str]:
    """Poll the cluster's status until ``check`` reports that the cluster is ready, or until ``timeout_s`` has elapsed.

    ``check`` receives the status and the number of log entries committed since the previous poll. It returns the reason
    why the cluster is not ready, or an empty string. After ``progress_delay_s``, each new reason is printed. With
    ``waits_for_copies``, the timeout starts again whenever a node makes progress in copying the cluster's data.

    Return the last status and the last reason. The status is None if no broker ever responded.
    """
    started_at, last_reported = env.now(), ""
    deadline, copies = started_at + timeout_s, CopyWatch(env)
    status: ClusterStatus | None = None
    commit_index: int | None = None
    while True:
        try:
            status = normalize_status(client.cluster_status())
            previous_commit_index = commit_index
            commit_index = max((node["commit"] or 0 for node in status["nodes"]), default=0)
            allowed_lag = 0 if previous_commit_index is None else commit_index - previous_commit_index
            unready_reason = check(status, allowed_lag)
            if unready_reason and copies.update(status) and waits_for_copies:
                deadline = env.now() + timeout_s
        except (BrokerUnavailable, NotLeader) as error:
            unready_reason = error.message
        waited = env.now() - started_at
        if unready_reason and unready_reason != last_reported and waited >= progress_delay_s:
            print_message(unready_reason)
            last_reported = unready_reason
        if not unready_reason or env.now() >= deadline:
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
