"""``tq cluster-status`` and ``tq cluster``: the nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tq.cli import times
from tq.cli import wait_ready as cli_wait_ready
from tq.cli.base import (
    COMMON,
    FAILED,
    Common,
    Every,
    Format,
    Watch,
    Wide,
    World,
    connect,
    every_seconds,
    fail,
    reports_errors,
    world,
)
from tq.cli.commands import cluster_members, cluster_rebuild, cluster_roll
from tq.cli.console import say
from tq.cli.numbers import whole
from tq.cli.options import completion
from tq.cli.output import render
from tq.cli.output.watch import look
from tq.cli.wait_ready import uniform
from tq.errors import TqError

if TYPE_CHECKING:
    from tq.observability.node_diagnostics import Problem

COLUMNS = (
    "id", "role", "reachable", "term", "leader", "last", "commit", "applied", "checkpointed", "lag", "disk_free", "sync_p99",
    "clock_offset", "uptime", "version", "address", "revision", "standing", "copy", "last_term",
)  # fmt: skip
SHOWN = ("id", "role", "standing", "address", "lag", "copy", "disk_free", "uptime", "version")
WIDE = (
    *SHOWN, "revision", "sync_p99", "clock_offset", "applied", "commit", "last", "last_term", "checkpointed", "term",
    "leader",
)  # fmt: skip
MEMBERSHIP_LABELS = {"votes": "voter", "joins": "joining", "spare": "standby", "leaves": "leaving", "waits": "waiting"}
"""Terminal labels for the values of a node's ``standing`` field."""
LOOK_S = 5.0

Seen = tuple[dict[str, Any], list["Problem"]]


def add(app: typer.Typer) -> None:
    app.command("cluster-status", short_help="Show the health of the cluster and its nodes.")(status)
    group = typer.Typer(
        help="Add, remove, upgrade and rebuild cluster nodes, or transfer leadership.\n\nExample: tq cluster "
        "wait-ready",
        no_args_is_help=True,
        rich_markup_mode=None,
    )
    group.command("status", hidden=True)(status)
    group.command("wait-ready", short_help="Wait until all nodes are up to date.")(wait_ready)
    group.command("transfer", short_help="Transfer leadership to another node.")(transfer)
    group.command("roll", short_help="Perform a rolling restart or upgrade.")(cluster_roll.roll)
    group.command("add", short_help="Add nodes to the cluster.")(cluster_members.add)
    group.command("remove", short_help="Remove nodes from the cluster.")(cluster_members.remove)
    group.command("rebuild", short_help="Rebuild a node whose data is lost or corrupt.")(cluster_rebuild.rebuild)
    app.add_typer(
        group,
        name="cluster",
        short_help="Add, remove, upgrade or rebuild nodes; change the leader.",
    )


@reports_errors
def status(
    context: typer.Context, watch: Watch = False, every: Every = None, wide: Wide = False, common: Common = COMMON
) -> None:
    """Show the health of the cluster: the leader, the state of each node, any problems, and how many node failures the
    cluster can tolerate.

    Any node can report on the whole cluster. The "lag" column is the number of Raft log entries that a node is behind.
    The "membership" column is voter, joining (it becomes a voter when it is up to date), standby (non-voting), leaving,
    or waiting (to be added). The "copy" column shows the progress of a node that is still copying the cluster's data.

    --wide adds disk sync latency, clock offset and the log columns: the index and term of the node's newest entry
    ("last" and "last term"), the newest entry stored by a quorum ("commit"), the newest entry visible to clients of
    that node ("applied"), and the newest entry written to its on-disk store ("checkpointed").

    Example: tq cluster-status --watch
    """
    here = world(context)
    every_s = every_seconds(watch, every)
    with connect(context, common) as client:

        def ask() -> Seen:
            found = uniform(client.cluster_status())
            return found, problems(client, found)

        look(here, common.output, every_s, ask, _document, lambda seen, _lines_max: _draw(here, *seen, wide))


@reports_errors
def wait_ready(
    context: typer.Context,
    within: Annotated[
        str, typer.Option("--within", metavar="DURATION", help="Maximum time to wait for the cluster to become ready.")
    ] = "1m",
    nodes: Annotated[
        int | None,
        typer.Option(
            "--nodes",
            metavar="N",
            parser=whole(1),
            help="Number of nodes that must be ready. [default: all nodes]",
        ),
    ] = None,
    common: Common = COMMON,
) -> None:
    """Wait until the cluster has a leader and all nodes are reachable and up to date.

    The exit code is 1 if the cluster is not ready within the --within time.

    Example: tq cluster wait-ready --within 30s
    """
    here = world(context)
    patience = times.seconds("--within", within) or 0.0
    with connect(context, common) as client:
        found, missing = cli_wait_ready.wait(
            here,
            client,
            lambda found, news: cli_wait_ready.missing(found, nodes, news),
            patience,
            0 if common.verbose else float("inf"),
        )
    if missing:
        fail(f"the cluster was not ready within {times.span(patience)}: {missing}", FAILED)
    if common.output is Format.TABLE:
        say(headline(found))
    else:
        render.document(found, common.output)


