"""``tq complete``: complete or fail a promise."""

from typing import Annotated

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, get_env
from tq.cli.options import filters, payload
from tq.cli.output import render

NOT_AWAITED_WARNING = (
    "warning: no task was waiting for this promise. If you expected one, run `tq explain` on that task to find the "
    "promise that it is waiting for."
)


def complete(
    context: typer.Context,
    id: filters.Id,
    answer: Annotated[
        str,
        typer.Argument(
            metavar="JSON",
            help="Value to complete the promise with, as JSON. Use @FILE to read it from a file, or - for standard "
            "input.",
        ),
    ] = "null",
    error: Annotated[
        str | None,
        typer.Option(
            "--error", metavar="TEXT", help="Fail the promise with this error message instead of completing it."
        ),
    ] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Complete a promise, so that the task that is waiting for it can resume.

    A promise is an approval or callback that a durable task waits for. Pass the ID of the promise, not the ID of the
    waiting task. To find it, run tq list --state waiting, or run tq explain on the waiting task.

    Example: tq complete 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 true

    Example: tq complete 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 '"by train"'
    """
    data = b"" if error is not None else payload.read_json(answer)
    with connect(context, common) as client:
        promise_id = filters.resolve_id(client, id)
        settled = client.settle(promise_id, data, content_type=payload.JSON, error=error)
        state = "completed" if error is None else "dead"
        if common.output is not Format.TABLE:
            document = {"id": promise_id, "state": state, "new": settled.is_new, "was_awaited": settled.was_awaited}
            render.print_document(document, common.output)
            return
        render.print_styled(get_env(context), state if settled.is_new else f"already {state}")
        # No task had requested this promise yet, which may mean a mistake. None means that the broker did not report
        # this.
        if settled.was_awaited is False:
            typer.echo(NOT_AWAITED_WARNING, err=True)
