"""``tq resolve``: list paused durable tasks, or continue them."""

from typing import Annotated, Any, Final, cast

import typer

from tq.cli.base import DEFAULT_OPTIONS, EXIT_FAILED, CliEnv, CommonOptions, Format, connect, get_env
from tq.cli.console import echo, print_message
from tq.cli.options import completion, filters
from tq.cli.output import render
from tq.model.divergence import ACTIONS, Cause
from tq.util.quantities import pluralize
lazy from tq.client.operations.durable_tasks import ResolutionAction, divergence_key
lazy from tq.client.sync_client import Client

COLUMNS: Final = ("id", "tasks", "type", "recorded", "held", "since_at")
PAGE_TASKS: Final = 500


def resolve(
    context: typer.Context,
    id: Annotated[
        str | None, typer.Argument(metavar="ID", help="ID of a paused task, or a unique prefix.", show_default=False)
    ] = None,
    action: Annotated[
        str | None,
        typer.Argument(
            metavar="ACTION",
            help=f"One of {', '.join(ACTIONS)}.",
            show_default=False,
            autocompletion=completion.make_choice_completer(*ACTIONS),
        ),
    ] = None,
    call: Annotated[
        str | None, typer.Option("--call", metavar="STEP", help="The held call to use, if the task has several.")
    ] = None,
    position: Annotated[
        int | None,
        typer.Option(
            "--position",
            metavar="N",
            min=0,
            help="Fail unless the task is still paused at this position, which its JSON output has.",
        ),
    ] = None,
    all_alike: Annotated[
        bool, typer.Option("--all", help="Also resolve all other tasks that have the same divergence.")
    ] = False,
    allow_repeat: Annotated[
        bool, typer.Option("--allow-repeat", help="Accept run-new or skip even if it may run a recorded step again.")
    ] = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """List paused durable tasks, or continue them.

    A durable task pauses when its code no longer matches its step history. The calls that the code made instead of the
    recorded one are held, which means that they have not run. Without arguments, this command lists each distinct
    divergence with an example task. tq explain ID shows the unmatched record and the held calls.

    Use use-recorded if a step's arguments, key or name changed: the held call receives the recorded result. Use run-new
    if a step was inserted: the held call runs. Use skip if a step was removed: its record is ignored. Use retry after
    you have deployed fixed code, instead of waiting for the next automatic try.

    A task also pauses if its worker cannot decode a value. Use skip to give up an invalid signal or awaited result.
    A task also pauses at a bug, and continues when you deploy a fix. If a step has changed its argument, or a default
    has changed, use skip to accept that. Use skip too if you have corrected the arguments of a step that failed.

    Example: tq resolve 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 use-recorded --all
    """
    if id is None and (call is not None or position is not None or all_alike or allow_repeat):
        raise typer.BadParameter(
            "--call, --position, --all and --allow-repeat need a task ID and an action", param_hint="ID"
        )
    if id is not None and action not in ACTIONS:
        raise typer.BadParameter(f"choose one of {', '.join(ACTIONS)}", param_hint="ACTION")
    with connect(context, common) as client:
        if id is None:
            _print_divergences(get_env(context), client, common.output)
            return
        resolved = client.resolve(
            filters.resolve_id(client, id),
            cast("ResolutionAction", action),
            call=call,
            position=position,
            all_alike=all_alike,
            allow_repeat=allow_repeat,
        )
    if common.output is Format.TABLE:
        for task_id in resolved.ids:
            echo(task_id)
        for message in resolved.rejected.values():
            print_message(message)
        print_message(f"resolved {pluralize(len(resolved.ids), 'task')}")
    else:
        render.print_document(render.to_json(resolved), common.output)
    if resolved.rejected:
        raise typer.Exit(EXIT_FAILED)


def _print_divergences(env: CliEnv, client: Client, output: Format) -> None:
    """List the paused durable tasks, with one row for all that have the same mismatch or error."""
    rows: dict[tuple[str, ...], dict[str, Any]] = {}
    cursor = None
    while True:
        page = client.durable_tasks("paused", limit=PAGE_TASKS, cursor=cursor)
        for task in page.tasks:
            key = divergence_key(task)
            count = rows[key]["tasks"] + 1 if key in rows else 1
            # Tasks are listed newest first, so each row ends up with the ID of its oldest task.
            rows[key] = {"id": task.id, "tasks": count, "type": task.type, **render.to_json(task.divergence)}
        cursor = page.cursor
        if cursor is None:
            break
    if not rows and output is Format.TABLE:
        print_message("no task is paused")
        return
    columns = (*COLUMNS, "detail") if any(row["cause"] == Cause.ERROR for row in rows.values()) else COLUMNS
    render.print_rows(env, output, sorted(rows.values(), key=lambda row: -row["tasks"]), columns)
