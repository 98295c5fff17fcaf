"""``tq stream``: print the partial results of a running task."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect, reports_errors
from tq.cli.console import echo, print_message
from tq.cli.options import filters, payload
from tq.cli.output import render

if TYPE_CHECKING:
    from tq.client.operations.streams import Part


def register(app: typer.Typer) -> None:
    app.command("stream", short_help="Stream the partial results of a running task.")(stream)


@reports_errors
def stream(context: typer.Context, id: filters.Id, common: CommonOptions = DEFAULT_OPTIONS) -> None:
    """Print the partial results that a task sends with current().stream(), from now until the task finishes.

    Strings are printed as they arrive, without separators. Other values are printed one per line. With --output json,
    every partial result is printed on its own line.

    Example: tq stream 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90
    """
    with connect(context, common) as client:
        task_id = filters.resolve_id(client, id)
        page, last_text = None, "\n"
        while page is None or page.end is None:
            page = client.streamed(task_id, page)
            for part in page.parts:
                if common.output is not Format.TABLE:
                    render.print_json_line(render.to_json(part))
                elif text := _format_part(part):
                    echo(last_text := text, nl=False)
    if not last_text.endswith("\n"):
        echo()
    print_message(f"the task finished: {page.end}")


def _format_part(part: Part) -> str:
    """Return a JSON string's content unchanged, and any other value as a line of its own."""
    if part.content_type == payload.JSON:
        try:
            value = json.loads(part.data)
        except (ValueError, RecursionError):  # The content type is wrong, so show the raw data.
            value = None
        if isinstance(value, str):
            return value
    return render.format_cell("data", render.bytes_to_json(part.data)) + "\n"
