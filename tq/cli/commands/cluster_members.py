"""``tq cluster add`` and ``tq cluster remove``: membership changes in a running cluster.

The commands only request a change and watch it. The leader completes the change even if the command ends.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Annotated, Any, Final

import typer

from tq.cli.address_check import address_problem
from tq.cli.base import (
    COMMON,
    INTERRUPTED,
    Common,
    DryRun,
    Format,
    World,
    Yes,
    confirm,
    connect,
    fail,
    reports_errors,
    world,
)
from tq.cli.console import echo, say
from tq.cli.options import completion
from tq.cli.output import render
from tq.cli.wait_ready import POLL_S, Status, uniform
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, TqError, Unsupported
from tq.model.enums import NOT_TRIED, NodeStanding, listed
from tq.observability.node_diagnostics import (
    copied,
    is_down,
    may_lose,
    newcomers,
    rejection,
    removed,
    vote_condition,
    why,
)
from tq.util.shell_quote import command as typed

ARRIVES_S: Final = 5.0
"""How long a broker that has just started may take to contact the cluster."""

ANSWERS_S: Final = 15.0
"""How long the cluster may take to find that a node is unreachable. An attempt takes 5 s if packets are dropped."""

TELL_S: Final = 5.0
"""The interval between progress reports."""

Plan = dict[str, Any]


@reports_errors
def add(
    context: typer.Context,
    nodes: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE",
            help="ID of a new node whose broker is running.",
            autocompletion=completion.completes(completion.newcomers),
        ),
    ],
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Add nodes to a running cluster.

    First start their brokers, each with an empty data directory and a cluster.peers that lists nodes of the cluster.
    tq config init --add writes their configuration.

    A new node first copies all data as a non-voting follower. New nodes become voters in pairs, ten seconds after both
    are up to date. A single new node stays a non-voting standby, which replaces the next voter that you remove.

    If a member has lost its disk and is running with an empty data directory, this command offers to give up the old
    directory permanently.

    The command reports its progress, and you can repeat it safely. After Ctrl-C, the cluster completes the change.

    Example: tq cluster add broker4 broker5
    """
    with connect(context, common) as client:
        change = Change(world(context), client, common, nodes)
        status = change.await_newcomers()
        _check_rejected(status, change.nodes)
        plan = change.plan(add=change.nodes)
        replaced, leaving = plan["replaced"], _leaving(status)
        new = [node for node in change.nodes if node not in plan["members"] or node in leaving]
        _check_running(status, [node for node in change.nodes if node not in (*new, *replaced)])
        if change.is_settled(plan, dry_run):
            return
        for node in replaced:
            empty = f"{node} is a member, but is running with an empty data directory"
            confirm(context, yes, f"{empty}. Permanently discard its old data directory?")
        if new:
            confirm(context, yes, f"Add {listed(new)}?")
        # No request is sent for other members: it would replace a directory that became empty after the confirmation.
        change.request(client.add_node, [node for node in change.nodes if node in (*new, *replaced)])
        voters = set(change.nodes) & set(plan["voters"])
        # A removal can be withdrawn while the node is down.
        must_run = [node for node in change.nodes if node in replaced or node not in leaving]

        def is_done(plan: Plan, status: Status) -> bool:
            is_listed = set(change.nodes) <= set(plan["members"]) and voters <= set(plan["voters"])
            return is_listed and not plan["steps"] and all(_is_usable(plan, status, node) for node in must_run)

        plan, status = change.follow(is_done)
        for node in change.nodes:
            if problem := address_problem(context, common, status, node):
                say(f"warning: {problem}")
        for line in _added(plan, status, change.nodes):
            say(line)


