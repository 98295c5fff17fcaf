"""``tq hooks``: list and remove completion hooks."""

from typing import Annotated

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, get_env, listing_group
from tq.cli.console import print_message
from tq.cli.output import render
from tq.errors import NotFound

COLUMNS = ("type", "queue", "hook", "hook_queue", "states", "workers")


def new_group() -> typer.Typer:
    return listing_group(list_hooks, remove=remove)


def list_hooks(context: typer.Context, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """List and remove completion hooks.

    Without a subcommand, this lists each watched task type and queue with its hook.

    Example: tq hooks
    """
    with connect(context, common) as client:
        rows = [render.to_json(hook) for hook in client.hooks()]
    render.print_rows(get_env(context), common.output, rows, COLUMNS, COLUMNS)
    if not rows and common.output is Format.TABLE:
        print_message("there are no completion hooks. Declare one with `@app.on_finished`, and start a worker")


def remove(
    context: typer.Context,
    type_: Annotated[str, typer.Argument(metavar="TYPE", help="The watched task type.")],
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Stop watching a task type in all queues.

    Hooks that were already triggered still run.

    Example: tq hooks remove shop.checkout
    """
    with connect(context, common) as client:
        removed = client.remove_hooks(type_)
    if not removed:
        raise NotFound(f"no hook watches the task type {type_!r}. `tq hooks` lists the watched types")
    render.print_rows(get_env(context), common.output, list(map(render.to_json, removed)), COLUMNS, COLUMNS)
    if common.output is Format.TABLE:
        is_declared = any(hook.workers for hook in removed)
        print_message("removed. It returns when a worker that declares it starts" if is_declared else "removed")
