"""``tq update``: change a queued task's due time, priority or payload."""

from typing import Annotated

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, get_env
from tq.cli.console import print_message
from tq.cli.numbers import parse_priority
from tq.cli.options import filters
from tq.cli.options.payload import read_payload
from tq.cli.output import render
from tq.model.enums import PART_PAYLOAD
from tq.model.task_spec import JSON
lazy from tq.client.models import TaskInfo
lazy from tq.client.specs import CONTENT_TYPE_DEFAULT
lazy from tq.client.task_records import Unique


def update(
    context: typer.Context,
    task: Annotated[str, typer.Argument(metavar="TASK", help="ID of the task, or its unique key with --unique.")],
    unique: Annotated[bool, typer.Option("--unique", help="Treat TASK as a unique key instead of an ID.")] = False,
    delay: Annotated[
        str | None, typer.Option("--delay", metavar="DURATION", help="New delay from now. Use 0 to run the task now.")
    ] = None,
    not_before: Annotated[
        str | None, typer.Option("--not-before", metavar="TIME", help="New earliest start time.")
    ] = None,
    priority: Annotated[
        str | None, typer.Option("--priority", metavar="N|high|normal|low", help="New priority, from 0 to 255.")
    ] = None,
    payload: Annotated[
        str | None,
        typer.Option(
            "--payload",
            metavar="TEXT|@FILE|-",
            help="New payload of a task that has never started. For an @app.task function, pass all its arguments as "
            "a JSON object.",
        ),
    ] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Change a queued task's due time, priority or payload.

    The task must be scheduled or pending. Its expiry and deadline do not change.

    Example: tq update 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 --delay 0

    Example: tq update --unique reminder-17 --delay 2h --priority high
    """
    if delay is None and not_before is None and priority is None and payload is None:
        raise typer.BadParameter("there is nothing to update. Pass --delay, --not-before, --priority or --payload")
    if delay is not None and not_before is not None:
        raise typer.BadParameter("--delay and --not-before cannot be combined")
    if unique and payload is not None:
        raise typer.BadParameter("a task with a unique key cannot be edited. Cancel it and submit a new task instead")
    now = get_env(context).now()
    delay_s, start = times.parse_duration("--delay", delay), times.parse_future_time("--not-before", not_before, now)
    new_priority = parse_priority(priority)
    with connect(context, common) as client:
        if not unique:
            try:
                task = filters.resolve_id(client, task)
            except typer.BadParameter as error:
                raise typer.BadParameter(f"{error.message}. For a unique key, add --unique") from None
        target, new_payload = Unique(task) if unique else task, None
        if payload is not None:
            new_payload = _read_replacement(payload, client.get(task, parts=PART_PAYLOAD))
        state = client.update(target, delay=delay_s, not_before=start, priority=new_priority, payload=new_payload)
    if start is not None and start < now:
        print_message("--not-before is in the past, so the task can start immediately")
    if common.output is Format.TABLE:
        render.print_styled(get_env(context), f"the task is now {state}")
    else:
        render.print_document({"unique" if unique else "id": task, "state": state}, common.output)


def _read_replacement(text: str, task: TaskInfo) -> bytes:
    """Read a task's new payload, and reject one that its worker could not decode."""
    if not text:
        raise typer.BadParameter("--payload is empty. For a task without arguments, pass '{}'")
    if task.celery is not None:
        raise typer.BadParameter("the payload is a Celery message. Change the arguments on the task's page in `tq web`")
    media_type = (task.content_type or CONTENT_TYPE_DEFAULT).partition(";")[0]
    if media_type not in (JSON, CONTENT_TYPE_DEFAULT) and not media_type.startswith("text/"):
        raise typer.BadParameter(
            f"the payload is encoded as {task.content_type}, which this command cannot write. Cancel the task and "
            "submit a new one instead"
        )
    return read_payload(text, task.type, task.content_type)
