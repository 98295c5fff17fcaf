"""``tq events``: what happens to tasks, live."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from tq.cli import times
from tq.cli.base import COMMON, Common, Format, World, connect, reports_errors, world
from tq.cli.console import echo_fields, one_line, safe, say
from tq.cli.numbers import whole
from tq.cli.options import filters
from tq.cli.output import render
from tq.cli.output.watch import QUIET_S, steadily
from tq.model.enums import EVENT_KINDS

KIND_COLOURS = {
    "completed": "green", "dead": "red", "failed": "red", "crashed": "red", "timed_out": "red", "started": "cyan",
    "cancelled": "magenta", "expired": "magenta", "stale_refused": "yellow",
}  # fmt: skip

QUEUE_KINDS = ("queue_paused", "queue_resumed", "queue_set")
"""Of a queue as a whole: they name no task."""
ID_CELLS = 36


def _kinds(begun: str) -> list[str]:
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
            autocompletion=_kinds,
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
        int | None, typer.Option("--limit", "-n", metavar="N", parser=whole(1), help="Exit after N events.")
    ] = None,
    common: Common = COMMON,
) -> None:
    """Stream task events as they happen, until you press Ctrl-C.

    With --output json, each event is printed on its own line. If the connection to a broker is lost, the command
    reconnects to an available broker and warns you if it missed events.

    Example: tq events --queue mail --kind dead --kind failed

    Example: tq events --output json --after 8412.0
    """
    here = world(context)
    kinds = _checked([name.strip().lower() for text in kind or [] for name in text.split(",")])
    position = _position(after)
    with connect(context, common) as client:
        full = None if id is None else filters.full_id(client, id)
        happened = client.events(full, after=position, timeout=QUIET_S, queue=queue, type=type, kind=kinds or None)
        _show(here, common.output, client, happened, queue, type, limit)


def _show(
    here: World, output: Format, client: Any, events: Any, queue: str | None, type: str | None, left: int | None
) -> None:
    with events as happened:
        filters.say_doubt(client, queue, type)
        say("waiting for events. Press Ctrl-C to stop")
        is_complete = True
        for event in steadily(happened, lambda: client.list(limit=1)):
            if is_complete and not happened.complete:
                is_complete = False
                say(
                    f"some events before position {event.index}.{event.ordinal} were missed, because the broker keeps "
                    "only a limited number of recent events"
                )
            _print(here, output, event)
            if left is not None:
                left -= 1
                if left == 0:
                    return


def _print(here: World, output: Format, event: Any) -> None:
    row = render.plain(event)
    if output is not Format.TABLE:
        render.line(row)
        return
    extra = "" if row["extra"] is None else render.cell("extra", row["extra"])
    where = f"{event.index}.{event.ordinal}"
    if not here.is_terminal():
        echo_fields(times.moment(event.time), where, event.kind, event.id, event.queue, event.type, extra)
        return
    from tq.cli.output.table import shortened

    clock, kind = times.clock(event.time), f"{event.kind:<10}"
    of_task = event.kind not in QUEUE_KINDS
    subject = event.id if of_task else f"{one_line(f'queue {event.queue}'):<{ID_CELLS}}"
    name = safe(f"{event.type} @{event.queue}") if of_task else ""
    more = safe(extra_words(event, extra))
    width = here.size()[0]
    room = max(8, width - sum(map(len, (clock, kind, subject))) - 6)
    is_beside = len(name) + len(more) < room
    painted = render.painted(here, kind, KIND_COLOURS.get(event.kind))
    rest = " ".join(filter(None, (name, more))) if is_beside else name
    render.put(here, f"{clock}  {painted}  {subject}  {shortened(rest, room)}".rstrip())
    if not is_beside and more:
        render.put(here, f"{'':{len(clock)}}  {shortened(more, max(8, width - len(clock) - 2))}")


def extra_words(event: Any, plain: str) -> str:
    """What an event adds, for people. plain: as a pipe has it."""
    extra = event.extra
    match event.kind, extra:
        case (("failed" | "timed_out"), [_kind, _message]):
            return render.short_error(extra)
        case "scheduled", int():
            return f"due at {times.moment(extra / 1000)}"
        case "snoozed", int():
            return f"for {times.span(extra / 1000)}"
        case "cancelling", int():
            return f"grace period {times.span(extra / 1000)}"
        case "crashed", int():
            return f"crash {extra}"
        case "stale_refused", int():
            return f"result of an earlier attempt (fencing token {extra})"
        case "queue_paused", [by, reason]:
            return f"by {by}: {reason}" if reason else f"by {by}"
        case "queue_resumed", [by]:
            return f"by {by}"
    return plain


def _checked(kinds: list[str]) -> list[str]:
    for kind in kinds:
        if kind not in EVENT_KINDS:
            raise typer.BadParameter(
                f"{kind!r} is not an event kind. Use one of: {', '.join(EVENT_KINDS)}", param_hint="--kind"
            )
    return kinds


def _position(text: str | None) -> tuple[int, int] | None:
    if text is None:
        return None
    index, _dot, ordinal = text.partition(".")
    if not index.isdigit() or not ordinal.isdigit():
        raise typer.BadParameter(
            f"{text!r} is not an event position. Use INDEX.ORDINAL, such as 8412.0", param_hint="--after"
        )
    return int(index), int(ordinal)
