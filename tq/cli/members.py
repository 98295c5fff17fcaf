"""``tq cluster add`` and ``tq cluster remove``: nodes come and go while the cluster works.

Whoever leads goes on with what was asked for, also when the command has ended. It only asks, and looks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Annotated, Any, Final

import typer

from tq.cli import known, show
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
from tq.cli.out import echo, say
from tq.cli.ready import POLL_S, uniform
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, Unsupported
from tq.nodes import copied, removed
from tq.words import NOT_TRIED, listed

ARRIVES_S: Final = 5.0
"""So long a broker that was just started may take until the cluster has heard of it."""

ANSWERS_S: Final = 15.0
"""So long the cluster may take to find out that it cannot reach one: where packets are dropped, a try takes 5 s."""

TELL_S: Final = 5.0
"""How often it is told how far they are."""

Plan = dict[str, Any]


@reports_errors
def add(
    context: typer.Context,
    nodes: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE", help="Id of a new node whose broker runs.", autocompletion=known.completes(known.newcomers)
        ),
    ],
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Add new nodes to a cluster that works.

    First start their brokers, each with an empty data directory and a configuration whose cluster.peers names nodes
    of the cluster: they wait to be added. tq config init --add writes what they need.

    A new node fetches everything from the others. New nodes get a vote in pairs, ten seconds after both are up to date:
    one becomes three, three become five. A single one stays a spare, which takes the place of a node that is removed.

    A machine may also take over the name of one that lost its disk: this command asks whether to give up the old
    data directory.

    This command shows how far they are, and may be ended with Ctrl-C: the cluster goes on by itself.

    Example: tq cluster add broker4 broker5
    """
    with connect(context, common) as client:
        change = Change(world(context), client, common, nodes)
        change.await_newcomers()
        plan = change.plan(add=nodes)
        if change.is_settled(plan, dry_run):
            return
        replaced = plan["replaced"]
        for node in replaced:
            empty = f"{node} is a member, and has come with an empty data directory"
            confirm(context, yes, f"{empty}. Give up its old one for good?")
        if new := [node for node in nodes if node not in replaced]:
            confirm(context, yes, f"Add {listed(new)}?")
        again = set(replaced) & set(plan["voters"])
        for node in nodes:
            change.ask(lambda node=node: client.add_node(node))  # type: ignore[misc]
        plan = change.follow(
            lambda plan: (
                set(nodes) <= set(plan["members"])
                and again <= set(plan["voters"])
                and not plan["steps"]
                and not set(replaced) & set(change.down())
            )
        )
        voting = [node for node in nodes if node in plan["voters"]]
        following = [node for node in nodes if node not in voting]
        if voting:
            say(f"{listed(voting)} vote{_s(voting)}; {change.may_fail(plan)}")
        if following:
            say(f"{listed(following)} follow{_s(following)} without a vote{change.why_no_vote(plan)}")


@reports_errors
def remove(
    context: typer.Context,
    nodes: Annotated[
        list[str],
        typer.Argument(metavar="NODE", help="Id of a node.", autocompletion=known.completes(known.nodes)),
    ],
    dry_run: DryRun = False,
    yes: Yes = False,
    common: Common = COMMON,
) -> None:
    """Let nodes leave the cluster, whether they run or not.

    If one has a vote, a node without one takes its place first, as soon as that is up to date. Stop its broker when
    this command says so. Its data directory never counts again.

    It may be ended with Ctrl-C: the cluster goes on by itself.

    Example: tq cluster remove broker2
    """
    with connect(context, common) as client:
        change = Change(world(context), client, common, nodes)
        plan = change.plan(remove=nodes)
        if change.is_settled(plan, dry_run):
            return
        confirm(context, yes, f"Remove {listed(nodes)}?")
        for node in nodes:
            change.ask(lambda node=node: client.remove_node(node))  # type: ignore[misc]
        plan = change.follow(lambda plan: not set(nodes) & set(plan["members"]))
        brokers = "its broker" if len(nodes) == 1 else "their brokers"
        members = "is no member" if len(nodes) == 1 else "are no members"
        until = sorted({id for voters in plan["steps"] for id in voters} - set(plan["voters"]))
        soon = f" until {listed(until)} vote{_s(until)}" if until else ""
        say(f"{listed(nodes)} {members} any more: stop {brokers}; {change.may_fail(plan)}{soon}")