@reports_errors
def remove(
    context: typer.Context,
    nodes: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE", help="ID of the node to remove.", autocompletion=completion.completes(completion.nodes)
        ),
    ],
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Remove nodes from the cluster, whether or not they are running.

    If the cluster has a non-voting standby, it replaces a removed voter. Stop the broker of a removed node when this
    command tells you to. The cluster never accepts its data directory again.

    The command reports its progress, and you can repeat it safely. After Ctrl-C, the cluster completes the change.

    Example: tq cluster remove broker2
    """
    with connect(context, common) as client:
        change = Change(world(context), client, common, nodes)
        plan = change.plan(remove=change.nodes)
        if change.is_settled(plan, dry_run):
            return
        if earlier := [node for node in change.nodes if node not in plan["members"]]:
            say(f"{listed(earlier)} {'was' if len(earlier) == 1 else 'were'} already removed")
        if members := [node for node in change.nodes if node not in earlier]:
            confirm(context, yes, f"Remove {listed(members)}?")
        change.request(client.remove_node, members)
        plan, status = change.follow(lambda plan, _status: not set(change.nodes) & set(plan["members"]))
        gone = "is no longer a member. Stop its broker"
        if len(change.nodes) > 1:
            gone = "are no longer members. Stop their brokers"
        until = _future_voters(plan)
        soon = f" until {listed(until)} can vote. Wait for that with `tq cluster wait-ready`" if until else ""
        say(f"{listed(change.nodes)} {gone}{_tolerance(plan, status)}{soon}")


class Change:
    """A membership change that concerns ``nodes``."""

    def __init__(self, here: World, client: Any, common: Common, nodes: list[str]) -> None:
        self.nodes = list(dict.fromkeys(nodes))
        self._here = here
        self._client = client
        self._common = common

    def await_newcomers(self) -> Status:
        """Wait briefly until the cluster can reach the nodes or has found that it cannot. Return the last status."""
        begun = self._here.now()
        while True:
            status = self._status()
            found = [node for node in [*status["nodes"], *newcomers(status)] if node["id"] in self.nodes]
            is_tried = not any(str(node.get("reason")).startswith(NOT_TRIED) for node in found)
            is_late = self._here.now() >= begun + (ARRIVES_S if is_tried else ANSWERS_S)
            if is_late or {node["id"] for node in found if not is_down(node)} == set(self.nodes):
                return status
            self._here.pause(POLL_S)

    def plan(self, **changes: list[str]) -> Plan:
        try:
            found: Plan = self._retry(partial(self._client.plan_nodes, **changes))
        except Unsupported as error:
            fail(f"{error.message}. Upgrade the nodes first with `tq cluster roll`")
        return found

    def is_settled(self, plan: Plan, dry_run: bool) -> bool:
        """Show the plan, and return whether the command ends with that."""
        if self._common.output is not Format.TABLE:
            render.document(plan, self._common.output)
        else:
            for line in _table(plan, _down(self._status()), dry_run):
                (echo if dry_run else say)(line)
        return dry_run

    def request(self, change: Callable[[str], object], nodes: Sequence[str]) -> None:
        """Request the change for each node. If one fails, report which requests have already taken effect."""
        for at, node in enumerate(nodes):
            try:
                self._retry(partial(change, node))
            except TqError:
                if at:
                    say(f"the change for {listed(nodes[:at])} was accepted. Repeat the command for the other nodes")
                raise

    def follow(self, is_done: Callable[[Plan, Status], bool]) -> tuple[Plan, Status]:
        """Report what the change is waiting for until it is done, and return the final plan and status."""
        tell_at = self._here.now() + 2 * POLL_S
        try:
            while True:
                try:
                    plan, status = self._client.plan_nodes(), self._status()
                    if is_done(plan, status):
                        return plan, status
                    progress = _progress(plan, status)
                except (Backpressure, BrokerUnavailable, NotLeader) as error:
                    progress = f"waiting for the cluster: {error.message}"  # The next leader continues the change.
                if self._here.now() >= tell_at:
                    say(progress)
                    tell_at = self._here.now() + TELL_S
                self._here.pause(POLL_S)
        except KeyboardInterrupt:
            fail("the cluster continues the change. `tq cluster-status` shows its progress", INTERRUPTED)

    def _status(self) -> Status:
        return uniform(self._client.cluster_status())

    def _retry(self, request: Callable[[], Any]) -> Any:
        """Repeat a request while the previous membership change is not yet committed."""
        end = self._here.now() + self._common.timeout
        while True:
            try:
                return request()
            except Backpressure as error:
                if self._here.now() >= end:
                    raise
                self._here.pause(error.retry_after or POLL_S)


def _check_rejected(status: Status, names: Sequence[str]) -> None:
    """Fail if a member rejects a new node. The leader does not know of it if the node only contacts followers."""
    present = {node["id"] for node in [*status["nodes"], *newcomers(status)]}
    for name in names:
        if name not in present and (reason := rejection(status, name)):
            fail(f"cannot add {name}: {reason}")


def _check_running(status: Status, members: Collection[str]) -> None:
    """Fail if one of these members is down. Adding it again would change nothing."""
    for node in status["nodes"]:
        if node["id"] in members and is_down(node):
            fail(
                f"cannot add {node['id']}: it is already a member, but cannot be reached ({why(node['reason'])}). "
                "Start "
                "its broker. If the broker is running, its log shows why it cannot connect. Nothing was changed"
            )


def _is_usable(plan: Plan, status: Status, name: str) -> bool:
    """Return whether a member is running. A voter must also be up to date before it adds any fault tolerance."""
    node = next((node for node in status["nodes"] if node["id"] == name), None)
    return node is not None and not (is_down(node) or (node["copy"] and name in plan["voters"]))


def _leaving(status: Status) -> list[str]:
    return [node["id"] for node in status["nodes"] if node["standing"] == NodeStanding.LEAVES]


def _down(status: Status) -> list[str]:
    """Return the unreachable members. A removed node of an older version still responds, but cannot tell."""
    return [] if removed(status) else [node["id"] for node in status["nodes"] if not node["reachable"]]


def _future_voters(plan: Plan) -> list[str]:
    return sorted({name for voters in plan["steps"] for name in voters} - set(plan["voters"]))


def _progress(plan: Plan, status: Status) -> str:
    """Describe what the change is waiting for, as in ``broker4: has 1.2 of 3.4 GiB, about 2 min left``."""
    nodes = [] if removed(status) else status["nodes"]
    found = [f"{node['id']}: {copied(node)}" for node in nodes if node["copy"]]
    found += [f"{node['id']} cannot be reached: {why(node['reason'])}" for node in nodes if is_down(node)]
    if found:
        return "; ".join(found)
    for node in nodes:
        if node["id"] in _future_voters(plan):
            return f"waiting for {node['id']}, which becomes a voter when {vote_condition(status, node)}"
    return "waiting for the cluster to commit the change"


def _added(plan: Plan, status: Status, names: Sequence[str]) -> Iterator[str]:
    """Describe the outcome of ``tq cluster add``."""
    voting = [name for name in names if name in plan["voters"]]
    if voting:
        yield f"{listed(voting)} {_are(voting, 'voter')}{_tolerance(plan, status)}"
    following = [name for name in names if name not in voting]
    if not following:
        return
    follows = f"{listed(following)} {_are(following, 'non-voting follower')}"
    away = [name for name in plan["voters"] if name in _down(status)]
    if not away:
        yield f"{follows}, on standby to replace a removed voter"
        return
    command = typed("tq cluster remove" + " {}" * len(away), *away)
    yield (
        f"{follows}. No voter is added while {listed(away)} cannot be reached. To replace {listed(away)} "
        f"permanently, run `{command}`"
    )


def _tolerance(plan: Plan, status: Status) -> str:
    """Return a sentence about the cluster's fault tolerance, or nothing if the status came from a removed node."""
    if removed(status):
        return ""
    return f". The cluster {may_lose(_spare(plan['voters'], _down(status)))}"


