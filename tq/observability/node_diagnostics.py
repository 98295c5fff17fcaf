"""Describes the nodes of a cluster and their problems, from the cluster status, for the web UI and the CLI.

``tq/observability/diagnostics.py`` does the same for queues and workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal

import attrs

from tq import limits
from tq.model.enums import RejectionKind, join_names, strip_errno
from tq.util.shell_quote import command as typed
from tq.util.time_format import format_rough_duration

Node = Mapping[str, Any]
Urgency = Literal["now", "today"]
STATUS_COMMAND: Final = "tq cluster-status"
"""To type where nothing else helps."""
ADD_COMMAND: Final = "tq cluster add NODE"
RESTORE_COMMAND: Final = "tq restore --help"
MEMBERSHIP_LABELS: Final = {
    "joins": "joining",
    "spare": "non-voting standby",
    "leaves": "leaving",
    "removed": "removed",
}
"""What a node is to its cluster, where it does not just vote."""
CONDITIONAL_FIX_CODES: Final = ("node_down", "slow_copy", "even", "peers")
"""Codes of problems where the command is one way of several: the words beside it say which."""
LOG_TIME_AHEAD_MAX_S: Final = 60.0
"""Log time goes on at half pace when a clock was set back: a minute more or less is nobody's concern."""
ID_DIGITS: Final = 8
"""Of the cluster's id, for people."""
_UNITS: Final = ("bytes", "KiB", "MiB", "GiB", "TiB")


@attrs.frozen
class Problem:
    """
    Attributes:
        code: stable, for programs.
        about: the node, queue or worker; empty: the cluster.
        text: one sentence that says what is wrong. Of a node without its name.
        since: epoch seconds, where it is known.
        action: what to do, in words. command: to type.
        tasks: the filter that finds those it is about, if they can be retried.
        count: how many tasks it hurts; 0: it is about a node, or somebody wanted it so.
    """

    code: str
    urgency: Urgency
    text: str
    about: str = ""
    since: float | None = None
    action: str = ""
    command: str = ""
    tasks: dict[str, str] = attrs.field(factory=dict)
    count: int = 0

    def __str__(self) -> str:
        return (
            self.text if self.code in ("dead", "failing") or self.about in self.text else f"{self.about}: {self.text}"
        )


# ---- what they are -----------------------------------------------------------------------------------


def format_headline(status: Mapping[str, Any]) -> str:
    """Summarize the cluster's health in one line that starts with Healthy, Degraded, Unavailable or Removed."""
    cluster = status.get("cluster") or {}
    id = str(cluster.get("id") or "")
    name = f"Cluster {cluster.get('name')}" + (
        f" ({id if len(id) <= ID_DIGITS else f'{id[:ID_DIGITS]}…'})" if id else ""
    )
    if cluster.get("waits"):
        return f"Unavailable. {name} has not formed yet: {cluster['waits']}"
    if (me := get_removed_responder(status)) is not None:
        return f"Removed. {name} no longer includes {me}. Stop its broker and connect to another node."
    reachable, voters = _count_voters(status)
    if reachable * 2 <= voters:
        return (
            f"Unavailable. {name} has no quorum: {cluster.get('answered_by')} can reach only {reachable} of {voters} "
            "voters. Writes are not accepted, and reads may be stale."
        )
    if not cluster.get("leader"):
        return f"Unavailable. {name} has no leader. Writes are not accepted until one is elected."
    is_degraded = lacks_redundancy(status) or any(problem.urgency == "now" for problem in find_node_problems(status))
    return (
        f"{'Degraded' if is_degraded else 'Healthy'}. {name} {describe_tolerance(status['may_lose'])}. "
        f"Leader: {cluster['leader']} (term {cluster['term']})."
    )


def lacks_redundancy(status: Mapping[str, Any]) -> bool:
    """Return whether a cluster of several nodes would lose its quorum if one more node failed."""
    return len(status.get("nodes", [])) > 1 and not status["may_lose"]


def describe_tolerance(count: int) -> str:
    return f"tolerates {count} node failure{'' if count == 1 else 's'}" if count else "cannot tolerate a node failure"


def format_reason(reason: object) -> str:
    """Of a connection; older nodes say more."""
    return strip_errno(str(reason))


