"""``tq cluster roll``: a command of yours restarts one node after the other, while the cluster works.

Nothing is kept from run to run: the status of the cluster tells who is left. Who runs another build than the rest, and
has started after all of them, was upgraded. Otherwise nobody can tell, and all are restarted: once too often harms
nobody, once too few does. Names on the command line decide it themselves, and a run that stops proposes them.
"""

from __future__ import annotations

import re
import shlex
from typing import Annotated, Any, Final, NoReturn

import attrs
import typer

from tq.cli import times, wait_ready
from tq.cli.base import (
    FAILED,
    INTERRUPTED,
    USAGE,
    Brokers,
    Common,
    DryRun,
    Timeout,
    Verbose,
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
from tq.cli.wait_ready import Status
from tq.errors import TqError
from tq.model.enums import listed
from tq.protocol.addresses import parse_one
from tq.util.shell_quote import command as typed

Node = dict[str, Any]
SILENT_S: Final = 10.0
"""What a node is waited for is told after so long."""
ELECTED_S: Final = 3.0
"""So long it may take until all have heard of a new leader."""
_PLACE: Final = re.compile(r"\{(host|id|address)\}")
_PLAIN: Final = re.compile(r"(?!-)[\w.:%\[\]/+=,-]+", re.ASCII)
"""No option, and one word however many shells read it: ssh gives what it gets to another one."""


@reports_errors
def roll(
    context: typer.Context,
    command: Annotated[
        str,
        typer.Argument(
            metavar="COMMAND",
            help="Quoted shell command that restarts one node. The placeholders {host}, {id} and {address} are "
            "replaced with the node's values.",
        ),
    ],
    nodes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NODE",
            help="IDs of the nodes to restart. [default: all reachable nodes that are not yet upgraded]",
            autocompletion=completion.completes(completion.nodes),
        ),
    ] = None,
    within: Annotated[
        str,
        typer.Option("--within", metavar="DURATION", help="Maximum time to wait for each restarted node to catch up."),
    ] = "10m",
    dry_run: DryRun = False,
    yes: Yes = False,
    brokers: Brokers = None,
    verbose: Verbose = False,
    timeout: Timeout = 30.0,
) -> None:
    """Perform a rolling restart or upgrade while the cluster stays available.

    COMMAND runs in a shell on this machine, once for each node. The leader goes last, and transfers leadership before
    it restarts. After each restart, tq waits until the nodes are up to date. If COMMAND fails or a node does not catch
    up in time, tq stops and prints the command that resumes the rollout.

    Example: tq cluster roll 'ssh {host} sudo upgrade-tq'
    """
    here = world(context)
    patience = times.seconds("--within", within) or 0.0
    with connect(context, Common(brokers, verbose=verbose, timeout=timeout)) as client:
        found = wait_ready.uniform(client.cluster_status())
        if _astray(found, 0):
            found = wait_ready.wait(here, client, _astray, ELECTED_S, SILENT_S)[0] or found
        rolling = Rolling(here, client, command, nodes or [], patience, 0 if verbose else SILENT_S, found)
        rolling.check()
        plan = "\n".join(f"{node['id']}: {filled(command, node)}" for node in rolling.left())
        if dry_run:
            echo(plan)
            return
        if not yes:
            say(plan)
        confirm(context, yes, "Run these commands, one node at a time?")
        rolling.run()


class Stopped(Exception):
    """A turn did not end as it must; the message says why."""