def _table(plan: Plan, down: list[str], dry_run: bool) -> Iterator[str]:
    """Show the number of voters at each stage, and how many may fail in addition to those that are down."""
    stay_down = [node for node in down if node not in plan["replaced"]]
    *between, last = plan["steps"] or [plan["voters"]]
    worst = min(between, key=lambda voters: (_spare(voters, down), len(voters)), default=None)
    yield f"  {'stage':10}{'voters':>6}{'failures tolerated':>20}"
    for when, voters, away in (
        ("now", plan["voters"], down),
        ("during", worst, down),
        ("after", last, stay_down),
    ):
        if voters is not None:
            yield f"  {when:10}{len(voters):>6}{_spare(voters, away):>20}"
    if stay_down:
        yield f"{listed(stay_down)} cannot be reached"
    if dry_run and plan["replaced"]:
        yield f"the old data directory of {listed(plan['replaced'])} would be permanently discarded"


def _spare(voters: list[str], down: Collection[str]) -> int:
    return max(0, sum(1 for voter in voters if voter not in down) - len(voters) // 2 - 1)


def _are(names: list[str], noun: str) -> str:
    """Return "is a NOUN" or "are NOUNs", to follow a list of ``names``."""
    return f"is a {noun}" if len(names) == 1 else f"are {noun}s"
