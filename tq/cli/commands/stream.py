"""``tq stream``: print the partial results of a running task."""

import json
from typing import Annotated

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect
from tq.cli.console import echo, print_message
from tq.cli.options import filters, payload
from tq.cli.output import render
lazy from tq.client.operations.streams import Part, StreamPage


def stream(
    context: typer.Context,
    id: filters.Id,
    after: Annotated[
        int | None,
        typer.Option(min=0, metavar="OFFSET", help="Resume after this offset. Use 0 for all retained partial results."),
    ] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Print the partial results that a task sends with current().stream(), from now until the task finishes.

    Strings are printed as they arrive, without separators. Other values are printed one per line. With --output json,
    every partial result is printed on its own line, with its offset. Restarted steps and lost parts are
    reported on standard error, or as lines of JSON if you also pass --after.

    Example: tq stream 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90
    """
    with connect(context, common) as client:
        task_id = filters.resolve_id(client, id)
        is_json = common.output is not Format.TABLE
        is_line_open = False  # Whether the text printed so far lacks a final newline.
        page: StreamPage | None = None
        while page is None or page.end is None:
            page = client.streamed(task_id, after if page is None else page)
            for entry in page.entries:
                is_marker = entry.kind != "part"  # A marker reports lost parts or a restarted step.
                if is_json and (not is_marker or after is not None):
                    render.print_json_line(render.to_json(entry))
                elif is_marker:
                    if is_line_open:
                        echo()
                        is_line_open = False
                    print_message(_describe_marker(entry))
                elif text := _format_part(entry):
                    echo(text, nl=False)
                    is_line_open = not text.endswith("\n")
    if is_line_open:
        echo()
    print_message(f"the task finished: {page.end}")


def _describe_marker(marker: Part) -> str:
    if marker.kind == "gap":
        return "some partial results may have been lost"
    subject = "the task function" if marker.step_id is None else f"step {marker.step_id}"
    return f"{subject} restarted, which supersedes its earlier partial results"


def _format_part(part: Part) -> str:
    """Return a JSON string's content unchanged, and any other value as a line of its own."""
    if part.content_type == payload.JSON:
        try:
            value = json.loads(part.data)
        except ValueError, RecursionError:  # The content type is wrong, so show the raw data.
            value = None
        if isinstance(value, str):
            return value
    return render.format_cell("data", render.bytes_to_json(part.data)) + "\n"
