"""``tq cluster roll``: restart one node at a time with a user-supplied command while the cluster stays available.

No state is stored between runs. The cluster status shows which nodes remain: a node counts as upgraded if it runs a
different build from the other nodes and started after all of them. If that is ambiguous, every node is restarted,
because an extra restart is harmless and a missed one is not. Node IDs on the command line override this, and an aborted
run prints the IDs to resume with.
"""

from __future__ import annotations  # noqa: TID253 - A field's type must stay unloaded.

import re
import shlex
from typing import Annotated, Final, NoReturn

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
    is_on_command_line,
)
from tq.cli.console import echo, print_message
from tq.cli.options import completion
from tq.errors import TqError
from tq.model.enums import join_names
from tq.model.status import ClusterStatus, NodeStatus, list_catching_up
from tq.protocol.addresses import parse_one
from tq.util.shell_quote import command as quote_command
lazy from tq.client.sync_client import Client
lazy from tq.config import WILDCARD_HOSTS
lazy from tq.diagnosis.inspection import list_problems
lazy from tq.diagnosis.nodes import format_headline

PROGRESS_DELAY_S: Final = 10.0
"""How long to wait for a node before printing what is being waited for."""
ELECTION_TIMEOUT_S: Final = 3.0
"""How long all nodes may take to learn of a new leader."""
_PLACEHOLDER: Final = re.compile(r"\{(host|id|address)\}")
_SAFE_WORD: Final = re.compile(r"(?!-)[\w.:%\[\]/+=,-]+", re.ASCII)
"""A value that is not an option and stays one word even when ssh passes it to a second shell."""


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
    up in time, tq stops and prints the command that resumes the rollout. Without --within, tq also waits for as long as
    a node makes progress in copying the cluster's data.

    Example: tq cluster roll 'deploy/install.sh upgrade {host}'
    """
    env = get_env(context)
    timeout_s = times.parse_duration("--within", within) or 0.0
    with connect(context, CommonOptions(brokers, verbose=verbose, timeout=timeout)) as client:
        status = _fetch_status_after_election(env, client)
        rolling = RollingRestart(
            env,
            client,
            command,
            selected_ids=nodes or [],
            timeout_s=timeout_s,
            waits_for_copies=not is_on_command_line(context, "within"),
            progress_delay_s=0 if verbose else PROGRESS_DELAY_S,
            status=status,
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
    """A node could not be restarted or did not catch up. The message gives the reason."""


@attrs.define
class RollingRestart:
    """The state of one rolling restart.

    Attributes:
        command: The shell command, with placeholders.
        selected_ids: The nodes to restart. If empty, all nodes that are not upgraded yet.
        status: The most recent cluster status.
        restarted_ids: The nodes that this run has restarted.
        upgraded_ids: The nodes that an earlier run appears to have upgraded. They are restarted only if the other nodes
            end up with a different version.
    """

    env: CliEnv
    client: Client
    command: str
    selected_ids: list[str]
    timeout_s: float
    waits_for_copies: bool
    progress_delay_s: float
    status: ClusterStatus
    restarted_ids: list[str] = attrs.field(factory=list)
    upgraded_ids: set[str] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.upgraded_ids = _find_upgraded(self.status["nodes"])

    def check(self) -> None:
        """Validate a rolling restart before any node is restarted.

        Exit with an error if a selected node does not exist, if the shell command has no per-node placeholder, or if
        restarting the first node would cost the cluster its quorum. Otherwise, warn about any downtime and about nodes
        that will be skipped.
        """
        nodes = self.status["nodes"]
        ids = _get_ids(nodes)
        for name in self.selected_ids:
            if name not in ids:
                fail(
                    f"the cluster has no node {name}. Its nodes are {join_names(ids)}. If {name} is part of COMMAND, "
                    "put the whole command in quotes",
                    EXIT_USAGE,
                )
        if len(ids) > 1 and not _PLACEHOLDER.search(self.command):
            fail(
                "COMMAND would be identical for every node. Include one of the placeholders {host}, {id} or {address}",
                EXIT_USAGE,
            )
        remaining = self.list_remaining()
        if not self._can_restart(remaining[0]):
            down = [node["id"] for node in nodes if not node["reachable"]]
            advice = (
                [
                    f"Start {join_names(down)}, or restart the unreachable nodes first with: "
                    f"{self._format_resume_command([*down, *_get_ids(remaining)])}"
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
                        *advice,
                    ]
                )
            )
        if len(self._voters) == 1:
            description = "the only node" if len(ids) == 1 else "the only voter"
            print_message(f"{self._voters[0]} is {description}, so clients and workers will wait while it restarts")
        for node in nodes:
            if self.selected_ids or node in remaining:
                continue
            if node["reachable"]:
                print_message(
                    f"{node['id']} already runs {_format_build(node)}. It is restarted only if the other nodes are "
                    "upgraded to a different version"
                )
            else:
                print_message(f"skipping {node['id']}, because it cannot be reached")

    def list_remaining(self) -> list[NodeStatus]:
        """Return the nodes that still have to be restarted, in order.

        Unreachable nodes come first, because restarting them does not reduce availability. The leader comes last.
        """
        builds = {node["id"]: _format_build(node) for node in self.status["nodes"]}

        def is_remaining(node: NodeStatus) -> bool:
            """Return whether a node needs a restart: it was selected, or else it is reachable and not yet upgraded."""
            if self.selected_ids:
                return node["id"] in self.selected_ids
            if not node["reachable"]:
                return False
            if node["id"] not in self.upgraded_ids:
                return True
            # An interrupted earlier run has upgraded this node. It needs another restart only if this run turns out to
            # install a different build.
            return bool(self.restarted_ids) and builds[node["id"]] != builds[self.restarted_ids[-1]]

        remaining = [
            node for node in self.status["nodes"] if node["id"] not in self.restarted_ids and is_remaining(node)
        ]
        return sorted(remaining, key=lambda node: (node["reachable"], self._is_leader(node)))

    def run(self) -> None:
        """Restart all remaining nodes. On a failure, exit with instructions for resuming."""
        while remaining := self.list_remaining():
            node = remaining[0]
            try:
                self._restart(node)
            except (RestartFailed, TqError) as error:
                self._abort(node, str(error), EXIT_FAILED)
            except KeyboardInterrupt:
                self._abort(node, f"interrupted. The command may still be running on {node['id']}", EXIT_INTERRUPTED)
            self.restarted_ids.append(node["id"])

    def _restart(self, node: NodeStatus) -> None:
        """Run the user's shell command to restart one node, and wait until the node has caught up with the leader.

        A leader transfers its leadership first. Raises ``RestartFailed`` if the restart would cost the cluster its
        quorum, if the command fails, or if the node does not catch up in time.
        """
        id, old_build = node["id"], _format_build(node)
        others = _get_ids([other for other in self.status["nodes"] if other["reachable"] and other is not node])
        if not self._can_restart(node):
            raise RestartFailed(f"cannot restart {id}: the cluster would lose its quorum")
        if len(self._voters) > 1 and self._is_leader(node):
            self.client.transfer_leadership()
        # The other nodes must be up to date before this one goes down, because they will form the quorum.
        if node["reachable"]:
            self._wait_up_to_date(others)
        started_at = self.env.now()
        exit_code = self.env.run_shell(expand_command(self.command, node))
        if exit_code:
            raise RestartFailed(f"the command for {id} failed with exit code {exit_code}")
        self._wait_up_to_date([*others, id], id, started_at)
        new_build = next(_format_build(other) for other in self.status["nodes"] if other["id"] == id)
        comparison = " (unchanged)" if old_build == new_build else f" (was {old_build})"
        if not node["reachable"]:  # The node was down before the restart, so its old build is unknown.
            comparison = ""
        print_message(
            f"{id} restarted with version {new_build}{comparison} and was up to date after "
            f"{times.format_duration(self.env.now() - started_at)}"
        )

    def _wait_up_to_date(self, ids: list[str], restarted_id: str = "", started_at: float = 0.0) -> None:
        """Wait until the nodes ``ids`` have caught up with the leader. Raises ``RestartFailed`` on timeout.

        If ``restarted_id`` is set, that node must also have restarted since the time ``started_at``.
        """

        def describe_unready_nodes(status: ClusterStatus, allowed_lag: int) -> str:
            """Return why the awaited nodes are not ready yet, or an empty string if they are."""
            nodes = [node for node in status["nodes"] if node["id"] in ids]
            for node in nodes:
                if node["id"] == restarted_id and (
                    unready_reason := self._describe_restart_wait(status, node, started_at)
                ):
                    return unready_reason
            return wait_ready.describe_unready({**status, "nodes": nodes}, required_nodes=None, allowed_lag=allowed_lag)

        status, unready_reason = wait_ready.wait_until_ready(
            self.env,
            self.client,
            describe_unready_nodes,
            self.timeout_s,
            self.progress_delay_s,
            waits_for_copies=self.waits_for_copies,
        )
        self.status = status or self.status
        if unready_reason:
            raise RestartFailed(
                f"the nodes were not up to date within {times.format_duration(self.timeout_s)}: {unready_reason}"
            )

    def _describe_restart_wait(self, status: ClusterStatus, node: NodeStatus, started_at: float) -> str:
        """Return why a restarted node is not back yet, or an empty string if it is."""
        if not node["reachable"]:
            return f"{node['id']} cannot be reached: {node['reason']}"
        if node["uptime_ms"] >= (self.env.now() - started_at) * 1000:
            return f"{node['id']} has not restarted since its command was run"
        if node["leader"] != status["cluster"]["leader"]:
            return f"{node['id']} is not following the leader yet"
        return ""

    def _is_leader(self, node: NodeStatus) -> bool:
        return bool(node["id"] == self.status["cluster"]["leader"])

    def _can_restart(self, node: NodeStatus) -> bool:
        """Return whether the cluster keeps its quorum without ``node``. A sole voter may always restart.

        ``may_lose`` is the number of further voter failures that the cluster tolerates. It omits the voters that are
        catching up, but a restart waits for those.
        """
        is_needed = node["reachable"] and node["id"] in self._voters
        if not is_needed or len(self._voters) == 1 or self.status["may_lose"] > 0:
            return True
        nodes, leader = self.status["nodes"], self.status["cluster"]["leader"]
        following = [other for other in nodes if other["id"] in self._voters and other["leader"] == leader]
        return bool(list_catching_up(nodes)) and 2 * (len(following) - 1) > len(self._voters)

    @property
    def _voters(self) -> list[str]:
        return [node["id"] for node in self.status["nodes"] if not node.get("joining")]

    def _abort(self, node: NodeStatus, reason: str, code: int) -> NoReturn:
        try:
            self.status = wait_ready.normalize_status(self.client.cluster_status())
            status_lines = _describe_status(self.status)
        except TqError as error:
            status_lines = [error.message]
        remaining = list(dict.fromkeys([node["id"], *_get_ids(self.list_remaining())]))
        progress = f"Restarted: {join_names(self.restarted_ids)}. " if self.restarted_ids else ""
        advice = (
            f"{progress}Remaining: {join_names(remaining)}. When {node['id']} is healthy, resume with: "
            f"{self._format_resume_command(remaining)}"
        )
        fail("\n".join([reason, *status_lines, advice]), code)

    def _format_resume_command(self, names: list[str]) -> str:
        return quote_command("tq cluster roll {}" + " {}" * len(names), self.command, *names)


def expand_command(command: str, node: NodeStatus) -> str:
    """Replace the placeholders with a node's values. Exits with an error if a value is not safe in a shell command."""
    host, _port = parse_one(node["address"])
    values = {"host": host, "id": node["id"], "address": node["address"]}

    def substitute(placeholder: re.Match[str]) -> str:
        name, text = placeholder[1], values[placeholder[1]]
        if not _SAFE_WORD.fullmatch(text) or (name != "id" and host in WILDCARD_HOSTS):
            fail(
                f"cannot substitute {text!r} for {{{name}}} of {node['id']}: it is a wildcard address or is not safe "
                f"in a shell command. Use a different placeholder ({{host}}, {{id}} or {{address}})"
            )
        return shlex.quote(text)

    return _PLACEHOLDER.sub(substitute, command)


