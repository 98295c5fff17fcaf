"""``tq run-again``: an ended task once more, as a new one."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, reports_errors
from tq.cli.console import echo
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.steps import fetch_steps

POSITIONS_SHOWN: Final = 10


def add(app: typer.Typer) -> None:
    app.command("run-again", short_help="Rerun a finished task as a new task.")(run_again)


@reports_errors
def run_again(
    context: typer.Context,
    id: filters.Id,
    step: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="STEP",
            help="Rerun from this step, reusing the results of earlier steps. Give the step's name, or its "
            "position in tq status ID, starting at 1.",
        ),
    ] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Rerun a finished task as a new task, and print the new task's ID.

    To resume the original task under its existing ID instead, use tq retry.

    Example: tq run-again 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 --from send
    """
    with connect(context, common) as client:
        full = filters.resolve_id(client, id)
        made = client.run_again(full, None if step is None else _resolve_step_key(fetch_steps(client, full), step))
        if common.output is Format.TABLE:
            echo(made.id)
        else:
            render.print_document(render.to_json(made), common.output)


def _resolve_step_key(steps: list[Any], said: str) -> str:
    """A place counts before a name: ``gpt-4.1`` is known as ``1``, too. Raises BadParameter."""
    found = [place for place in range(1, len(steps) + 1) if said == str(place)]
    found = found or [place for place, step in enumerate(steps, 1) if said in (*_get_step_names(step), step.key)]
    if len(found) == 1:
        return str(steps[found[0] - 1].key)
    if found:
        places = ", ".join(map(str, found[:POSITIONS_SHOWN])) + (" …" if len(found) > POSITIONS_SHOWN else "")
        raise typer.BadParameter(
            f"the task has {len(found)} steps named {said!r}. Select one by its position: {places}", param_hint="--from"
        )
    names = ", ".join(dict.fromkeys(step.name for step in steps))
    raise typer.BadParameter(f"the task has no step {said!r}. Its steps are: {names or 'none'}", param_hint="--from")


def _get_step_names(step: Any) -> tuple[str, str]:
    """``Shop.send`` is known as ``send``, too."""
    return step.name, step.name.rpartition(".")[2]
