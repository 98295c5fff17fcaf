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
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_USAGE,
    Brokers,
    CliEnv,
    CommonOptions,
    DryRun,
    Timeout,
    Verbose,
    Yes,
    confirm,
    connect,
    fail,
    get_env,
    reports_errors,
)
from tq.cli.console import echo, print_message
from tq.cli.options import completion
from tq.cli.wait_ready import Status
from tq.errors import TqError
from tq.model.enums import join_names
from tq.protocol.addresses import parse_one
from tq.util.shell_quote import command as typed

Node = dict[str, Any]
PROGRESS_DELAY_S: Final = 10.0
"""What a node is waited for is told after so long."""
ELECTION_TIMEOUT_S: Final = 3.0
"""So long it may take until all have heard of a new leader."""
_PLACEHOLDER: Final = re.compile(r"\{(host|id|address)\}")
_SAFE_WORD: Final = re.compile(r"(?!-)[\w.:%\[\]/+=,-]+", re.ASCII)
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
            autocompletion=completion.make_completer(completion.list_nodes),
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
    here = get_env(context)
    patience = times.parse_duration("--within", within) or 0.0
    with connect(context, CommonOptions(brokers, verbose=verbose, timeout=timeout)) as client:
        found = wait_ready.normalize_status(client.cluster_status())
        if _describe_non_followers(found, 0):
            found = (
                wait_ready.wait_until_ready(
                    here, client, _describe_non_followers, ELECTION_TIMEOUT_S, PROGRESS_DELAY_S
                )[0]
                or found
            )
        rolling = RollingRestart(
            here, client, command, nodes or [], patience, 0 if verbose else PROGRESS_DELAY_S, found
        )
        rolling.check()
        plan = "\n".join(f"{node['id']}: {expand_command(command, node)}" for node in rolling.list_remaining())
        if dry_run:
            echo(plan)
            return
        if not yes:
            print_message(plan)
        confirm(context, yes, "Run these commands, one node at a time?")
        rolling.run()


class RestartFailed(Exception):
    """A turn did not end as it must; the message says why."""


