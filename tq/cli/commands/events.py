"""``tq events``: what happens to tasks, live."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CliEnv, CommonOptions, Format, connect, get_env, reports_errors
from tq.cli.console import echo_fields, escape_line, print_message, sanitize
from tq.cli.numbers import make_integer_parser
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.watch import IDLE_CHECK_S, follow_events
from tq.model.enums import EVENT_KINDS

KIND_COLOURS = {
    "completed": "green", "dead": "red", "failed": "red", "crashed": "red", "timed_out": "red", "started": "cyan",
    "cancelled": "magenta", "expired": "magenta", "stale_refused": "yellow",
}  # fmt: skip

QUEUE_KINDS = ("queue_paused", "queue_resumed", "queue_set")
"""Of a queue as a whole: they name no task."""
ID_CELLS = 36


def _complete_kind(begun: str) -> list[str]:
    """For the shell's completion."""
    return [kind for kind in EVENT_KINDS if kind.startswith(begun)]


def add(app: typer.Typer) -> None:
    app.command("events", short_help="Stream task events as they happen.")(events)


@reports_errors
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
    here = get_env(context)
    kinds = _validate_kinds([name.strip().lower() for text in kind or [] for name in text.split(",")])
    position = _parse_position(after)
    with connect(context, common) as client:
        full = None if id is None else filters.resolve_id(client, id)
        happened = client.events(full, after=position, timeout=IDLE_CHECK_S, queue=queue, type=type, kind=kinds or None)
        _print_events(here, common.output, client, happened, queue, type, limit)


def _print_events(
    here: CliEnv, output: Format, client: Any, events: Any, queue: str | None, type: str | None, left: int | None
) -> None:
    with events as happened:
        filters.warn_unknown_names(client, queue, type)
        print_message("waiting for events. Press Ctrl-C to stop")
        is_complete = True
        for event in follow_events(happened, lambda: client.list(limit=1)):
            if is_complete and not happened.complete:
                is_complete = False
                print_message(
                    f"some events before position {event.index}.{event.ordinal} were missed, because the broker keeps "
                    "only a limited number of recent events"
                )
            _print_event(here, output, event)
            if left is not None:
                left -= 1
                if left == 0:
                    return


def _print_event(here: CliEnv, output: Format, event: Any) -> None:
    row = render.to_json(event)
    if output is not Format.TABLE:
        render.print_json_line(row)
        return
    extra = "" if row["extra"] is None else render.format_cell("extra", row["extra"])
    where = f"{event.index}.{event.ordinal}"
    if not here.is_terminal():
        echo_fields(times.format_timestamp(event.time), where, event.kind, event.id, event.queue, event.type, extra)
        return
    from tq.cli.output.table import shorten

    clock, kind = times.format_time_of_day(event.time), f"{event.kind:<10}"
    of_task = event.kind not in QUEUE_KINDS
    subject = event.id if of_task else f"{escape_line(f'queue {event.queue}'):<{ID_CELLS}}"
    name = sanitize(f"{event.type} @{event.queue}") if of_task else ""
    more = sanitize(describe_extra(event, extra))
    width = here.terminal_size()[0]
    room = max(8, width - sum(map(len, (clock, kind, subject))) - 6)
    is_beside = len(name) + len(more) < room
    painted = render.colourize(here, kind, KIND_COLOURS.get(event.kind))
    rest = " ".join(filter(None, (name, more))) if is_beside else name
    render.print_styled(here, f"{clock}  {painted}  {subject}  {shorten(rest, room)}".rstrip())
    if not is_beside and more:
        render.print_styled(here, f"{'':{len(clock)}}  {shorten(more, max(8, width - len(clock) - 2))}")


def describe_extra(event: Any, plain: str) -> str:
    """What an event adds, for people. plain: as a pipe has it."""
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
    return plain


def _validate_kinds(kinds: list[str]) -> list[str]:
    for kind in kinds:
        if kind not in EVENT_KINDS:
            raise typer.BadParameter(
                f"{kind!r} is not an event kind. Use one of: {', '.join(EVENT_KINDS)}", param_hint="--kind"
            )
    return kinds


def _parse_position(text: str | None) -> tuple[int, int] | None:
    if text is None:
        return None
    index, _dot, ordinal = text.partition(".")
    if not index.isdigit() or not ordinal.isdigit():
        raise typer.BadParameter(
            f"{text!r} is not an event position. Use INDEX.ORDINAL, such as 8412.0", param_hint="--after"
        )
    return int(index), int(ordinal)
