"""``tq logs``: print or follow a task's stored log."""

from typing import Annotated

import typer

from tq.cli.base import DEFAULT_OPTIONS, CommonOptions, Format, connect
from tq.cli.console import echo, print_message
from tq.cli.options import filters
from tq.cli.output import render
from tq.errors import InvalidState
from tq.model.task_log import LOG_VALUE, LogTail, decode_plain
from tq.util.quantities import pluralize
lazy from tq.client.operations.values import TaskValues, find_log


def logs(
    context: typer.Context,
    id: filters.Id,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Print new lines until the task finishes.")] = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Show the last log lines of a task that has store_log=True.

    Example: tq logs 0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90 --watch
    """
    with connect(context, common) as client:
        seen, line_count = client.task_values(filters.resolve_id(client, id), name=LOG_VALUE), 0
        if common.output is not Format.TABLE and not watch:
            render.print_document(_decode(seen)._asdict(), common.output)
            return
        while True:
            line_count = _print_new_lines(_decode(seen), line_count, common.output)
            if seen.ended or not watch:
                break
            seen = client.task_values(seen.id, name=LOG_VALUE, after=seen.version, wait=None)
    if not line_count:
        print_message(
            f"the task is {seen.state}, and has no stored log. Check `store_log=True`, your log level and the worker's "
            "warnings. In an embedded worker, structlog needs `logger_factory=structlog.stdlib.LoggerFactory()`"
        )
    elif watch:
        print_message(f"the task finished: {seen.state}")


def _decode(seen: TaskValues) -> LogTail:

    if (stored := find_log(seen)) is None:
        return LogTail(0, [])
    if (log := decode_plain(stored.data, stored.content_type)) is None:
        raise InvalidState(
            f"cannot show the log of task {seen.id}, because the task's codec has encoded it. Read it in Python, with "
            "the `log()` method of the task's handle."
        )
    return log


def _print_new_lines(log: LogTail, line_count: int, output: Format) -> int:
    """Print the lines after the first ``line_count`` that the task has logged, and return their new number."""
    if log.dropped > line_count:
        print_message(f"{pluralize(log.dropped - line_count, 'earlier line')} no longer stored")
    for line in log.lines[max(0, line_count - log.dropped) :]:
        if output is Format.TABLE:
            echo(line)
        else:
            render.print_json_line({"line": line})
    return max(line_count, log.dropped + len(log.lines))