@attrs.define
class RollingRestart:
    """
    Attributes:
        names: of nodes; none: all that are left.
        found: the last status.
        done: whose turn is over.
        upgraded: by a run before, as far as can be told: their turn comes only if the others get another version.
    """

    env: CliEnv
    client: Any
    command: str
    selected_ids: list[str]
    timeout_s: float
    progress_delay_s: float
    status: Status
    restarted_ids: list[str] = attrs.field(factory=list)
    upgraded_ids: set[str] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.upgraded_ids = _find_upgraded(self.status["nodes"])

    def check(self) -> None:
        """Fail where nothing can begin, and say what may surprise."""
        nodes = self.status["nodes"]
        ids = _get_ids(nodes)
        for name in self.selected_ids:
            if name not in ids:
                fail(
                    f"the cluster has no node {name}. Its nodes are {join_names(ids)}. If {name} is part of COMMAND, put "
                    "the whole command in quotes",
                    EXIT_USAGE,
                )
        if len(ids) > 1 and not _PLACEHOLDER.search(self.command):
            fail(
                "COMMAND would be identical for every node. Include one of the placeholders {host}, {id} or {address}",
                EXIT_USAGE,
            )
        left = self.list_remaining()
        if not self._can_restart(left[0]):
            down = [node["id"] for node in nodes if not node["reachable"]]
            way = (
                [
                    f"Start {join_names(down)}, or restart the unreachable nodes first with: "
                    f"{self._format_resume_command([*down, *_get_ids(left)])}"
                ]
                if down
                else []
            )
            fail(
                "\n".join(
                    [
                        "cannot start a rolling restart: the cluster would have no quorum while a node restarts. "
                        "Nothing was changed",
                        *_describe_status(self.status),
                        *way,
                    ]
                )
            )
        if len(self._voters) == 1:
            only = "the only node" if len(ids) == 1 else "the only voter"
            print_message(f"{self._voters[0]} is {only}, so clients and workers will wait while it restarts")
        for node in nodes:
            if self.selected_ids or node in left:
                continue
            if node["reachable"]:
                print_message(
                    f"{node['id']} already runs {_format_build(node)}. It is restarted only if the other nodes are upgraded "
                    "to a different version"
                )
            else:
                print_message(f"skipping {node['id']}, because it cannot be reached")

    def list_remaining(self) -> list[Node]:
        """Whose turn is to come: first who is down, for that costs nothing, and the leader last."""
        builds = {node["id"]: _format_build(node) for node in self.status["nodes"]}

        def is_left(node: Node) -> bool:
            if self.selected_ids:
                return node["id"] in self.selected_ids
            is_old = node["id"] not in self.upgraded_ids or (
                self.restarted_ids and builds[node["id"]] != builds[self.restarted_ids[-1]]
            )
            return bool(is_old and node["reachable"])

        left = [node for node in self.status["nodes"] if node["id"] not in self.restarted_ids and is_left(node)]
        return sorted(left, key=lambda node: (node["reachable"], self._is_leader(node)))

    def run(self) -> None:
        """All turns. Ends the program where one goes wrong, with what to do then."""
        while left := self.list_remaining():
            node = left[0]
            try:
                self._restart(node)
            except (RestartFailed, TqError) as error:
                self._abort(node, str(error), EXIT_FAILED)
            except KeyboardInterrupt:
                self._abort(node, f"interrupted. The command may still be running on {node['id']}", EXIT_INTERRUPTED)
            self.restarted_ids.append(node["id"])

    def _restart(self, node: Node) -> None:
        id, was = node["id"], _format_build(node)
        others = _get_ids([other for other in self.status["nodes"] if other["reachable"] and other is not node])
        if not self._can_restart(node):
            raise RestartFailed(f"cannot restart {id}: the cluster would lose its quorum")
        if len(self._voters) > 1 and self._is_leader(node):
            self.client.transfer_leadership()
        if node["reachable"]:
            self._wait_up_to_date(others)
        begun = self.env.now()
        code = self.env.run_shell(expand_command(self.command, node))
        if code:
            raise RestartFailed(f"the command for {id} failed with exit code {code}")
        self._wait_up_to_date([*others, id], id, begun)
        now = next(_format_build(other) for other in self.status["nodes"] if other["id"] == id)
        before = "" if not node["reachable"] else " (unchanged)" if was == now else f" (was {was})"
        print_message(
            f"{id} restarted with version {now}{before} and was up to date after {times.format_duration(self.env.now() - begun)}"
        )

    def _wait_up_to_date(self, ids: list[str], restarted: str = "", begun: float = 0.0) -> None:
        """Until these are up to date, and this one has started since then."""

        def missing(found: Status, news: int) -> str:
            nodes = [node for node in found["nodes"] if node["id"] in ids]
            for node in nodes:
                if node["id"] == restarted and (lacking := self._describe_restart_wait(found, node, begun)):
                    return lacking
            return wait_ready.describe_unready({**found, "nodes": nodes}, None, news)

        found, lacking = wait_ready.wait_until_ready(
            self.env, self.client, missing, self.timeout_s, self.progress_delay_s
        )
        self.status = found or self.status
        if lacking:
            raise RestartFailed(
                f"the nodes were not up to date within {times.format_duration(self.timeout_s)}: {lacking}"
            )

    def _describe_restart_wait(self, found: Status, node: Node, begun: float) -> str:
        if not node["reachable"]:
            return f"{node['id']} cannot be reached: {node['reason']}"
        if node["uptime_ms"] >= (self.env.now() - begun) * 1000:
            return f"{node['id']} has not restarted since its command was run"
        if node["leader"] != found["cluster"]["leader"]:
            return f"{node['id']} is not following the leader yet"
        return ""

    def _is_leader(self, node: Node) -> bool:
        return bool(node["id"] == self.status["cluster"]["leader"])

    def _can_restart(self, node: Node) -> bool:
        is_needed = node["reachable"] and node["id"] in self._voters
        return not is_needed or len(self._voters) == 1 or self.status["may_lose"] > 0

    @property
    def _voters(self) -> list[str]:
        return [node["id"] for node in self.status["nodes"] if not node.get("joining")]

    def _abort(self, node: Node, why: str, code: int) -> NoReturn:
        """Say how things are, and how to go on."""
        try:
            self.status = wait_ready.normalize_status(self.client.cluster_status())
            state = _describe_status(self.status)
        except TqError as error:
            state = [error.message]
        left = list(dict.fromkeys([node["id"], *_get_ids(self.list_remaining())]))
        done = f"Restarted: {join_names(self.restarted_ids)}. " if self.restarted_ids else ""
        way = f"{done}Remaining: {join_names(left)}. When {node['id']} is healthy, resume with: {self._format_resume_command(left)}"
        fail("\n".join([why, *state, way]), code)

    def _format_resume_command(self, names: list[str]) -> str:
        return typed("tq cluster roll {}" + " {}" * len(names), self.command, *names)


def expand_command(command: str, node: Node) -> str:
    """The command for this node. Fails where what the node is called cannot stand in one."""
    from tq.config import WILDCARD_HOSTS

    host, _port = parse_one(node["address"])
    values = {"host": host, "id": node["id"], "address": node["address"]}

    def value(place: re.Match[str]) -> str:
        name, text = place[1], values[place[1]]
        if not _SAFE_WORD.fullmatch(text) or (name != "id" and host in WILDCARD_HOSTS):
            fail(
                f"cannot substitute {text!r} for {{{name}}} of {node['id']}: it is a wildcard address or is not safe "
                f"in a shell command. Use a different placeholder ({{host}}, {{id}} or {{address}})"
            )
        return shlex.quote(text)

    return _PLACEHOLDER.sub(value, command)


def _describe_non_followers(found: Status, _news: int) -> str:
    """Who runs, and does not follow the leader."""
    leader = found["cluster"]["leader"]
    return ", ".join(node["id"] for node in found["nodes"] if node["reachable"] and node["leader"] != leader)


def _find_upgraded(nodes: list[Node]) -> set[str]:
    """Who runs another build than the rest, and has started after all of them."""
    up = sorted((node for node in nodes if node["reachable"]), key=lambda node: int(node["uptime_ms"]))
    new = [node for node in up if _format_build(node) == _format_build(up[0])]
    return {node["id"] for node in new} if new == up[: len(new)] and len(new) < len(up) else set()


def _format_build(node: Node) -> str:
    """As ``tq --version`` says it."""
    return f"{node['version']} ({node['revision']})" if node["revision"] else str(node["version"])


def _describe_status(found: Status) -> list[str]:
    """As ``tq cluster-status`` tells it."""
    from tq.observability.diagnostics import list_problems
    from tq.observability.node_diagnostics import format_headline

    return [format_headline(found), *(str(problem) for problem in list_problems(found, (), None) if problem.about)]


def _get_ids(nodes: list[Node]) -> list[str]:
    return [node["id"] for node in nodes]