def describe_membership(node: Node) -> str:
    """What it is, and how far; empty of one that votes and has all."""
    return ": ".join(filter(None, [MEMBERSHIP_LABELS.get(str(node.get("standing")), ""), describe_copy_progress(node)]))


def list_newcomers(status: Mapping[str, Any]) -> list[Node]:
    """Who runs and waits to be added to the cluster, as the leader knows it."""
    return [found for node in status.get("nodes", []) for found in node.get("newcomers") or ()]


def find_rejection(status: Mapping[str, Any], name: str) -> str | None:
    """Return why any member rejects the broker called ``name``, or None."""
    ways = ((node.get("peers") or {}).get(name) or {} for node in status.get("nodes", []))
    return next((str(way["refused"]) for way in ways if way.get("refused")), None)


def is_down(node: Node) -> bool:
    """Return whether a node is unavailable. A node that is receiving a copy may only be too busy to respond."""
    return not node.get("reachable") and not node.get("copy")


def describe_copy_progress(node: Node) -> str:
    """How far one is that does not have all yet, and about how long it still needs; empty: it has."""
    copy = node.get("copy")
    if not copy:
        return ""
    if copy["of_bytes"] is None:
        return "the leader is preparing a snapshot"
    found = f"has {_format_fraction(copy['bytes'], copy['of_bytes'])}"
    return found if copy["left_ms"] is None else f"{found}, about {format_rough_duration(copy['left_ms'] / 1000)} left"


def _format_fraction(here_bytes: int, whole_bytes: int) -> str:
    """``1.2 of 3.4 GiB``"""
    at = next((at for at in range(len(_UNITS)) if whole_bytes < 1024 ** (at + 1)), len(_UNITS) - 1)
    form = ".1f" if at else ".0f"
    return f"{here_bytes / 1024**at:{form}} of {whole_bytes / 1024**at:{form}} {_UNITS[at]}"


def _format_speed(bytes_per_s: int) -> str:
    return f"{bytes_per_s / 2**20:.1f} MiB/s"


def get_removed_responder(status: Mapping[str, Any]) -> str | None:
    """The node that answers, if it was."""
    me = (status.get("cluster") or {}).get("answered_by")
    return next(
        (str(me) for node in status.get("nodes", []) if node["id"] == me and _has_standing(node, "removed")), None
    )


def _count_voters(status: Mapping[str, Any]) -> tuple[int, int]:
    """How many of those that vote can be reached, and how many vote."""
    voters = [node for node in status.get("nodes", []) if not node.get("joining")]
    return sum(1 for node in voters if node.get("reachable")), len(voters)


def _has_standing(node: Node, standing: str) -> bool:
    return bool(node.get("standing") == standing)


def _is_learner(node: Node) -> bool:
    """Without a vote."""
    return _has_standing(node, "joins") or _has_standing(node, "spare")


# ---- what is wrong -----------------------------------------------------------------------------------


def find_node_problems(status: Mapping[str, Any]) -> Iterator[Problem]:
    nodes = status.get("nodes", [])
    if (me := get_removed_responder(status)) is not None:  # what it knows of the others is old
        text = f"{me} was removed from the cluster. It accepts no writes, and its data is stale"
        yield Problem(
            "removed", "now", text, action="stop its broker and connect to another node", command=STATUS_COMMAND
        )
        return
    yield from _check_cluster(status)
    yield from _check_peer_lists(nodes)
    yield from _check_newcomers(status)
    others = _ClusterView.from_status(status)
    for node in nodes:
        yield from _check_node(node, others)


