"""``tq signal``: send a signal to a task."""

from __future__ import annotations

from typing import Annotated

import attrs
import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, get_env, reports_errors
from tq.cli.options import filters, payload
from tq.cli.output import render


def register(app: typer.Typer) -> None:
    app.command("signal", short_help="Send a signal to a task.")(signal)


@reports_errors
def signal(
    context: typer.Context,
    task: Annotated[str, typer.Argument(metavar="TASK", help="ID of the task, or its unique key with --unique.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the signal, as passed to app.signal().")],
    value: Annotated[
        str,
        typer.Argument(
            metavar="JSON",
            help="Value of the signal, as JSON. Use @FILE to read it from a file, or - for standard input.",
        ),
    ] = "null",
    unique: Annotated[bool, typer.Option("--unique", help="Treat TASK as a unique key instead of an ID.")] = False,
    idempotency_key: Annotated[
        str | None,
        typer.Option(
            "--idempotency-key", metavar="KEY", help="Drop this signal if it was already sent with the same key."
        ),
    ] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Send a signal to an unfinished task.

    The signal stays in the task's mailbox until the task receives it. A task that is waiting for it resumes.

    Example: tq signal 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 change-plan '"pro"'

    Example: tq signal --unique customer-17 cancel
    """
    from tq.client.task_records import Unique  # `tq --help` must not load the client.

    data = payload.read_json(value)
    with connect(context, common) as client:
        to = Unique(task) if unique else filters.resolve_id(client, task)
        sent = client.signal(to, name, data, content_type=payload.JSON, idempotency_key=idempotency_key)
        if common.output is Format.TABLE:
            render.print_styled(get_env(context), f"{'sent' if sent.is_new else 'already sent'} to {sent.id}")
        else:
            render.print_document(attrs.asdict(sent), common.output)
