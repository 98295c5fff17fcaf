"""``tq run-again``: rerun a finished task as a new task."""

from typing import Annotated, Any, Final

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect
from tq.cli.console import echo
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.task_details import fetch_steps

POSITIONS_SHOWN: Final = 10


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

    The new task has new idempotency keys, so it can repeat a payment. Without --from, it repeats every step. To resume
    the original task under its existing ID and keys instead, use tq retry.

    Example: tq run-again 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 --from send
    """
    with connect(context, common) as client:
        task_id = filters.resolve_id(client, id)
        new_task = client.run_again(
            task_id, None if step is None else _resolve_step_key(fetch_steps(client, task_id), step)
        )
        if common.output is Format.TABLE:
            echo(new_task.id)
        else:
            render.print_document(render.to_json(new_task), common.output)


def _resolve_step_key(steps: list[Any], selector: str) -> str:
    """Return the key of the step with this position, name or key. Raises ``BadParameter`` unless exactly one matches.

    A position takes precedence, because the short name of a step such as ``gpt-4.1`` is also a number.
    """
    matches = [position for position in range(1, len(steps) + 1) if selector == str(position)]
    matches = matches or [
        position for position, step in enumerate(steps, 1) if selector in (*_get_step_names(step), step.key)
    ]
    if len(matches) == 1:
        return str(steps[matches[0] - 1].key)
    if matches:
        positions = ", ".join(map(str, matches[:POSITIONS_SHOWN])) + (" …" if len(matches) > POSITIONS_SHOWN else "")
        raise typer.BadParameter(
            f"the task has {len(matches)} steps named {selector!r}. Select one by its position: {positions}",
            param_hint="--from",
        )
    names = ", ".join(dict.fromkeys(step.name for step in steps))
    raise typer.BadParameter(
        f"the task has no step {selector!r}. Its steps are: {names or 'none'}", param_hint="--from"
    )


def _get_step_names(step: Any) -> tuple[str, str]:
    """Return a step's full and short names, such as ``Shop.send`` and ``send``."""
    return step.name, step.name.rpartition(".")[2]