@attrs.frozen
class _ClusterView:
    """The facts about the rest of the cluster on which the advice for one node depends.

    Attributes:
        nodes: all nodes.
        ways: how the node that responded is connected to each peer.
        are_up: whether each node is reachable.
        away: the unreachable voters.
        spares: the nodes that could replace a voter, those that are up to date first.
        can_spare: whether a voter can be removed without a replacement.
        add: the command that adds a node.
        is_alone: whether this is a single node, which holds no contested elections.
        have_majority: whether there is a quorum, without which no node can be added or removed.
    """

    nodes: Sequence[Node]
    connections: Mapping[str, Mapping[str, Any]]
    is_reachable: Mapping[str, bool]
    unreachable_voters: Sequence[str]
    standbys: Sequence[str]
    can_remove_voter: bool
    add_command: str
    is_single_node: bool
    has_quorum: bool

    @classmethod
    def from_status(cls, status: Mapping[str, Any]) -> _ClusterView:
        nodes = status.get("nodes", [])
        up = [node for node in nodes if node.get("reachable")]
        follow = sorted((node for node in up if _is_learner(node)), key=lambda node: bool(node.get("copy")))
        reachable, voters = _count_voters(status)
        me = (status.get("cluster") or {}).get("answered_by")
        return cls(
            nodes=nodes,
            connections=next((node.get("peers") or {} for node in nodes if node["id"] == me), {}),
            is_reachable={node["id"]: node in up for node in nodes},
            unreachable_voters=[node["id"] for node in nodes if _has_standing(node, "votes") and node not in up],
            standbys=[node["id"] for node in follow],
            can_remove_voter=sum(1 for node in nodes if _has_standing(node, "votes")) > limits.RAFT_VOTERS_SAFE_MIN,
            add_command=_format_add_command(status),
            is_single_node=len(nodes) == 1,
            has_quorum=reachable * 2 > voters,
        )

    def list_connected_to(self, name: str) -> list[str]:
        """Return the nodes that have a working connection to ``name``."""
        return [node["id"] for node in self.nodes if ((node.get("peers") or {}).get(name) or {}).get("reachable")]

    def get_rejection_kind(self, node: Node) -> str | None:
        """Return the ``RefusalKind`` behind the ``reason`` of an unreachable node, or None."""
        way = self.connections.get(node["id"]) or {}
        if "refused_kind" in way:
            return None if way["refused_kind"] is None else str(way["refused_kind"])
        # Before 0.4.0, brokers report an empty data directory only in the text of the reason.
        return RejectionKind.EMPTY if "run tq cluster add " + node["id"] + ";" in str(node.get("reason")) else None


def _check_cluster(status: Mapping[str, Any]) -> Iterator[Problem]:
    cluster, nodes = status.get("cluster") or {}, status.get("nodes", [])
    reachable, voters = _count_voters(status)
    if cluster.get("waits"):
        text = f"The cluster has not formed yet and accepts no tasks: {cluster['waits']}"
        yield Problem("not_formed", "now", text, action="start the other nodes", command=STATUS_COMMAND)
    elif reachable * 2 <= voters:
        text = (
            f"No quorum: only {reachable} of {voters} voters can be reached. Writes are not accepted, and reads may be "
            "stale"
        )
        yield Problem("no_majority", "now", text, action="start the other nodes", command=STATUS_COMMAND)
    elif not cluster.get("leader"):
        text = "The cluster has no leader. Writes are not accepted until one is elected"
        yield Problem("no_leader", "now", text, action="wait a few seconds for the election", command=STATUS_COMMAND)
    if voters % 2 == 0 and nodes and all(_has_standing(node, "votes") for node in nodes):
        text = (
            f"The cluster has an even number of voters ({voters}), which tolerates no more failures than {voters - 1}"
        )
        yield Problem("even", "today", text, action="add another node", command=_format_add_command(status))
    ahead_s = max((node.get("log_time_ahead_ms") or 0 for node in nodes), default=0) / 1000
    if ahead_s > LOG_TIME_AHEAD_MAX_S:
        text = (
            f"The cluster's log time is {format_rough_duration(ahead_s)} ahead of real time, because a node's clock was ahead. For the "
            f"next {format_rough_duration(2 * ahead_s)}, tasks with a fixed start time start too early, and delays take up to twice as "
            "long"
        )
        yield Problem(
            "clock", "today", text, action="synchronize clocks before starting brokers", command=STATUS_COMMAND
        )
    zones: dict[str, list[str]] = {}
    for node in nodes:
        if node.get("tzdata"):
            zones.setdefault(node["tzdata"], []).append(node["id"])
    if len(zones) > 1:
        found = "; ".join(f"{version} on {', '.join(zones[version])}" for version in sorted(zones))
        text = (
            f"The nodes have different time zone databases ({found}), so schedules may run at different times after a "
            "leader change"
        )
        yield Problem("time_zones", "today", text, action="upgrade tzdata", command="pip install -U tzdata")
    versions = {str(node["version"]) for node in nodes if node.get("version")}
    if len(versions) == 1:
        versions = {f"{node['version']} ({node['revision']})" for node in nodes if node.get("revision")}
    if len(versions) > 1:
        text = (
            f"The nodes run different versions ({' and '.join(sorted(versions))}). New features become available when "
            "all nodes are upgraded"
        )
        yield Problem("versions", "today", text, action="upgrade the remaining nodes", command=STATUS_COMMAND)


