"""``tq limits``: list, override, pause and resume named limits."""

from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, get_env, listing_group
from tq.cli.console import echo_line, print_message
from tq.cli.output import render
from tq.util.shell_quote import command

STATE_COLUMNS = ("value", "source", "used", "running", "waiting", "resumes_at", "opens_at")
LIMIT_COLUMNS = ("name", "kind", *STATE_COLUMNS)
KEY_COLUMNS = ("key", *STATE_COLUMNS)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the limit.")]
Key = Annotated[str | None, typer.Option("--key", metavar="KEY", help="Apply the command only to this key.")]


def new_group() -> typer.Typer:
    return listing_group(list_limits, show=show, set=set_, unset=unset, pause=pause, resume=resume)


def list_limits(context: typer.Context, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """List and manage named limits.

    Without a subcommand, this lists each limit with its value, usage and waiting tasks.

    Example: tq limits
    """
    with connect(context, common) as client:
        rows = [render.to_json(limit) for limit in client.limits()]
    render.print_rows(get_env(context), common.output, rows, LIMIT_COLUMNS, LIMIT_COLUMNS)
    if not rows and common.output is Format.TABLE:
        print_message("there are no named limits. Declare one with `app.limit`, and start a worker")


def show(context: typer.Context, name: Name, key: Key = None, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """Show a limit and its most blocked keys.

    Example: tq limits show tenant.slots
    """
    with connect(context, common) as client:
        (limit,) = client.limits(name, key=key)
    _print_limit(context, common, name, limit)


def set_(
    context: typer.Context,
    name: Name,
    key: Key = None,
    rate: Annotated[str | None, typer.Option(metavar="RATE", help="Rate, such as 100/s or 5000/m.")] = None,
    concurrency: Annotated[int | None, typer.Option(metavar="N", help="Number of slots.")] = None,
    quota: Annotated[str | None, typer.Option(metavar="QUOTA", help="Units per UTC period, such as 1000/d.")] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Override the value in the workers' code, or create a limit.

    Example: tq limits set llm.requests --rate 9000/m
    """
    if [rate, concurrency, quota].count(None) != 2:
        raise typer.BadParameter("pass exactly one of --rate, --concurrency and --quota")
    with connect(context, common) as client:
        limit = client.set_limit(name, key=key, rate=rate, concurrency=concurrency, quota=quota)
    _print_limit(context, common, name, limit)
    if limit is not None and key is None and limit.declared is None and not limit.waiting and not limit.running:
        print_message(
            f"no worker has declared limit {name!r}, and no task is using it. If the name is misspelled, delete the "
            f"limit with `{command('tq limits unset {}', name)}`"
        )


def unset(context: typer.Context, name: Name, key: Key = None, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """Remove an override.

    Without --key, this also deletes the limit if no deployed app declares it. A limit without an override that only
    stopped workers declare is retired, which keeps its usage.

    Example: tq limits unset llm.requests
    """
    with connect(context, common) as client:
        limit = client.unset_limit(name, key=key)
    _print_limit(context, common, name, limit)


def pause(
    context: typer.Context,
    name: Name,
    duration: Annotated[str, typer.Option("--for", metavar="DURATION", help="Length of the pause, up to 1d.")],
    key: Key = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Stop the tasks and steps that need a limit from starting.

    Example: tq limits pause llm.requests --for 10m
    """
    seconds = times.parse_duration("--for", duration)
    assert seconds is not None, "--for is required"
    with connect(context, common) as client:
        limit = client.pause_limit(name, seconds, key=key)
    _print_limit(context, common, name, limit)


def resume(context: typer.Context, name: Name, key: Key = None, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """End a pause, and clear the units that count toward a rate or quota.

    Example: tq limits resume llm.requests
    """
    with connect(context, common) as client:
        limit = client.resume_limit(name, key=key)
    _print_limit(context, common, name, limit)


def _print_limit(context: typer.Context, common: CommonOptions, name: str, limit: Any) -> None:
    row = None if limit is None else render.to_json(limit)
    if common.output is not Format.TABLE:
        render.print_document(row, common.output)
    elif row is None:
        echo_line(f"limit {name} no longer exists")
    else:
        render.print_rows(get_env(context), Format.TABLE, [row], LIMIT_COLUMNS, LIMIT_COLUMNS)
        if row["error"]:
            echo_line(f"a call paused this limit after {row['error']}")
        if row["keys"]:
            echo_line("")
            render.print_rows(get_env(context), Format.TABLE, row["keys"], KEY_COLUMNS, KEY_COLUMNS)
