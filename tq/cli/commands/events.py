"""``tq events``: stream task events."""

from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CliEnv, CommonOptions, Format, connect, get_env
from tq.cli.console import echo_fields, escape_line, print_message, sanitize
from tq.cli.numbers import make_integer_parser
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.watch import IDLE_CHECK_S, follow_events
from tq.model.enums import EVENT_KINDS
lazy from tq.cli.output.table import GAP, shorten
lazy from tq.client.sync_client import Client

KIND_COLOURS = {
    "completed": "green",
    "dead": "red",
    "failed": "red",
    "crashed": "red",
    "timed_out": "red",
    "started": "cyan",
    "cancelled": "magenta",
    "expired": "magenta",
    "stale_refused": "yellow",
}

QUEUE_KINDS = ("queue_paused", "queue_resumed", "queue_set")
"""Event kinds that concern a whole queue and have no task."""
ID_CELLS = 36
TEXT_WIDTH_MIN = 8
"""The width that an event's description gets even on a very narrow terminal."""


def _complete_kind(prefix: str) -> list[str]:
    return [kind for kind in EVENT_KINDS if kind.startswith(prefix)]


def events(
    context: typer.Context,
    id: Annotated[
        str | None, typer.Argument(metavar="ID", help="Show only the events of the task with this ID.")
    ] = None,
    kind: Annotated[
        list[str] | None,
        typer.Option(
            "--kind",
            "-k",
            metavar="KIND",
            help="Show only events of this kind, such as failed or completed. Can be repeated.",
            autocompletion=_complete_kind,
        ),
    ] = None,
    type: filters.Type = None,
    queue: filters.Queue = None,
    after: Annotated[
        str | None,
        typer.Option(
            "--after",
            metavar="INDEX.ORDINAL",
            help="Start after the event at this position, such as 8412.0. Piped and JSON output include each "
            "event's position.",
        ),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option("--limit", "-n", metavar="N", parser=make_integer_parser(1), help="Exit after N events."),
    ] = None,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Stream task events as they happen, until you press Ctrl-C.

    With --output json, each event is printed on its own line. If the connection to a broker is lost, the command
    reconnects to an available broker and warns you if it missed events.

    Example: tq events --queue mail --kind dead --kind failed

    Example: tq events --output json --after 8412.0
    """
    env = get_env(context)
    kinds = _validate_kinds([name.strip().lower() for text in kind or [] for name in text.split(",")])
    position = _parse_position(after)
    with connect(context, common) as client:
        task_id = None if id is None else filters.resolve_id(client, id)
        stream = client.events(
            task_id, after=position, timeout=IDLE_CHECK_S, queue=queue, type=type, kind=kinds or None
        )
        _print_events(env, common.output, client, stream, queue, type, limit)


def _print_events(
    env: CliEnv, output: Format, client: Client, events: Any, queue: str | None, type: str | None, remaining: int | None
) -> None:
    """Print events until ``remaining`` have been printed, or indefinitely if it is None.

    Warn once if the subscription has missed events. While no events arrive, a cheap ``list`` request checks the
    connection.
    """
    with events as stream:
        filters.warn_unknown_names(client, queue, type)
        print_message("waiting for events. Press Ctrl-C to stop")
        is_complete = True
        for event in follow_events(stream, lambda: client.list(limit=1)):
            if is_complete and not stream.complete:
                is_complete = False
                print_message(
                    f"some events before position {event.index}.{event.ordinal} were missed, because the broker keeps "
                    "only a limited number of recent events"
                )
            _print_event(env, output, event)
            if remaining is not None:
                remaining -= 1
                if remaining == 0:
                    return


def _print_event(env: CliEnv, output: Format, event: Any) -> None:
    row = render.to_json(event)
    if output is not Format.TABLE:
        render.print_json_line(row)
        return
    # The ``extra`` field holds the details of this kind of event, such as the error of a failed attempt.
    extra = "" if row["extra"] is None else render.format_cell("extra", row["extra"])
    position = f"{event.index}.{event.ordinal}"
    if not env.is_terminal():
        echo_fields(times.format_timestamp(event.time), position, event.kind, event.id, event.queue, event.type, extra)
        return
    _print_event_on_terminal(env, event, details=sanitize(describe_extra(event, extra)))


def _print_event_on_terminal(env: CliEnv, event: Any, details: str) -> None:
    """Print an event's time, kind and task or queue in columns, followed by ``details``, within the terminal's width.

    Details that do not fit go on a second, indented line.
    """
    clock, kind = times.format_time_of_day(event.time), f"{event.kind:<10}"
    is_task_event = event.kind not in QUEUE_KINDS
    subject = event.id if is_task_event else f"{escape_line(f'queue {event.queue}'):<{ID_CELLS}}"
    name = sanitize(f"{event.type} @{event.queue}") if is_task_event else ""
    width = env.terminal_size()[0]
    columns_width = sum(len(column) + GAP for column in (clock, kind, subject))
    available = max(TEXT_WIDTH_MIN, width - columns_width)
    fits_on_line = len(name) + len(details) < available
    coloured_kind = render.colourize(env, kind, KIND_COLOURS.get(event.kind))
    rest = " ".join(filter(None, (name, details))) if fits_on_line else name
    render.print_styled(env, f"{clock}  {coloured_kind}  {subject}  {shorten(rest, available)}".rstrip())
    if not fits_on_line and details:
        indent = len(clock) + GAP
        render.print_styled(env, " " * indent + shorten(details, max(TEXT_WIDTH_MIN, width - indent)))


def describe_extra(event: Any, fallback: str) -> str:
    """Describe an event's ``extra`` field in words. Returns ``fallback`` for kinds without special formatting."""
    extra = event.extra
    match event.kind, extra:
        case (("failed" | "timed_out"), [_kind, _message]):
            return render.format_short_error(extra)
        case "scheduled", int():
            return f"due at {times.format_timestamp(extra / 1000)}"
        case "snoozed", int():
            return f"for {times.format_duration(extra / 1000)}"
        case "cancelling", int():
            return f"grace period {times.format_duration(extra / 1000)}"
        case "crashed", int():
            return f"crash {extra}"
        case "stale_refused", int():
            return f"result of an earlier attempt (fencing token {extra})"
        case "queue_paused", [by, reason]:
            return f"by {by}: {reason}" if reason else f"by {by}"
        case "queue_resumed", [by]:
            return f"by {by}"
    return fallback


def _validate_kinds(kinds: list[str]) -> list[str]:
    for kind in kinds:
        if kind not in EVENT_KINDS:
            raise typer.BadParameter(
                f"{kind!r} is not an event kind. Use one of: {', '.join(EVENT_KINDS)}", param_hint="--kind"
            )
    return kinds


def _parse_position(text: str | None) -> tuple[int, int] | None:
    """Parse an ``--after`` value such as ``8412.0`` into a log index and the event's number within that log entry."""
    if text is None:
        return None
    index, _dot, ordinal = text.partition(".")
    if not index.isdecimal() or not ordinal.isdecimal():
        raise typer.BadParameter(
            f"{text!r} is not an event position. Use INDEX.ORDINAL, such as 8412.0", param_hint="--after"
        )
    return int(index), int(ordinal)