def _fetch_status_after_election(env: CliEnv, client: Client) -> ClusterStatus:
    """Return the cluster status, after waiting briefly until all reachable nodes follow the same leader.

    Right after an election, some nodes have not learned of the new leader yet.
    """
    status = wait_ready.normalize_status(client.cluster_status())
    if not _describe_non_followers(status):
        return status
    later_status, _unready_reason = wait_ready.wait_until_ready(
        env, client, lambda polled, _allowed_lag: _describe_non_followers(polled), ELECTION_TIMEOUT_S, PROGRESS_DELAY_S
    )
    return later_status or status


def _describe_non_followers(status: ClusterStatus) -> str:
    """List the reachable nodes that are not following the current leader. Returns an empty string if there are none."""
    leader = status["cluster"]["leader"]
    return ", ".join(node["id"] for node in status["nodes"] if node["reachable"] and node["leader"] != leader)


def _find_upgraded(nodes: list[NodeStatus]) -> set[str]:
    """Return the IDs of the nodes that an earlier, interrupted rolling upgrade appears to have upgraded.

    The candidates are the reachable nodes that run the same build as the most recently started node. They count as
    upgraded if at least one reachable node runs another build, and if they all started later than every such node.
    Otherwise, the result is an empty set.
    """
    newest_first = sorted((node for node in nodes if node["reachable"]), key=lambda node: int(node["uptime_ms"]))
    with_newest_build = [node for node in newest_first if _format_build(node) == _format_build(newest_first[0])]
    have_started_last = with_newest_build == newest_first[: len(with_newest_build)]
    has_other_build = len(with_newest_build) < len(newest_first)
    return {node["id"] for node in with_newest_build} if have_started_last and has_other_build else set()


def _format_build(node: NodeStatus) -> str:
    """Format a node's version and revision as ``tq --version`` does."""
    return f"{node['version']} ({node['revision']})" if node["revision"] else str(node["version"])


def _describe_status(status: ClusterStatus) -> list[str]:
    """Return the lines that ``tq cluster-status`` shows for the cluster's overall health and for each node's problems.

    ``problem.about`` names the affected node. Problems of the whole cluster have no such name, and are left out.
    """
    return [format_headline(status), *(str(problem) for problem in list_problems(status, (), None) if problem.about)]


def _get_ids(nodes: list[NodeStatus]) -> list[str]:
    return [node["id"] for node in nodes]