def _check_peer_lists(nodes: Sequence[Node]) -> Iterator[Problem]:
    """Report where ``cluster.peers`` differs from the membership. It may also list nodes that wait to be added."""
    ids = {node["id"] for node in nodes if not _has_standing(node, "removed")}
    new = {found["id"] for node in nodes for found in node.get("newcomers") or ()}
    files = {node["id"]: set(node["listed"]) for node in nodes if node.get("listed")}
    missing = {name: ids - peers for name, peers in files.items() if ids - peers}
    extra = {name: peers - ids - new for name, peers in files.items() if peers - ids - new}
    if missing:
        text = (
            f"cluster.peers on {join_names(list(missing))} does not list every member (missing: {_format_union(missing)}). A node "
            "needs that list only if it cannot reach any address in its log"
        )
        yield Problem(
            "peers", "today", text, "cluster.peers", action=f"list {join_names(sorted(ids))} in cluster.peers"
        )
    if extra:
        text = (
            f"cluster.peers on {join_names(list(extra))} lists nodes that are not members ({_format_union(extra)}). Start and add "
            "them if they are new, or delete them from the list if they were removed"
        )
        yield Problem("peers", "today", text, "cluster.peers", action="add the nodes, or update the list")


def _format_union(names: Mapping[str, set[str]]) -> str:
    return join_names(sorted({name for some in names.values() for name in some}))


def _check_newcomers(status: Mapping[str, Any]) -> Iterator[Problem]:
    ready = [str(node["id"]) for node in list_newcomers(status) if node["reachable"]]
    if ready:
        text = f"{join_names(ready)} {'is' if len(ready) == 1 else 'are'} waiting to be added to the cluster"
        yield Problem(
            "waiting",
            "today",
            text,
            ready[0],
            action="add it" if len(ready) == 1 else "add them",
            command=_format_add_command(status),
        )
    for node in list_newcomers(status):
        if not node["reachable"]:
            text = (
                f"{node['id']} is waiting to be added, but cannot be reached at its announced address {node['peer']}: "
                f"{format_reason(node['reason'])}"
            )
            yield Problem(
                "waiting", "today", text, node["id"], action="correct its cluster.peers", command=STATUS_COMMAND
            )


def _format_add_command(status: Mapping[str, Any]) -> str:
    """The command that adds who waits, if anybody does."""
    ready = [node["id"] for node in list_newcomers(status) if node["reachable"]]
    return typed("tq cluster add" + " {}" * len(ready), *ready) if ready else ADD_COMMAND


def _advise_on_down_node(node: Node, others: _ClusterView) -> tuple[str, str]:
    """Return the action and the command for an unreachable node.

    Removing, replacing and restoring all give up the node's data directory, so each is offered with its condition.
    """
    name, kind = node["id"], others.get_rejection_kind(node)
    remove = typed("tq cluster remove {}", name)
    if others.list_connected_to(name):
        return "check its load and the network", STATUS_COMMAND
    if kind == RejectionKind.DUPLICATE:
        return "stop the duplicate broker and start the original one", STATUS_COMMAND
    if _has_standing(node, "votes") and not others.has_quorum:
        return "start it. Only if most disks are permanently lost, restore the cluster", RESTORE_COMMAND
    if kind == RejectionKind.EMPTY:
        return "mount its disk. Only if the disk is permanently lost, replace it", typed("tq cluster add {}", name)
    if _has_standing(node, "votes") and others.standbys:
        return f"start it. If it is permanently lost, remove it so that {others.standbys[0]} replaces it", remove
    if _is_learner(node) or (_has_standing(node, "votes") and others.can_remove_voter):
        return "start it. If it is permanently lost, remove it", remove
    if _has_standing(node, "votes") and not others.is_single_node:
        return "start it. If it is permanently lost, add a replacement", others.add_command
    return "start its broker or its machine", STATUS_COMMAND


