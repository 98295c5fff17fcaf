"""``tq doctor``: what is wrong with a node and its cluster, and what to do."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import attrs
import typer

from tq.cli.address_check import check_announced_address
from tq.cli.base import DEFAULT_OPTIONS, EXIT_FAILED, CommonOptions, Format, connect, get_env, reports_errors
from tq.cli.commands.cluster import HEADLINE_CODES, fetch_problems, format_fix, format_headline
from tq.cli.commands.config import check_broker_files
from tq.cli.console import print_message, sanitize
from tq.cli.options import completion
from tq.cli.output import render
from tq.cli.provisioning.node_access import use_node_credentials
from tq.cli.wait_ready import Status, normalize_status
from tq.errors import BrokerUnavailable, ConfigError, TqError
from tq.util.shell_quote import command as typed

if TYPE_CHECKING:
    from tq.config import Config

COLUMNS = ("node", "about", "state", "text")

Row = dict[str, Any]


def add(app: typer.Typer) -> None:
    app.command("doctor", short_help="Diagnose problems with a node and its cluster.")(doctor)


@reports_errors
def doctor(
    context: typer.Context,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            help="Configuration file of the node on this machine. Without it, only the cluster checks run.",
            autocompletion=completion.complete_files,
        ),
    ] = None,
    deep: Annotated[
        bool,
        typer.Option(
            "--deep",
            help="Also scan the node's entire store for corruption, which takes about a minute per 1.5 GB. Stop "
            "the node's broker first.",
        ),
    ] = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Diagnose problems with a node and its cluster, and suggest how to fix them.

    The node checks (with --config) cover the configuration, certificates, resource limits, disk space, disk sync speed
    and log corruption. They work even if the broker is stopped. The cluster checks cover unreachable or lagging nodes,
    clocks, disks and versions.

    The exit code is 1 if the command finds a problem.

    Example: tq doctor --config n1.toml
    """
    here = get_env(context)
    found: list[Row] = []
    me = None
    if config is not None:
        settings, rows = _check_node(config, deep)
        me = None if settings is None else settings.node.id
        found += rows
        if settings is not None and common.brokers is None:
            nodes = [peer.client for peer in settings.cluster.peers] or [settings.client_address]
            common = attrs.evolve(common, brokers=use_node_credentials(here, settings, nodes))
    check_address = partial(check_announced_address, context, common)
    if config is None or common.brokers or here.environ.get("TQ_BROKERS"):  # else nobody knows where it is
        with connect(context, common) as client:
            found += _check_cluster(client, me, check_address)
    if found[-1]["about"] == "forming":  # each node knows only for whom it waits itself
        found.pop()
        for address in (common.brokers or "").split(","):
            with connect(context, attrs.evolve(common, brokers=address or None)) as client:
                found += _check_cluster(client, me, check_address)
    wrong = sum(1 for row in found if row["state"] == "wrong")
    if common.output is Format.TABLE:
        for row in found:
            mark = render.colourize(here, "FAIL", "red", bold=True) if row["state"] == "wrong" else f"{row['state']:<4}"
            place = f"{row['node']}: {row['about']}: " if row["node"] else ""
            render.print_wrapped(here, f"{mark} {place}{sanitize(row['text'])}", len("FAIL "))
        print_message(f"{wrong or 'no'} problem{'' if wrong == 1 else 's'} found")
    else:
        render.print_document({"wrong": wrong, "findings": found}, common.output)
    if wrong:
        raise typer.Exit(EXIT_FAILED)


def _build_finding(node: str | None, about: str, text: str, *, is_wrong: bool = False, ok_state: str = "ok") -> Row:
    """well: its state if it is not wrong; ``note`` of what can wait."""
    return {"node": node, "about": about, "state": "wrong" if is_wrong else ok_state, "text": text}


def _check_node(file: Path, is_deep: bool) -> tuple[Config | None, list[Row]]:
    """Its configuration, if it has a usable one, and what is found here."""
    from tq.broker import doctor as broker_doctor
    from tq.config import load
    from tq.system import RealClock

    warnings: list[str] = []
    try:
        settings = load(file, os.environ).config
        check_broker_files(settings, warnings.append)
    except ConfigError as error:
        return None, [_build_finding(None, "configuration", error.message, is_wrong=True)]
    node = settings.node.id
    rows = [_build_finding(node, "configuration", "valid")]
    rows += [_build_finding(node, "configuration", text, is_wrong=True) for text in warnings]
    for finding in broker_doctor.check_node(settings, RealClock(), is_deep=is_deep):
        if finding.text in warnings:
            continue
        rows.append(_build_finding(node, finding.subject, finding.text, is_wrong=finding.is_problem))
    return settings, rows


def _check_cluster(client: Any, me: str | None, check_address: Callable[[Status, str], str | None]) -> Iterator[Row]:
    """Examine the cluster, and the membership and the announced address of ``me``, the node on this machine."""
    from tq.observability.node_diagnostics import find_rejection, lacks_redundancy, list_newcomers

    try:
        status = normalize_status(client.cluster_status())
    except TqError as error:  # such as a key that it asks for; what was found on this machine is told all the same
        text = error.message
        if isinstance(error, BrokerUnavailable):
            text += f"{'' if text.endswith('?') else '.'} Start the broker with `tq broker --config FILE`"
        yield _build_finding(None, "cluster", text, is_wrong=True)
        return
    nodes, cluster = status["nodes"], status["cluster"]
    if cluster.get("waits"):
        yield _build_finding(None, "forming", format_headline(status), is_wrong=True)
        return
    yield _build_finding(
        None, "cluster", format_headline(status), is_wrong=not cluster.get("leader") or lacks_redundancy(status)
    )
    found = fetch_problems(client, status)
    troubled = {problem.about for problem in found}
    for node in nodes:
        if node["id"] not in troubled:
            lag = f"log entries behind: {node['lag']:,}" if node.get("lag") else "up to date"
            yield _build_finding(node["id"], "status", f"{node['role']}, {lag}")
    names = {node["id"] for node in nodes}
    if me not in (None, *names, *(node["id"] for node in list_newcomers(status))):
        text = find_rejection(status, str(me)) or (
            "not a member of this cluster, and not waiting to be added. Start its broker and run "
            f"`{typed('tq cluster add {}', me)}`. If the broker is already running, its log shows why it cannot "
            "connect, for example because its cluster secret differs"
        )
        yield _build_finding(me, "status", text, is_wrong=True)
    if me is not None and (wrong_address := check_address(status, me)):
        yield _build_finding(me, "address", wrong_address, is_wrong=True)
    for problem in found:
        if problem.code in HEADLINE_CODES:
            continue
        about_node = problem.about in names
        text = (problem.text if about_node else str(problem)) + format_fix(problem)
        yield _build_finding(
            problem.about if about_node else None, "status" if about_node else problem.code.replace("_", " "), text,
            is_wrong=about_node or not problem.about or problem.urgency == "now", ok_state="note",
        )  # fmt: skip
    yield from _check_schedules(client)


def _check_schedules(client: Any) -> Iterator[Row]:
    """Those that an older version took, though they do not do what they say."""
    try:
        crons = client.crons()
    except TqError:  # the key may not see them
        return
    for one in crons:
        if one.fault is not None:
            yield _build_finding(
                None, "schedule", f"schedule {one.name} ({one.expression!r}): {one.fault}", ok_state="note"
            )