@attrs.define
class Rolling:
    """
    Attributes:
        names: of nodes; none: all that are left.
        found: the last status.
        done: whose turn is over.
        upgraded: by a run before, as far as can be told: their turn comes only if the others get another version.
    """

    here: World
    client: Any
    command: str
    names: list[str]
    within_s: float
    silent_s: float
    found: Status
    done: list[str] = attrs.field(factory=list)
    upgraded: set[str] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.upgraded = _upgraded(self.found["nodes"])

    def check(self) -> None:
        """Fail where nothing can begin, and say what may surprise."""
        nodes = self.found["nodes"]
        ids = _ids(nodes)
        for name in self.names:
            if name not in ids:
                fail(
                    f"the cluster has no node {name}. Its nodes are {listed(ids)}. If {name} is part of COMMAND, put "
                    "the whole command in quotes",
                    USAGE,
                )
        if len(ids) > 1 and not _PLACE.search(self.command):
            fail(
                "COMMAND would be identical for every node. Include one of the placeholders {host}, {id} or {address}",
                USAGE,
            )
        left = self.left()
        if not self._can_spare(left[0]):
            down = [node["id"] for node in nodes if not node["reachable"]]
            way = (
                [
                    f"Start {listed(down)}, or restart the unreachable nodes first with: "
                    f"{self._again([*down, *_ids(left)])}"
                ]
                if down
                else []
            )
            fail(
                "\n".join(
                    [
                        "cannot start a rolling restart: the cluster would have no quorum while a node restarts. "
                        "Nothing was changed",
                        *_status(self.found),
                        *way,
                    ]
                )
            )
        if len(self._voters) == 1:
            only = "the only node" if len(ids) == 1 else "the only voter"
            say(f"{self._voters[0]} is {only}, so clients and workers will wait while it restarts")
        for node in nodes:
            if self.names or node in left:
                continue
            if node["reachable"]:
                say(
                    f"{node['id']} already runs {_build(node)}. It is restarted only if the other nodes are upgraded "
                    "to a different version"
                )
            else:
                say(f"skipping {node['id']}, because it cannot be reached")

    def left(self) -> list[Node]:
        """Whose turn is to come: first who is down, for that costs nothing, and the leader last."""
        builds = {node["id"]: _build(node) for node in self.found["nodes"]}

        def is_left(node: Node) -> bool:
            if self.names:
                return node["id"] in self.names
            is_old = node["id"] not in self.upgraded or (self.done and builds[node["id"]] != builds[self.done[-1]])
            return bool(is_old and node["reachable"])

        left = [node for node in self.found["nodes"] if node["id"] not in self.done and is_left(node)]
        return sorted(left, key=lambda node: (node["reachable"], self._leads(node)))

    def run(self) -> None:
        """All turns. Ends the program where one goes wrong, with what to do then."""
        while left := self.left():
            node = left[0]
            try:
                self._turn(node)
            except (Stopped, TqError) as error:
                self._stop(node, str(error), FAILED)
            except KeyboardInterrupt:
                self._stop(node, f"interrupted. The command may still be running on {node['id']}", INTERRUPTED)
            self.done.append(node["id"])

    def _turn(self, node: Node) -> None:
        id, was = node["id"], _build(node)
        others = _ids([other for other in self.found["nodes"] if other["reachable"] and other is not node])
        if not self._can_spare(node):
            raise Stopped(f"cannot restart {id}: the cluster would lose its quorum")
        if len(self._voters) > 1 and self._leads(node):
            self.client.transfer_leadership()
        if node["reachable"]:
            self._wait(others)
        begun = self.here.now()
        code = self.here.shell(filled(self.command, node))
        if code:
            raise Stopped(f"the command for {id} failed with exit code {code}")
        self._wait([*others, id], id, begun)
        now = next(_build(other) for other in self.found["nodes"] if other["id"] == id)
        before = "" if not node["reachable"] else " (unchanged)" if was == now else f" (was {was})"
        say(f"{id} restarted with version {now}{before} and was up to date after {times.span(self.here.now() - begun)}")

    def _wait(self, ids: list[str], restarted: str = "", begun: float = 0.0) -> None:
        """Until these are up to date, and this one has started since then."""

        def missing(found: Status, news: int) -> str:
            nodes = [node for node in found["nodes"] if node["id"] in ids]
            for node in nodes:
                if node["id"] == restarted and (lacking := self._lacking(found, node, begun)):
                    return lacking
            return wait_ready.missing({**found, "nodes": nodes}, None, news)

        found, lacking = wait_ready.wait(self.here, self.client, missing, self.within_s, self.silent_s)
        self.found = found or self.found
        if lacking:
            raise Stopped(f"the nodes were not up to date within {times.span(self.within_s)}: {lacking}")

    def _lacking(self, found: Status, node: Node, begun: float) -> str:
        if not node["reachable"]:
            return f"{node['id']} cannot be reached: {node['reason']}"
        if node["uptime_ms"] >= (self.here.now() - begun) * 1000:
            return f"{node['id']} has not restarted since its command was run"
        if node["leader"] != found["cluster"]["leader"]:
            return f"{node['id']} is not following the leader yet"
        return ""

    def _leads(self, node: Node) -> bool:
        return bool(node["id"] == self.found["cluster"]["leader"])

    def _can_spare(self, node: Node) -> bool:
        is_needed = node["reachable"] and node["id"] in self._voters
        return not is_needed or len(self._voters) == 1 or self.found["may_lose"] > 0

    @property
    def _voters(self) -> list[str]:
        return [node["id"] for node in self.found["nodes"] if not node.get("joining")]

    def _stop(self, node: Node, why: str, code: int) -> NoReturn:
        """Say how things are, and how to go on."""
        try:
            self.found = wait_ready.uniform(self.client.cluster_status())
            state = _status(self.found)
        except TqError as error:
            state = [error.message]
        left = list(dict.fromkeys([node["id"], *_ids(self.left())]))
        done = f"Restarted: {listed(self.done)}. " if self.done else ""
        way = f"{done}Remaining: {listed(left)}. When {node['id']} is healthy, resume with: {self._again(left)}"
        fail("\n".join([why, *state, way]), code)

    def _again(self, names: list[str]) -> str:
        return typed("tq cluster roll {}" + " {}" * len(names), self.command, *names)