def describe_vote_condition(status: Mapping[str, Any], node: Node) -> str:
    """Return what a joining node is waiting for before it becomes a voter, as a clause that follows "when"."""
    return _describe_vote_condition(node, _ClusterView.from_status(status))


def _describe_vote_condition(node: Node, others: _ClusterView) -> str:
    if others.unreachable_voters:
        return f"{join_names(others.unreachable_voters)} can be reached again or has been removed"
    if node.get("copy"):
        return f"it is up to date ({describe_copy_progress(node)})"
    partners = [other for other in others.nodes if _has_standing(other, "joins") and other["id"] != node["id"]]
    late = [other["id"] for other in partners if other.get("copy") or not other.get("reachable")]
    if late and len(late) == len(partners):
        verb = "is" if len(late) == 1 else "are"
        return f"{join_names(late)} {verb} reachable and up to date too, because voters are added in pairs"
    return f"it has stayed up to date for {limits.FOLLOWER_READY_MS // 1000} seconds"


def _check_node(node: Node, others: _ClusterView) -> list[Problem]:
    found: list[Problem] = []

    def tell(code: str, urgency: Urgency, text: str, action: str = "", command: str = STATUS_COMMAND) -> None:
        found.append(Problem(code, urgency, text, node["id"], action=action, command=command))

    copy = node.get("copy") or {}
    if is_down(node):
        text = f"cannot be reached: {format_reason(node.get('reason'))}"
        if witnesses := others.list_connected_to(node["id"]):
            text += f", although it is still connected to {join_names(witnesses)}"
        tell("node_down", "today" if _is_learner(node) else "now", text, *_advise_on_down_node(node, others))
        return found
    if copy.get("is_slow") and node.get("snapshot") != "installs":
        text = (
            f"cannot catch up: it receives {_format_speed(copy['bytes_per_s'])}, and the log grows by "
            f"{_format_speed(copy['log_bytes_per_s'])}"
        )
        if _is_learner(node):
            remove = typed("tq cluster remove {}", node["id"])
            tell("slow_copy", "today", text, "give it a faster disk or network link, or remove it", remove)
        else:
            tell("slow_copy", "today", text, "give it a faster disk or network link")
    elif _has_standing(node, "joins") or (node.get("joining") and node.get("standing") is None):
        text = f"not a voter yet, so it adds no fault tolerance. It becomes a voter when {_describe_vote_condition(node, others)}"
        tell("joining", "today", text)
    if node.get("disk_is_low"):
        text = (
            "its disk is nearly full. Submissions are rejected if this node is the leader, or if most nodes are low "
            "on disk space"
        )
        tell("disk", "now", text, "free disk space with `tq purge`, or enlarge the disk")
    if node.get("snapshot_refused"):
        text = f"cannot catch up, because it has too little disk space for a snapshot: {node['snapshot_refused']}"
        tell("snapshot", "now", text, "free space on its disk")
    if node.get("clock") == "far":
        tell("clock", "now", "its clock is too far off, so it cannot be the leader", "synchronize its clock")
    elif node.get("clock") == "warn":
        tell("clock", "today", "its clock differs from the other nodes' clocks", "synchronize its clock")
    if (node.get("raft") or {}).get("election_is_short") and not others.is_single_node:
        text = 'its disk is too slow for the election timeout. Use profile = "default" or a faster disk'
        tell("slow_disk", "today", text)
    for warning in node.get("warnings") or []:
        tell("warning", "today", warning)
    for peer, way in sorted((node.get("peers") or {}).items()):
        if others.is_reachable.get(peer) is False:
            continue
        if way.get("refused"):
            tell("refused", "now", f"rejects connections from {peer}: {way['refused']}")
        elif way.get("reachable") is False and peer in others.is_reachable:
            tell(
                "cut_off",
                "now",
                f"cannot reach {peer}: {format_reason(way.get('reason'))}",
                "check the network between the two nodes",
            )
    return found