class Change:
    """What is asked of the cluster for these nodes."""

    def __init__(self, here: World, client: Any, common: Common, nodes: list[str]) -> None:
        self._here = here
        self._client = client
        self._common = common
        self._nodes = nodes

    def await_newcomers(self) -> None:
        """For a moment, and until it is known whether those that came can be reached: what is wrong then is said by the
        refusal."""
        begun, is_tried = self._here.now(), True
        while self._here.now() < begun + (ARRIVES_S if is_tried else ANSWERS_S):
            nodes = uniform(self._client.cluster_status())["nodes"]
            found = [new for node in nodes for new in [node, *(node["newcomers"] or ())] if new["id"] in self._nodes]
            if {new["id"] for new in found if new["reachable"]} == set(self._nodes):
                return
            is_tried = not any(str(new.get("reason")).startswith(NOT_TRIED) for new in found)
            self._here.pause(POLL_S)

    def plan(self, **changes: list[str]) -> Plan:
        try:
            found: Plan = self.ask(lambda: self._client.plan_nodes(**changes))
        except Unsupported as error:
            fail(f"{error.message}. Upgrade the nodes first: tq cluster roll")
        return found

    def down(self) -> list[str]:
        """None, if a node answers that was just removed: it reaches nobody."""
        status = uniform(self._client.cluster_status())
        return [] if removed(status) else [node["id"] for node in status["nodes"] if not node["reachable"]]

    def may_fail(self, plan: Plan) -> str:
        """Those that it is about are not taken for dead: one that was given its vote has just answered."""
        count = _spare(plan["voters"], set(self.down()) - set(self._nodes))
        return f"{count or 'no'} node{'' if count == 1 else 's'} may fail"

    def ask(self, request: Callable[[], Any]) -> Any:
        """As often as the change before is not decided yet."""
        end = self._here.now() + self._common.timeout
        while True:
            try:
                return request()
            except Backpressure as error:
                if self._here.now() >= end:
                    raise
                self._here.pause(error.retry_after or POLL_S)

    def is_settled(self, plan: Plan, dry_run: bool) -> bool:
        """Show what would come of it. Returns whether that was all."""
        if self._common.output is not Format.TABLE:
            show.document(plan, self._common.output)
        else:
            for line in _table(plan, self.down(), dry_run):
                (echo if dry_run else say)(line)
        return dry_run

    def follow(self, is_done: Callable[[Plan], bool]) -> Plan:
        """Until it is so."""
        tell_at = self._here.now()
        try:
            while True:
                try:
                    plan: Plan = self._client.plan_nodes()
                    if is_done(plan):
                        return plan
                    if self._here.now() >= tell_at and (progress := self._progress()):
                        say(progress)
                        tell_at = self._here.now() + TELL_S
                except (Backpressure, BrokerUnavailable, NotLeader):
                    pass  # another leads in a moment, and goes on
                self._here.pause(POLL_S)
        except KeyboardInterrupt:
            fail("the cluster goes on by itself: tq cluster-status shows how far it is", INTERRUPTED)

    def _progress(self) -> str:
        """``broker4 has 1.2 of 3.4 GiB, about 2 min left``; else for whom it may have to wait."""
        nodes = uniform(self._client.cluster_status())["nodes"]
        copies = [f"{node['id']} {copied(node)}" for node in nodes if node["id"] in self._nodes and copied(node)]
        down = [node["id"] for node in nodes if node["id"] not in self._nodes and not node["reachable"]]
        return "; ".join(copies) or (f"{listed(down)} cannot be reached" if down else "")

    def why_no_vote(self, plan: Plan) -> str:
        down = self.down()
        away = [node for node in plan["voters"] if node in down]
        return f" as long as {listed(away)} cannot be reached" if away else ", as a spare"


def _table(plan: Plan, down: list[str], dry_run: bool) -> Iterator[str]:
    """How many vote, and how many of them may fail beside those that are down."""
    stay_down = [node for node in down if node not in plan["replaced"]]
    *between, last = plan["steps"] or [plan["voters"]]
    worst = min(between, key=lambda voters: (_spare(voters, down), len(voters)), default=None)
    yield f"  {'':10}{'vote':>6}{'may fail':>11}"
    for when, voters, away in (
        ("now", plan["voters"], down),
        ("meanwhile", worst, down),
        ("afterwards", last, stay_down),
    ):
        if voters is not None:
            yield f"  {when:10}{len(voters):>6}{_spare(voters, away):>11}"
    if stay_down:
        yield f"{listed(stay_down)} cannot be reached"
    if dry_run and plan["replaced"]:
        yield f"the old data directory of {listed(plan['replaced'])} would be given up for good"


def _spare(voters: list[str], down: Collection[str]) -> int:
    return max(0, sum(1 for voter in voters if voter not in down) - len(voters) // 2 - 1)


def _s(names: list[str]) -> str:
    """Of the verb."""
    return "s" if len(names) == 1 else ""