def filled(command: str, node: Node) -> str:
    """The command for this node. Fails where what the node is called cannot stand in one."""
    from tq.config import EVERY_ADDRESS

    host, _port = parse_one(node["address"])
    values = {"host": host, "id": node["id"], "address": node["address"]}

    def value(place: re.Match[str]) -> str:
        name, text = place[1], values[place[1]]
        if not _PLAIN.fullmatch(text) or (name != "id" and host in EVERY_ADDRESS):
            fail(
                f"cannot substitute {text!r} for {{{name}}} of {node['id']}: it is a wildcard address or is not safe "
                f"in a shell command. Use a different placeholder ({{host}}, {{id}} or {{address}})"
            )
        return shlex.quote(text)

    return _PLACE.sub(value, command)


def _astray(found: Status, _news: int) -> str:
    """Who runs, and does not follow the leader."""
    leader = found["cluster"]["leader"]
    return ", ".join(node["id"] for node in found["nodes"] if node["reachable"] and node["leader"] != leader)


def _upgraded(nodes: list[Node]) -> set[str]:
    """Who runs another build than the rest, and has started after all of them."""
    up = sorted((node for node in nodes if node["reachable"]), key=lambda node: int(node["uptime_ms"]))
    new = [node for node in up if _build(node) == _build(up[0])]
    return {node["id"] for node in new} if new == up[: len(new)] and len(new) < len(up) else set()


def _build(node: Node) -> str:
    """As ``tq --version`` says it."""
    return f"{node['version']} ({node['revision']})" if node["revision"] else str(node["version"])


def _status(found: Status) -> list[str]:
    """As ``tq cluster-status`` tells it."""
    from tq.observability.diagnostics import problems_of
    from tq.observability.node_diagnostics import headline

    return [headline(found), *(str(problem) for problem in problems_of(found, (), None) if problem.about)]


def _ids(nodes: list[Node]) -> list[str]:
    return [node["id"] for node in nodes]
