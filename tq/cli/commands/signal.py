"""``tq signal``: send a signal to a task."""

from typing import Annotated, Any

import attrs
import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, get_env
from tq.cli.console import print_message
from tq.cli.options import completion, filters, payload, shared
from tq.cli.output import render
from tq.cli.queue_choice import choose_queue
lazy from tq.client.sync_client import Client
lazy from tq.client.task_records import TaskSpec, Unique


def signal(
    context: typer.Context,
    task: Annotated[
        str, typer.Argument(metavar="TASK", help="ID of the task, or its unique key with --unique or --start.")
    ],
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the signal, as passed to app.signal().")],
    value: Annotated[
        str,
        typer.Argument(
            metavar="JSON",
            help="Value of the signal, as JSON. Use @FILE to read it from a file, or - for standard input.",
        ),
    ] = "null",
    unique: Annotated[bool, typer.Option("--unique", help="Treat TASK as a unique key instead of an ID.")] = False,
    start: Annotated[
        str | None,
        typer.Option(
            "--start",
            metavar="TYPE",
            help="If no unfinished task has the unique key TASK, first submit a task of this type with that key.",
        ),
    ] = None,
    arguments: Annotated[
        str | None,
        typer.Option("--payload", metavar="TEXT|@FILE|-", help="Payload of the task to start, as for tq submit."),
    ] = None,
    content_type: shared.ContentType = None,
    queue: Annotated[
        str | None,
        typer.Option("--queue", "-q", metavar="QUEUE", help="Queue of the task to start. [default: as for tq submit]"),
    ] = None,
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

    Example: tq signal cart-17 item-added '"pen"' --start carts.cart
    """
    if start is None and (arguments, content_type, queue) != (None, None, None):
        raise typer.BadParameter(
            "--payload, --content-type and --queue describe a task to start, so they need it", param_hint="--start"
        )
    if value == arguments == "-":
        raise typer.BadParameter("standard input already supplies the signal's value", param_hint="--payload")
    data = payload.read_json(value)
    with connect(context, common) as client:
        if start is not None:
            to, notice = _build_task_to_start(client, start, task, arguments or "", content_type, queue)
        else:
            to, notice = Unique(task) if unique else filters.resolve_id(client, task), ""
        sent = client.signal(to, name, data, content_type=payload.JSON, idempotency_key=idempotency_key)
        if sent.has_started and sent.is_new:
            print_message(f"started task {sent.id}")
            if notice:
                print_message(notice)
        if common.output is Format.TABLE:
            render.print_styled(get_env(context), f"{'sent' if sent.is_new else 'already sent'} to {sent.id}")
        else:
            render.print_document(attrs.asdict(sent), common.output)


def _build_task_to_start(
    client: Client, type: str, key: str, arguments: str, content_type: str | None, queue: str | None
) -> tuple[Any, str]:
    """Return the ``TaskSpec`` for ``--start``, and a notice to print if the task is started.

    The broker submits the task if no unfinished task has the unique key ``key``. The notice may be empty. It reports
    that another queue than the default was chosen, or that no worker will take the task.
    """
    completion.check_name("--start", type)
    if queue is not None:
        completion.check_name("--queue", queue)
    task_payload = payload.read_payload(arguments, type, content_type)
    choice = choose_queue(client, type, queue, can_reroute=True)
    spec = TaskSpec(type, task_payload, queue=choice.queue, unique=key)
    return spec if content_type is None else attrs.evolve(spec, content_type=content_type), choice.notice or ""
