"""``tq values``: print or follow a task's stored values."""

from typing import Annotated

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect
from tq.cli.console import print_message
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.task_details import print_value, value_to_json


def values(
    context: typer.Context,
    id: filters.Id,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Print each change until the task finishes.")] = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Show the values that a task has stored with Value.set().

    With --watch, each changed value is printed on its own line. Values that are replaced quickly can be skipped.

    Example: tq values 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 --watch
    """
    with connect(context, common) as client:
        seen, printed_version = client.task_values(filters.resolve_id(client, id)), 0
        if common.output is not Format.TABLE and not watch:
            render.print_document({name: value_to_json(stored) for name, stored in seen.values.items()}, common.output)
            return
        while True:
            for name, stored in seen.values.items():
                if stored.version <= printed_version:
                    continue
                if common.output is Format.TABLE:
                    print_value(name, stored)
                else:
                    render.print_json_line({"name": name, "value": value_to_json(stored), "version": stored.version})
            if seen.ended or not watch:
                break
            printed_version = seen.version
            seen = client.task_values(seen.id, after=printed_version, wait=None)
    if watch:
        print_message(f"the task finished: {seen.state}")
    elif not seen.values:
        print_message(f"the task is {seen.state}, and has no values")