@reports_errors
def transfer(
    context: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="NODE",
            help="ID of the node that should become the leader. [default: the most up-to-date follower]",
            autocompletion=completion.completes(completion.nodes),
        ),
    ] = None,
    common: Common = COMMON,
) -> None:
    """Transfer leadership to another node, for example before maintenance on the leader's machine.

    Clients may see a short pause during the transfer.

    Example: tq cluster transfer n2
    """
    with connect(context, common) as client:
        leader = client.transfer_leadership(node)
    if common.output is not Format.TABLE:
        render.document({"leader": leader}, common.output)
    elif node in (None, leader):
        say(f"{leader} is now the leader")
    else:
        fail(
            f"{leader} became the leader instead of {node}, because an election took place during the transfer. Run "
            "the command again",
            FAILED,
        )


def _document(seen: Seen) -> dict[str, Any]:
    found, wrong = seen
    return {**found, "problems": render.plain(wrong)}


def _draw(here: World, found: dict[str, Any], wrong: list[Problem], wide: bool) -> None:
    from tq.observability.node_diagnostics import newcomers

    nodes = found.get("nodes", [])
    say(headline(found))
    waiting = [{"role": "waiting", "standing": "waits", **node} for node in newcomers(found)]
    rows = [_row(node) for node in [*nodes, *waiting]]
    if here.is_terminal():
        rows = [{**row, "standing": MEMBERSHIP_LABELS.get(row["standing"], row["standing"])} for row in rows]
    render.rows(here, Format.TABLE, rows, COLUMNS, WIDE if wide else SHOWN, wide=wide)
    names = {node["id"] for node in nodes}
    for problem in wrong:
        if problem.about in names:
            say(f"{problem.about}: {problem.text}{to_type(problem)}")
        elif problem.code not in IN_HEADLINE:
            say(f"{problem}{to_type(problem) if problem.code in ADDS else ''}")


def to_type(problem: Problem) -> str:
    """Return the problem's suggested fix as a sentence to append to its text, or an empty string."""
    from tq.observability.node_diagnostics import LOOK

    if not problem.action:
        return ""
    command = "" if problem.command in ("", LOOK) else f": `{problem.command}`"
    return f". {problem.action[0].upper()}{problem.action[1:]}{command}"


ADDS = ("even", "waiting")


IN_HEADLINE = ("not_formed", "removed", "no_majority", "no_leader")


def _row(node: dict[str, Any]) -> dict[str, Any]:
    """As a table has it: with units."""
    from tq.observability.node_diagnostics import copied

    row = {**node, "copy": copied(node)}
    if not node.get("reachable"):
        row["role"] = node.get("role") or ("busy" if node.get("copy") else "down")
    if node.get("disk_free_bytes") is not None:
        row["disk_free"] = f"{node['disk_free_bytes'] / 2**30:.1f} GiB"
        if node.get("disk_full_in_ms") is not None:
            row["disk_free"] += f", full in {times.span(node['disk_full_in_ms'] // 1000)}"
    if node.get("sync_p99_ms") is not None:
        row["sync_p99"] = f"{node['sync_p99_ms']:.1f} ms"
    if node.get("clock_offset_ms") is not None:
        row["clock_offset"] = f"{node['clock_offset_ms']:+d} ms"
    if node.get("uptime_ms") is not None:
        row["uptime"] = times.span(node["uptime_ms"] // 1000)
    return row


def problems(client: Any, found: dict[str, Any]) -> list[Problem]:
    """What somebody should look after; without a leader, of the nodes alone."""
    from tq.observability.diagnostics import problems_of

    def unless(ask: Callable[..., Any]) -> Any:
        """None: nobody can tell now, or the key may not."""
        try:
            return ask(timeout=LOOK_S)
        except TqError:
            return None

    if not (found.get("cluster") or {}).get("leader"):
        return problems_of(found, (), None)
    queues = unless(client.queues) or ()
    return problems_of(found, queues, unless(client.workers), unless(client.failures), unless(client.history))


def headline(found: dict[str, Any]) -> str:
    from tq.observability import node_diagnostics

    return node_diagnostics.headline(found)
