"""``tq jobs``: list and stop bulk retry, purge and cancel operations."""

from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.base import (
    DEFAULT_OPTIONS,
    CliEnv,
    CommonOptions,
    Every,
    Format,
    Watch,
    connect,
    get_env,
    listing_group,
    parse_watch_interval,
)
from tq.cli.console import echo, print_message
from tq.cli.numbers import make_integer_parser
from tq.cli.options.filters import TIME_FIELDS, strip_id
from tq.cli.output import render
from tq.cli.output.watch import fetch_and_print
from tq.errors import NotFound
lazy from tq.client.sync_client import Client

PIPE_COLUMNS = ("operation", "verb", "state", "done", "failed", "looked", "by", "tasks", "started_at", "ended_at")
TERMINAL_COLUMNS = ("operation", "verb", "state", "done", "tasks", "by", "started_at", "ended_at", "looked")
TIME_OPTION_NAMES = {name: option.replace("_", "-") for option, name in TIME_FIELDS.items()}
"""The command-line name of each time field of a filter."""
Id = Annotated[str, typer.Argument(metavar="JOB", help="Job ID, or a unique prefix of it.")]
Limit = Annotated[
    int,
    typer.Option("--limit", "-n", metavar="N", parser=make_integer_parser(1), help="Maximum number of jobs to list."),
]


def new_group() -> typer.Typer:
    return listing_group(jobs, show=show_job, stop=stop)


def jobs(
    context: typer.Context,
    limit: Limit = 20,
    watch: Watch = False,
    every: Every = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """List and manage bulk operations (jobs).

    When you run tq retry, tq purge or tq cancel with a filter, the broker does the work as a background job. Without a
    subcommand, this lists running jobs, followed by recently finished jobs.

    Example: tq jobs --watch
    """
    env = get_env(context)
    every_s = parse_watch_interval(watch, every)
    with connect(context, common) as client:
        fetch_and_print(
            env,
            common.output,
            every_s,
            lambda: client.jobs(limit=limit),
            lambda operations, lines_max: _print_jobs(env, render.to_json(operations), lines_max),
        )


def show_job(context: typer.Context, id: Id, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """Show the progress or outcome of a bulk operation.

    Example: tq jobs show 0192f3c4
    """
    with connect(context, common) as client:
        job = client.get_job(_resolve_id(client, id))
    record = render.to_json(job)
    render.print_record(
        get_env(context), common.output, _build_row(record) if common.output is Format.TABLE else record
    )


def stop(context: typer.Context, id: Id, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """Stop a bulk operation.

    Changes that the job has already made are not undone. The remaining tasks are left unchanged.

    Example: tq jobs stop 0192f3c4
    """
    with connect(context, common) as client:
        job = client.stop_job(_resolve_id(client, id))
    if common.output is Format.TABLE:
        state = "stopped" if job.end in ("stopped", None) else f"had already finished ({job.end})"
        echo(f"bulk {job.verb} {job.operation} {state}. Tasks changed: {job.done:,}")
    else:
        render.print_document(render.to_json(job), common.output)


def _print_jobs(env: CliEnv, operations: list[dict[str, Any]], lines_max: int | None) -> None:
    if operations or not env.is_terminal():
        render.print_rows(
            env, Format.TABLE, [_build_row(job) for job in operations], PIPE_COLUMNS, TERMINAL_COLUMNS, lines_max
        )
    if not operations:
        print_message(
            "there are no bulk operations. `tq retry`, `tq purge` and `tq cancel` start one when you pass a filter"
        )


def _build_row(job: dict[str, Any]) -> dict[str, Any]:
    """Return a bulk operation's table row. Its state is ``running`` or the reason why it ended."""
    return {**job, "state": job["end"] or "running", "tasks": _format_filter(job["filter"])}


def _format_filter(task_filter: dict[str, Any]) -> str:
    """Format a filter like command-line options, without the dashes."""
    parts = []
    for name, value in task_filter.items():
        if name in TIME_OPTION_NAMES:
            text = times.format_timestamp(value)
        else:
            text = ",".join(value) if isinstance(value, list) else value
        parts.append(f"{TIME_OPTION_NAMES.get(name, name.removesuffix('_prefix'))} {text}")
    return ", ".join(parts) or "all"


def _resolve_id(client: Client, text: str) -> str:
    """Expand an ID prefix to the ID of a bulk operation. Raises ``NotFound`` unless exactly one matches."""
    digits = strip_id(text).replace("-", "").lower()
    # A complete UUID has 32 hexadecimal digits, and needs no lookup.
    if len(digits) == 32:
        return strip_id(text)
    matches = [job.operation for job in client.jobs() if digits and job.operation.replace("-", "").startswith(digits)]
    if len(matches) != 1:
        raise NotFound(
            f"the ID prefix {text!r} matches {'several' if matches else 'no'} bulk operations. List them with `tq jobs`"
        )
    return str(matches[0])
