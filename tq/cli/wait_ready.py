"""Whether the nodes of a cluster are up to date: looked at again and again, until they are."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq.cli.base import CliEnv
from tq.cli.console import print_message
from tq.cli.output import render
from tq.errors import BrokerUnavailable, NotLeader
from tq.model.enums import NODE_KEYS

POLL_INTERVAL_S: Final = 0.2

Status = dict[str, Any]
ReadinessCheck = Callable[[Status, int], str]
"""What is missing, by a status and how many entries came since the one before; empty: nothing."""


def normalize_status(answer: Any) -> Status:
    """The same keys in each row, also where an older broker has left some out."""
    found = render.to_json(answer)
    nodes = found.get("nodes", [])
    keys = dict.fromkeys([*NODE_KEYS, *(key for node in nodes for key in node)])
    return {**found, "nodes": [{**keys, **node} for node in nodes]}


def wait_until_ready(
    here: CliEnv, client: Any, missing: ReadinessCheck, within_s: float, silent_s: float
) -> tuple[Status, str]:
    """The last status, and what is still missing after ``within_s``. silent_s: from then on it is told what is."""
    begun, told_of = here.now(), ""
    found: Status = {}
    committed: int | None = None
    while True:
        try:
            found = normalize_status(client.cluster_status())
            before, committed = committed, max((node["commit"] or 0 for node in found["nodes"]), default=0)
            lacking = missing(found, 0 if before is None else committed - before)
        except (BrokerUnavailable, NotLeader) as error:
            lacking = error.message
        waited = here.now() - begun
        if lacking and lacking != told_of and waited >= silent_s:
            print_message(lacking)
            told_of = lacking
        if not lacking or waited >= within_s:
            return found, lacking
        here.sleep(POLL_INTERVAL_S)


def describe_unready(found: Status, wanted: int | None, news: int) -> str:
    """What keeps so many nodes from being up to date. None: all.

    news: entries that came since the look before. Under load a node always lags by a
    few; it is up to date if it has those from before.
    """
    nodes, cluster = found.get("nodes", []), found.get("cluster") or {}
    if cluster.get("waits"):
        return str(cluster["waits"])
    if not cluster.get("leader"):
        return "the cluster has no leader"
    usable = [node for node in nodes if node.get("reachable") and _is_settled(node) and (node.get("lag") or 0) <= news]
    count = len(nodes) if wanted is None else wanted
    if len(usable) >= count:
        return ""
    if count > len(nodes):
        return f"the cluster has only {len(nodes)} node{'' if len(nodes) == 1 else 's'}, but --nodes is {count}"
    late = [node["id"] for node in nodes if node not in usable]
    return f"{len(usable)} of {count} nodes are reachable and up to date. Waiting for {', '.join(late)}"


def _is_settled(node: dict[str, Any]) -> bool:
    """It votes, or is not meant to."""
    return not node.get("joining") or node.get("standing") == "spare"
